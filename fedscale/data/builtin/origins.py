"""The kinds of servers from which built-in datasets are downloaded."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol


class HubFile(NamedTuple):
    """A file at one commit of a dataset repository on the Hugging Face Hub."""

    repository: str
    revision: str
    path: str

    def __str__(self) -> str:
        """Return the file's URL, which respects `$HF_ENDPOINT`."""
        from huggingface_hub import hf_hub_url

        return hf_hub_url(self.repository, self.path, repo_type="dataset", revision=self.revision)


Address = str | HubFile
"""A URL, or a file on the Hub."""
Listing = list[tuple[str, Sequence[Address], str]]
"""The name, mirrors and checksum of each file: an MD5, a SHA-256, or "" if none is known."""


class Origin(Protocol):
    """Where the files of a dataset come from."""

    def listing(self) -> Listing:
        """Return the files to download."""

    def checksums(self) -> dict[str, str]:
        """Return the known checksums of the extracted files, by file name."""


@dataclass(frozen=True)
class WebFiles:
    """Files in one folder of a web server.

    Attributes:
        url: the folder.
        files: the checksum of each file, by name.
        mirrors: further URLs of a file, by name.
    """

    url: str
    files: Mapping[str, str]
    mirrors: Mapping[str, str] = field(default_factory=dict)

    def listing(self) -> Listing:
        """Return the files to download."""
        listing: Listing = []
        for name, digest in self.files.items():
            addresses = [f"{self.url}/{name}"]
            if name in self.mirrors:
                addresses.append(self.mirrors[name])
            listing.append((name, addresses, digest))
        return listing

    def checksums(self) -> dict[str, str]:
        """Return the checksums of the files that are kept. Archives are deleted once unpacked."""
        archives = (".tar.gz", ".zip")
        return {name: md5 for name, md5 in self.files.items() if not name.endswith(archives)}


@dataclass(frozen=True)
class HubRepository:
    """A dataset repository on the Hugging Face Hub.

    Attributes:
        revision: the pinned commit.
        files: the SHA-256 of each file by path, or "" if it is unknown.
    """

    name: str
    revision: str
    files: Mapping[str, str]

    def listing(self) -> Listing:
        """Return the files to download."""
        listing: Listing = []
        for path, digest in self.files.items():
            address = HubFile(self.name, self.revision, path)
            listing.append((posixpath.basename(path), [address], digest))
        return listing

    def checksums(self) -> dict[str, str]:
        """Return the known checksums, by file name."""
        return {posixpath.basename(path): digest for path, digest in self.files.items() if digest}


@dataclass(frozen=True)
class Torchvision:
    """A dataset whose URLs and checksums a class of `torchvision.datasets` states.

    Attributes:
        name: the name of that class.
        unpacked: the checksums of the decompressed files, where the class states none.
        mirrors: further base URLs of the MNIST and CIFAR families.
    """

    name: str
    unpacked: Mapping[str, str] = field(default_factory=dict)
    mirrors: tuple[str, ...] = ()

    @property
    def _class(self) -> Any:
        from torchvision import datasets

        return getattr(datasets, self.name)

    def listing(self) -> Listing:
        """Return the files to download. Each family of classes lists them in its own way."""
        dataset = self._class
        if hasattr(dataset, "resources"):  # MNIST
            mirrors = [*dataset.mirrors, *self.mirrors]
            return [(file, [url + file for url in mirrors], md5) for file, md5 in dataset.resources]
        if hasattr(dataset, "split_list"):  # SVHN
            splits = [dataset.split_list[split] for split in ("train", "test")]
            return [(file, [address], md5) for address, file, md5 in splits]
        if hasattr(dataset, "tgz_md5"):  # CIFAR
            mirrors = [url + dataset.filename for url in self.mirrors]
            return [(dataset.filename, [*mirrors, dataset.url], dataset.tgz_md5)]
        return [(posixpath.basename(dataset._URL), [dataset._URL], dataset._MD5)]

    def checksums(self) -> dict[str, str]:
        """Return the known checksums of the extracted files, by file name."""
        if self.unpacked:
            return dict(self.unpacked)
        dataset = self._class
        if hasattr(dataset, "split_list"):
            return {file: md5 for file, _, md5 in self.listing()}
        if hasattr(dataset, "train_list"):
            return dict([*dataset.train_list, *dataset.test_list])
        return {}
