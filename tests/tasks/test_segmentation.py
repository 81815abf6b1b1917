"""Segmentation: metrics against scikit-learn, training against a plain loop, and mask files."""

import copy

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from PIL import Image, ImageOps
from sklearn.metrics import f1_score, jaccard_score
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import fedscale as fs
from fedscale.data.custom.masks.mask_pixels import fit_masks
from tests.support.fake_gpu import simulated_gpu
from tests.support.modules import assert_module_matches_learner

COLOURS = np.array([[20, 20, 20], [230, 40, 40], [40, 40, 230]], np.uint8)


@pytest.fixture(autouse=True)
def seeded_weights():
    torch.manual_seed(0)


def scenes(count=30, size=(8, 12), seed=0, void=True):
    """Return images in which a pixel's colour gives its class, and their masks."""
    rng, masks = np.random.default_rng(seed), np.zeros((count, *size), np.uint8)
    for mask in masks:
        for label in rng.integers(1, 3, 2):
            top, left, side = rng.integers(size[0] - 2), rng.integers(size[1] - 2), rng.integers(5)
            mask[top : top + side + 2, left : left + 3] = label
    images = COLOURS[masks] + rng.integers(20, size=(count, *size, 3), dtype=np.uint8)
    return images, np.where(void & (rng.random(masks.shape) < 0.1), 255, masks).astype(np.uint8)


def pixelwise(num_classes):
    return nn.Conv2d(3, num_classes, 1)


class WithAux(nn.Module):
    def __init__(self, num_classes):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(3, 4, 3, padding=1), nn.ReLU())
        self.classifier, self.aux = nn.Conv2d(4, num_classes, 1), nn.Conv2d(4, num_classes, 1)

    def forward(self, x):
        features = self.body(x)
        return {"out": self.classifier(features), "aux": self.aux(features)}


def config(data, backbone=pixelwise, method="fedavg", **keys):
    source = {"data.name": str(data)} if hasattr(data, "exists") else {"data": data}
    keys = {"task.name": "segmentation", "data.clients": 3, "rounds": 2, "local.lr": 0.5, **keys}
    keys |= {"regime.participation": 1} if method == "fedavg" else {"graph.name": "complete"}
    return fs.preset(method, backbone=backbone, **source, **keys)


def reference(masks, predicted, ignored=(255,), background=False):
    """Return the mean per-image Dice and the pooled mean IoU according to scikit-learn."""
    valid, dice = ~np.isin(masks, ignored), []
    for truth, guess, keep in zip(masks, predicted, valid, strict=True):
        classes = [*{*truth[keep], *guess[keep]} - {*ignored} - (set() if background else {0})]
        score = classes and f1_score(truth[keep], guess[keep], labels=classes, average="macro")
        dice.append(score if classes else 1)
    classes = [*{*masks[valid], *predicted[valid]} - {*ignored}]
    iou = jaccard_score(masks[valid], predicted[valid], labels=classes, average="macro")
    return np.mean(dice), iou


@pytest.mark.slow_except("255-False")
@pytest.mark.parametrize(("ignore", "background"), [(255, False), (1, True), (2, False)])
def test_metrics_match_scikit_learn_and_the_saved_model(ignore, background, tmp_path):
    images, masks = scenes(12, seed=1)
    masks[0] = 0
    keys = {"task.ignore_index": ignore, "task.include_background": background, "local.lr": 0.05}
    run = fs.run(config((scenes(), (images, masks)), WithAux, **keys))
    fs.save_model(run, tmp_path / "model.safetensors")
    logits = fs.load_model(tmp_path / "model.safetensors", backbone=WithAux)(images)
    assert logits.shape == (12, 2 if ignore == 2 else 3, 8, 12)
    dice, iou = reference(masks, logits.argmax(1).numpy(), (255, ignore), background)
    assert 0 < iou < 1
    assert (run.summary["dice_mean"], run.summary["miou"]) == pytest.approx((dice, iou))


def test_fedavg_with_full_batches_is_gradient_descent():
    (images, masks), model = scenes(void=False), pixelwise(3)
    keys = {"local.batch_size": 64, "local.epochs": 1, "optimizer.name": "sgd"}
    run = fs.run(config(((images, masks), scenes(5, seed=1)), copy.deepcopy(model), **keys))
    x = torch.tensor(images).permute(0, 3, 1, 2) / 127.5 - 1
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        F.cross_entropy(model(x), torch.tensor(masks).long()).backward()
        optimizer.step()
    torch.testing.assert_close(fs.load_model(run).network.weight, model.weight)


def test_the_plain_module_matches_the_batched_learner():
    assert_module_matches_learner(config(scenes(), WithAux), head=False)


@pytest.mark.slow_except("fedavg-more0")
@pytest.mark.parametrize(
    ("method", "more"), [("fedavg", {}), ("dpsgd", {}), ("fedavg", {"algorithm": fs.Algorithm()})]
)
def test_augmentation_moves_the_masks(method, more):
    def loss(logits, labels):  # The model's logits are the colour channels of its input.
        predicted = torch.where(logits.amax(1) < 0, 0, 1 + logits.argmax(1) // 2)
        moved.append(bool(((predicted == labels) | (labels == -100)).all()))
        return 0 * F.cross_entropy(logits, labels)

    model, moved = nn.Conv2d(3, 3, 1, bias=False), []
    model.weight.data, model.loss = torch.eye(3).view(3, 3, 1, 1), loss
    images, masks = scenes()
    if method == "dpsgd":  # standardized images
        images = (images.transpose(0, 3, 1, 2) - 127.5) / 64
    keys = {"local.random_flip": True, "local.random_crop": 3, **more}
    fs.run(config((images, masks), model, method, **keys))
    assert len(moved) > 6 and all(moved[-6:])  # The first calls probe the model.


class PlainLoop(fs.Algorithm):
    def client_update(self, client, message):
        model, optimizer = client.model, client.optimizer(client.model.parameters())
        for x, y in client.loader():
            optimizer.zero_grad()
            logits = model(x)["out"]
            assert logits.shape[1] == client.num_classes
            F.cross_entropy(logits, y).backward()
            optimizer.step()
        return {"model": model.state_dict()}

    def eval_model(self, client, message):
        return client.model


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fedavg", "dpsgd"])
def test_an_algorithm_equals_the_batched_method(method):
    keys = {"local.batch_size": 64, "local.lr": 1, "rounds": 15}
    batched, plain = (
        fs.run(config(scenes(void=False), WithAux, method, **keys, **more)).summary
        for more in ({}, {"algorithm": PlainLoop()})
    )
    for column in ("dice_mean", "miou"):
        assert plain[column] == pytest.approx(batched[column], abs=1e-3) != 0


def test_the_simulated_gpu_gives_the_same_scores():
    settings = config(scenes(), **{"local.random_flip": True, "local.lr": 3})
    expected = fs.run(settings).summary
    with simulated_gpu():
        summary = fs.run(settings).summary
    assert summary["device"] == "simulated"
    assert summary["miou"] == pytest.approx(expected["miou"])


def test_local_test_sets_report_both_metrics():
    summary = fs.run(config(scenes(), rounds=15, **{"data.local_test": 0.3, "local.lr": 3})).summary
    assert summary["dice_mean"] > 0.9 and summary["miou"] > 0.9


@pytest.mark.slow
@pytest.mark.usefixtures("without_ray")
def test_a_tuned_sweep_reports_dice_and_mean_iou(tmp_path, capsys):
    keys = {"data.name": str(write(tmp_path / "scenes", *scenes(80))), "data.clients": 3}
    keys |= {"task.name": "segmentation", "backbone": pixelwise, "rounds": 1}
    sweep = fs.Sweep("fedavg", overrides=keys, seeds=1, tune=2)
    sweep.run(workers=0, results=str(tmp_path / "results"))
    assert "to maximize dice_mean" in capsys.readouterr().out
    assert sweep.rounds[["dice_mean", "miou"]].notna().all(axis=None)


def test_label_skew_separates_small_and_large_binary_masks():
    images, masks = scenes(60, void=False)
    data = config((images, masks > 0), **{"data.partition": "extreme", "data.clients": 2}).data
    train = data.load().train
    small, large = sorted(
        (train.targets[rows].mean((1, 2)) for rows in data.partition_of(train, 0)), key=np.mean
    )
    assert small.max() < large.min()


def test_datasets_give_the_same_masks_as_arrays():
    images, masks = scenes()
    x, expected = torch.tensor(images).permute(0, 3, 1, 2) / 255, config((images, masks)).data
    for data in (
        TensorDataset(x, torch.tensor(masks)[:, None] / 255),  # as after ToTensor
        DataLoader(TensorDataset(x, torch.tensor(masks).long()), 4),
        DataLoader([{"image": a, "mask": Image.fromarray(b)} for a, b in zip(x, masks)]),  # noqa: B905
        (images, np.where(masks == 255, -1, masks.astype(int))),
    ):
        assert config(data).data.sha256 == expected.sha256


def write(folder, images, masks, image="images/{}.png", mask="masks/{}.png", palette=None):
    for number, arrays in enumerate(zip(images, masks, strict=True)):
        for name, array in zip((image, mask), arrays, strict=True):
            path, picture = folder / name.format(f"{number:02}"), Image.fromarray(array)
            path.parent.mkdir(parents=True, exist_ok=True)
            if palette and name == mask:
                picture.putpalette(palette)
            picture.save(path)
    return folder


def stored(data, **keys):
    """Return all images and masks of a dataset, in their original order."""
    dataset = config(data, **keys).data.load()
    train, test = dataset.train, dataset.test
    order = np.argsort(np.concatenate([train.rows, test.rows]))
    return np.array(train.images[0]), np.concatenate([train.targets, test.targets])[order]


def test_mask_files_give_the_same_classes_as_arrays(tmp_path):
    images, masks = scenes()
    palette = write(tmp_path / "palette", images, masks, palette=[*range(255, -1, -1)] * 3)
    named = write(tmp_path / "named", images, masks, "Images/a{}.bmp", "labels/a{}_mask.png")
    for keys in ({}, {"data.image_size": 5}):
        for folder in (palette, named):
            actual, expected = stored(folder, **keys), stored((images, masks), **keys)
            assert all(map(np.array_equal, actual, expected))
    run = fs.run(config(palette))
    assert fs.load_model(run)(palette / "images").shape == (30, 3, 8, 12)


@pytest.mark.slow_except("levels0-png")
@pytest.mark.parametrize(
    ("levels", "ending"), [((0, 255, 255), "png"), ((0, 255, 255), "jpg"), ((0, 128, 255), "png")]
)
def test_grey_levels_become_classes(levels, ending, tmp_path):
    images, masks = scenes(size=(32, 32), void=False)
    write(tmp_path, images, np.array(levels, np.uint8)[masks], mask=f"masks/{{}}.{ending}")
    expected = stored((images, np.minimum(masks, len({*levels}) - 1)))
    assert np.array_equal(stored(tmp_path)[1], expected[1])


@pytest.mark.slow
@pytest.mark.parametrize("names", ["masks/{}.png", "masks/other{}.png"])
def test_other_tasks_refuse_image_and_mask_folders(names, tmp_path):
    write(tmp_path, *scenes(), mask=names)
    with pytest.raises(fs.ConfigError, match=r"task.name=segmentation"):
        fs.preset("fedavg", **{"data.name": str(tmp_path), "data.clients": 2})


def test_split_and_client_folders(tmp_path):
    for split, client, count in (("train", "a", 6), ("train", "b", 4), ("val", "a", 3)):
        write(tmp_path / split / "clients" / client, *scenes(count, seed=count))
    data = config(tmp_path, **{"data.partition": "natural", "data.clients": 0}).data
    assert data.partition_of(data.load().train, 0).sizes.tolist() == [6, 4]
    assert len(data.load().test) == 3


@pytest.mark.parametrize("size", [(5, 5), (21, 21), (8, 4)])
def test_resizing_matches_pillow(size):
    mask = np.random.default_rng(0).integers(9, size=(13, 19), dtype=np.uint8)
    expected = ImageOps.fit(Image.fromarray(mask), size[::-1], Image.Resampling.NEAREST)
    assert np.array_equal(fit_masks(mask[None], *size)[0], expected)


def recoloured(path):
    picture = Image.open(path)
    picture.putpalette([7, 8, 9] * 256)
    picture.save(path)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda f: (f / "masks/03.png").unlink(), "no mask of their own: images/03.png"),
        (lambda f: (f / "images/03.png").unlink(), "no image of their own: masks/03.png"),
        (lambda f: Image.new("L", (4, 4)).save(f / "masks/03.png"), "masks/03.png is 4x4"),
        (lambda f: Image.new("RGB", (12, 8), "red").save(f / "masks/03.png"), "RGB colours"),
        (lambda f: recoloured(f / "masks/03.png"), "masks/03.png has a different palette"),
        (lambda f: (f / "masks/03.png").write_text("x"), "masks/03.png is not a readable"),
    ],
)
def test_bad_files_are_named(damage, message, tmp_path):
    damage(write(tmp_path, *scenes(), palette=[*range(256)] * 3))
    with pytest.raises(fs.ConfigError, match=message):
        config(tmp_path)


IMAGES, MASKS = scenes(void=False)


@pytest.mark.parametrize(
    ("masks", "keys", "message"),
    [
        (MASKS, {"task.name": "classification"}, "use task.name=segmentation"),
        (MASKS[:, 0, 0] * 0 + np.arange(30) % 2, {}, "use task.name=classification"),
        (MASKS * 0 + 1, {}, "fewer than two classes"),
        (MASKS * 0.37, {}, "nearest-neighbour"),
        (MASKS[:, :4], {}, "give each mask the size of its image"),
        (np.eye(3)[MASKS], {}, "convert one-hot masks"),
        (MASKS, {"task.ignore_index": 7}, "only the classes 0 to 2"),
        (MASKS, {"backbone": "cnn"}, "no output per pixel"),
        (MASKS, {"backbone": "mlp"}, "no output per pixel"),
        (MASKS > 0, {"backbone": nn.Conv2d(3, 3, 1)}, "one for binary masks"),
        (MASKS, {"attack.name": "label_flip"}, "label_flip"),
        (MASKS, {"data.label_noise": 0.2}, "only to classification"),
        (MASKS, {"data.rotation": 90, "data.client_groups": 2}, "one label each"),
    ],
)
def test_mistakes_are_refused(masks, keys, message):
    with pytest.raises(fs.ConfigError, match=message):
        fs.run(config((IMAGES, masks), **keys))


def test_the_settings_change_the_run_id():
    changes = {}, {"task.ignore_index": 0}, {"task.include_background": True}
    assert len({config(scenes(), **each).run_id for each in changes}) == 3
