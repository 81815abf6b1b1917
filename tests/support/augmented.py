"""Small image datasets with transforms, and a record of the batches on which a run trains."""

import numpy as np
import torch
from PIL import Image
from torchvision import transforms

import fedscale as fs
from fedscale.local.random_batches import RandomBatches

PIXELS = np.random.default_rng(0).integers(256, size=(60, 12, 12, 3), dtype=np.uint8)
NORMALIZE = transforms.Normalize((0.4, 0.5, 0.6), (0.2, 0.25, 0.3))
PLAIN = transforms.Compose([transforms.ToTensor(), NORMALIZE])
KEYS = {"data.clients": 2, "data.partition": "iid", "backbone.name": "linear", "rounds": 2}
KEYS |= {"local.epochs": 1, "local.batch_size": 8}


def cropping(padding=2):
    crop = transforms.RandomCrop(12, padding=padding)
    flip = transforms.RandomHorizontalFlip()
    return transforms.Compose([crop, flip, transforms.ToTensor(), NORMALIZE])


class Images(torch.utils.data.Dataset):
    def __init__(self, rows, transform):
        self.rows = rows
        self.transform = transform

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        row = self.rows[index]
        return self.transform(Image.fromarray(PIXELS[row])), row % 2


def splits(transform=None):
    return Images(range(40), transform or cropping()), Images(range(40, 60), PLAIN)


def configure(data, method="fedavg", **keys):
    is_gossip = method in ("dpsgd", "centralized")
    sampling = {} if is_gossip else {"regime.participation": 1}
    return fs.preset(method, data=data, **KEYS | sampling | keys)


def training_batches(config, monkeypatch):
    """Run `config`, and return all inputs and all labels that its training has loaded."""
    batches = []
    load = RandomBatches.__call__

    def recording(self, *arguments):
        batches.append(load(self, *arguments))
        return batches[-1]

    with monkeypatch.context() as patch:
        patch.setattr(RandomBatches, "__call__", recording)
        assert fs.run(config).summary["status"] == "completed"
    inputs, labels = zip(*batches, strict=True)
    return torch.cat(inputs), torch.cat(labels)


def distinct(images):
    return {np.asarray(image).tobytes() for image in images}


def samples(split):
    ((_, images),) = split.groups(np.arange(len(split)))
    return images


def write_folder(root, count, side=32):
    rng = np.random.default_rng(0)
    for number in range(count):
        path = root / "ab"[number % 2] / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(rng.integers(256, size=(side, side, 3), dtype=np.uint8)).save(path)
    return root
