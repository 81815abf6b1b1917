"""Find the splits that the paths of image or text files name, and the folders that remain.

In north/train/cat/1.png, the folder train is evidently a split. Whether north and cat are clients
or classes depends on the other files, so `parse_path` leaves that open. Some datasets state their
splits in text files instead of folders, and `listed_splits` reads those.
"""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from fedscale.data import utf8
from fedscale.data.custom.folders.layout import SPLIT, literal
from fedscale.data.custom.folders.listing import CLIENTS_FOLDER, File, paths_of
from fedscale.data.custom.folders.split_names import whole_split
from fedscale.data.custom.joining import client_ids

IMAGE_FOLDERS = {"images", "image", "img", "imgs"}
"""The names of inner folders that say nothing about an image's class or client."""
CLIENTS_NAME = CLIENTS_FOLDER.strip("/")
_SYNONYMS = {"training": "train", "testing": "test", "validation": "val", "valid": "val"}
_LIST = re.compile(r"(.+)_(train|test)\.txt")
"""Matches files such as DomainNet's clipart_train.txt, which list a domain's images in a split."""


class SamplePath(NamedTuple):
    """What the folders above a file say before its client and its class are known.

    The images of one folder have equal paths. The examples below are for north/train/cat/1.png.

    Attributes:
        split: the split that the path names, or "". In the example, it is "train".
        folders: the folders that may be clients or classes, which are ("north", "cat").
        split_depth: how many of those lie above the split's folder. Only north does, so it is 1.
        in_clients: whether the file lies below the folder clients/.
        parts: the pattern of each folder and of the file's name, ("", "{split}", "", "*"). The
            roles of north and cat are still unknown, so each leaves a gap.
    """

    split: str
    folders: tuple[str, ...]
    split_depth: int
    in_clients: bool
    parts: tuple[str, ...]


ParsedFile = tuple[File, SamplePath]
"""A file with its parsed path."""


def parse_path(file: File) -> SamplePath:
    """Parse a file's folders. A text may also have its split as its name, as test.txt has."""
    folder, _, name = file.name.rpartition("/")
    path = _parse_folder(folder)
    stem = name[: -len(".txt")]
    extension = name[-len(".txt") :]
    if path.split or extension.lower() != ".txt":
        return path
    word = whole_split(stem)
    if not word:
        return path
    parts = (*path.parts[:-1], SPLIT + extension)
    return path._replace(
        split=_SYNONYMS.get(word, word), split_depth=len(path.folders), parts=parts
    )


@lru_cache(maxsize=256)  # The files are sorted, so those of one folder follow each other.
def _parse_folder(name: str) -> SamplePath:
    """Parse the folder part of a file's name, such as "north/train/cat"."""
    split = ""
    split_depth = 0
    in_clients = False
    folders: list[str] = []
    parts = []
    for folder in name.split("/") if name else ():
        if not split and (word := whole_split(folder)):
            # Only the outermost folder that is named like a split counts as one.
            split = _SYNONYMS.get(word, word)
            split_depth = len(folders)
            parts.append(SPLIT)
        elif folder == CLIENTS_NAME and not in_clients and not folders:
            # The folder clients/ counts only once, and only above all clients and classes.
            in_clients = True
            parts.append(folder)
        elif folder.lower() in IMAGE_FOLDERS and (split or folders):
            # A folder such as images/ has no role if it lies below a split, a client or a class.
            parts.append(folder)
        else:
            folders.append(folder)
            parts.append("")
    return SamplePath(split, tuple(folders), split_depth, in_clients, (*parts, "*"))


def folder_clients(files: Sequence[File], level: int) -> np.ndarray:
    """Return the folder at `level` of each file, not counting splits and folders such as images."""
    names = []
    for file in files:
        folders = parse_path(file).folders
        names.append(folders[level - 1] if 0 < level <= len(folders) else "")
    return client_ids(names)


def listed_splits(
    samples: Sequence[File], files: Sequence[File]
) -> tuple[dict[str, str], frozenset[str]]:
    """Take the splits from files such as clipart_train.txt, if they list every domain's images.

    A sample's domain is its top folder. Return the split of each listed sample by name, and the
    paths of the lists. Both are empty unless there are several domains, each with a training list.
    """
    lists = []  # (file, domain, split)
    for file in files:
        if file.name.endswith(".txt") and (match := _LIST.fullmatch(os.path.basename(file.name))):
            lists.append((file, match[1], match[2]))
    if not lists:
        return {}, frozenset()
    domains = {file.name.partition("/")[0] for file in samples}
    listed_domains = {domain for _, domain, split in lists if split == "train"}
    if len(domains) < 2 or not domains <= listed_domains:
        return {}, frozenset()

    splits = {}
    for file, _, split in lists:
        for line in utf8.read_text(file.path).splitlines():
            name = re.sub(r"\s+\d+$", "", line.strip())  # A class number may follow the path.
            splits[name] = split
    listed = {file.name: splits[file.name] for file in samples if file.name in splits}
    if not listed:
        return {}, frozenset()
    return listed, paths_of(file for file, _, _ in lists)


def enclosing_pattern(files: Sequence[File], inside: Sequence[File]) -> str:
    """Return the pattern of the outer folders that enclose all `files`, such as "pets/".

    `inside` holds the same files after `strip_enclosing_folders` has removed those folders from
    their names, so that pets/cat/1.png has become cat/1.png.
    """
    return literal(files[0].name.removesuffix(inside[0].name)) if files else ""
