"""Dataset objects and loaders give the samples and classes that iterating over them yields."""

from pathlib import Path

import datasets
import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils import data as td

from fedscale.data.custom import conversion, hashing
from fedscale.data.custom.python import torch_loaders
from fedscale.data.custom.table import BadDataError
from tests.data.custom.helpers import convert, is_corrected, label_names, warnings_of

pytestmark = pytest.mark.usefixtures("cache")

X = torch.randn(60, 3, generator=torch.Generator().manual_seed(0))
Y = torch.arange(60) % 2
TENSORS = td.TensorDataset(X, Y)
HUB = datasets.Dataset.from_dict({"x": X.tolist(), "label": Y.tolist()}).with_format("torch")
RAGGED = [(torch.arange(2, 4 + n // 10), n % 2) for n in range(60)]


def double_and_flip(batch):
    x, y = td.default_collate(batch)
    return 2 * x, 1 - y


class Stream(td.IterableDataset):
    def __iter__(self):
        return zip(X[:40], Y[:40], strict=True)


class ShiftingLoader(td.DataLoader):
    def __iter__(self):
        return ((x + 1, y) for x, y in super().__iter__())


def doubled(rows):
    return {"x": 2 * torch.tensor(rows["x"]), "label": rows["label"]}


LOADERS = {
    "subset sampler": td.DataLoader(TENSORS, 8, sampler=td.SubsetRandomSampler(range(20, 50))),
    "tensor sampler": td.DataLoader(TENSORS, 8, sampler=torch.arange(30)),
    "distributed": td.DataLoader(TENSORS, 8, sampler=td.DistributedSampler(TENSORS, 2, 1)),
    "batch sampler": td.DataLoader(TENSORS, batch_sampler=[[*range(9)], [*range(30, 50)]]),
    "sampler of batches": td.DataLoader(
        TENSORS, None, sampler=td.BatchSampler(range(30), 8, False)
    ),
    "drop_last": td.DataLoader(TENSORS, 25, drop_last=True),
    "collate_fn": td.DataLoader(TENSORS, 8, shuffle=True, collate_fn=double_and_flip),
    "filtering collate_fn": td.DataLoader(TENSORS, 6, collate_fn=lambda b: double_and_flip(b[2:])),
    "nested subsets": td.DataLoader(td.Subset(TENSORS, range(10, 60)), 8, sampler=range(30)),
    "iterable": td.DataLoader(Stream(), 8),
    "subclass": ShiftingLoader(TENSORS, 8),
    "Hugging Face": td.DataLoader(HUB, 8, sampler=range(10, 40)),
    "Hugging Face transform": td.DataLoader(HUB.with_transform(doubled), 8, sampler=range(30)),
}


@pytest.mark.parametrize("name", LOADERS)
def test_loader_gives_what_iterating_yields(name):
    batches = [b.values() if isinstance(b, dict) else b for b in LOADERS[name]]
    expected = torch.cat([torch.column_stack([*batch]) for batch in batches])
    data = convert(LOADERS[name])
    assert sorted(np.column_stack([data.items, data.labels]).tolist()) == sorted(expected.tolist())


def test_samplers_define_the_train_test_split():
    train, test = (
        td.DataLoader(TENSORS, 8, sampler=td.SubsetRandomSampler(rows))
        for rows in (range(40), range(40, 60))
    )
    expected = convert(((X[:40], Y[:40]), (X[40:], Y[40:]))).metadata.sha256
    for splits in ((train, test), {"train": train, "val": test}, (train, (X[40:], Y[40:]))):
        assert convert(splits).metadata.sha256 == expected


def test_shuffling_changes_neither_the_dataset_nor_the_random_state():
    before = torch.get_rng_state()
    loader = td.DataLoader(TENSORS, 25, shuffle=True, drop_last=True)
    assert convert(loader).metadata == convert(TENSORS).metadata
    assert torch.equal(before, torch.get_rng_state())


def test_copies_of_an_index_that_a_sampler_lists_twice_stay_together():
    data = convert(td.DataLoader(TENSORS, 8, sampler=td.SubsetRandomSampler([*range(60)] * 2)))
    assert len(data.labels) == 120
    assert not {*data.items[data.testing, 0]} & {*data.items[~data.testing, 0]}


def test_collate_fn_pads_with_its_own_token():
    def pad(batch, batch_first=True):
        tokens, labels = zip(*batch, strict=True)
        return pad_sequence(tokens, batch_first, padding_value=1), torch.tensor(labels)

    assert (convert(td.DataLoader(RAGGED, 8, collate_fn=pad)).items == pad(RAGGED)[0].numpy()).all()
    with pytest.raises(BadDataError, match="batch dimension first"):
        convert(td.DataLoader(RAGGED, 8, collate_fn=lambda batch: pad(batch, False)))


def test_endless_stream_is_rejected(monkeypatch):
    monkeypatch.setattr(torch_loaders, "MAX_STREAM_ITEMS", 30)
    with pytest.raises(BadDataError, match="did not end after 31 items"):
        convert(Stream())


def test_columns_hidden_by_set_format_are_not_features():
    rows = datasets.Dataset.from_dict({"a": X[:, 0], "b": X[:, 1], "label": Y})
    assert convert(rows.with_format("torch", columns=["b", "label"])).metadata.shape == (1,)


class Folder(td.Dataset):
    """Numbers its classes independently of other splits, like torchvision's ImageFolder."""

    def __init__(self, classes, target_transform=None):
        self.class_to_idx = {name: index for index, name in enumerate(classes)}
        self.names, self.target_transform = [*classes] * 10, target_transform

    def __len__(self):
        return len(self.names)

    def __getitem__(self, index):
        return X[index], (self.target_transform or int)(self.class_to_idx[self.names[index]])


def test_classes_are_matched_by_name():
    full, partial = Folder("abc"), Folder("ac")
    for data in (
        (full, partial),
        full + partial,
        (full, td.DataLoader(td.Subset(partial, range(20)))),
        (full, Folder("ac", torch.tensor)),
    ):
        assert label_names(convert(data)) == full.names + partial.names
    with pytest.raises(BadDataError, match="class b is in the test set but not"):
        convert((partial, full))
    assert "matched by index" in warnings_of(convert((full, Folder("xyz"))))


def test_target_transform_invalidates_class_names():
    assert convert(Folder("ab", lambda label: 1 - label)).metadata.classes == ("0", "1")
    with pytest.raises(BadDataError, match="same class_to_idx"):
        convert((Folder("abc"), Folder("ac", lambda label: 2 * label)))


def test_hugging_face_classes_and_clients_are_matched_by_name():
    labels, clients = [*"abc" * 10, *"ac" * 15], [*"pq" * 15, *"q" * 30]
    rows = datasets.Dataset.from_dict({"x": X.tolist(), "label": labels, "client": clients})
    splits = datasets.DatasetDict(train=rows.select(range(30)), test=rows.select(range(30, 60)))
    splits = splits.class_encode_column("label").class_encode_column("client")
    splits.save_to_disk("copy")
    Path("files").mkdir()
    for name, split in splits.items():
        split.to_parquet(f"files/{name}.parquet")
    for source in (splits, (*splits.values(),), "hf:copy", "files"):
        data = convert(source)
        assert data.labels.tolist() == [*map("abc".index, labels)]
        assert data.clients.tolist() == [*map("pq".index, clients)]
    assert is_corrected("files")
    assert label_names(convert(splits.with_transform(doubled))) == labels


def test_large_splits_are_not_copied_and_give_the_same_dataset(monkeypatch):
    x, y = 100 * X.numpy(), Y.numpy()
    splits = (x[:40], y[:40], y[:40]), (x[35:], y[35:], y[35:])
    copied = convert(splits)
    monkeypatch.setattr(conversion, "MAX_COPIED_BYTES", 0)
    monkeypatch.setattr(hashing, "CHUNK", 7 * 12)
    shared = convert(splits)
    assert shared.metadata == copied.metadata
    assert np.shares_memory(shared.dataset("x").train.images[0], x)
    for size in (0, 10):
        a, b = (data.dataset("x", size, size).standardised() for data in (copied, shared))
        for one, other in ((a.train, b.train), (a.test, b.test)):
            rows = np.arange(len(one))
            assert (next(one.groups(rows))[1] == next(other.groups(rows))[1]).all()
            assert (one.labels == other.labels).all() and (one.clients == other.clients).all()
