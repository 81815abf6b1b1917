"""Decide whether the outer folders in paths of the form OUTER/INNER/FILE are clients.

Such a path may mean SITE/CLASS/FILE or CLASS/SUBFOLDER/FILE. A site is a client that the data
itself defines, such as a hospital or an image domain; such clients are also called natural.

`choose_reading` weighs the evidence in the folders' names, and `with_doubts` tells the user why the
choice may be wrong. In all functions, `training_counts` has the number of training files per path.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from fedscale.data.custom.folders.layout import Assignment, Doubt, OuterFolders
from fedscale.data.custom.folders.listing import CLIENTS_FOLDER
from fedscale.data.custom.folders.sample_paths import ParsedFile, SamplePath
from fedscale.data.custom.folders.split_names import whole_split
from fedscale.data.custom.table import join_first

LEVELS = ("1", "2")
"""The values of `data.client` that say which folder level holds the clients."""
_SITE = re.compile(
    r"(client|site|hospital|cent(er|re)|domain|silo|node|party|institution)(\d.*|[\W_].+)", re.I
)
"""Matches names that suggest a site, such as client3 or hospital_north."""
_RECORDING = re.compile(
    r"(clip|vid(eo)?|seq(uence)?|take|session|scan|slide|study|series|case|patient|subject|batch)"
    r"([\W_]*\d.*|[\W_][a-z]\d*)|clip[\W_].+",
    re.I,
)
"""Matches names that are unlikely to be classes, such as clip_3 or patient07."""


# These are the values of `Reading.client_level`.
NO_LEVEL = 0
"""Neither the outer nor the inner folders are chosen as the clients.

The outer folders are then the classes, as in cat/1.png. A path such as clients/north/cat/1.png
still has a client, because the folder clients/ marks it without any choice of a level.
"""
OUTER = 1
"""The outer folders are the clients, as in north/cat/1.png. This is `data.client=1`."""
INNER = 2
"""The inner folders are the clients, as in cat/north/1.png. This is `data.client=2`."""


class Reading(NamedTuple):
    """An interpretation of OUTER/INNER/FILE, which says which folders are clients.

    Attributes:
        client_level: `NO_LEVEL`, `OUTER` or `INNER`.
        two_readings: whether the folders are ambiguous, so that the level depends on the run. It is
            `OUTER` if the run asks for natural clients, and `NO_LEVEL` otherwise.
        disputed: whether the level is `OUTER` in every run, although the outer folders are not
            named like sites. They may be meant as classes, so the user is warned.
    """

    client_level: int
    two_readings: bool = False
    disputed: bool = False


def choose_reading(
    parsed_files: Sequence[ParsedFile], training_counts: Counter[SamplePath], natural: bool
) -> Reading:
    """Decide whether the outer folders are sites."""
    if all(path.in_clients for path in training_counts):
        if _are_plain_clients(parsed_files):  # The folder clients/ suffices, so no level is needed.
            return Reading(client_level=NO_LEVEL)
        return Reading(client_level=OUTER)  # The outer folders below clients/ are the clients.

    # A path is nested if it is at least two folders deep, as in OUTER/INNER/.
    nested_counts = Counter(
        {path: count for path, count in training_counts.items() if len(path.folders) > 1}
    )
    are_most_nested = 2 * nested_counts.total() > training_counts.total()
    if not (are_most_nested and _may_be_sites_with_classes(nested_counts)):
        return Reading(client_level=NO_LEVEL)

    # Three signs suggest that the outer folders are sites.
    inner_names_recur = _do_inner_names_recur(nested_counts)  # as in north/cat/ and south/cat/
    outer_names = _folder_names(nested_counts, 0)
    named_like_sites = all(map(_SITE.fullmatch, outer_names))  # as in site1/cat/
    above_splits = all(path.split_depth == 1 for path in nested_counts)  # as in north/train/cat/

    # The first sign together with another one settles the question.
    if inner_names_recur and named_like_sites:
        return Reading(client_level=OUTER)
    if inner_names_recur and above_splits:
        return Reading(client_level=OUTER, disputed=True)
    # With weaker evidence, the outer folders are sites only if the run asks for natural clients.
    if inner_names_recur or named_like_sites or above_splits:
        return Reading(client_level=OUTER if natural else NO_LEVEL, two_readings=True)
    return Reading(client_level=NO_LEVEL)


def _are_plain_clients(parsed_files: Sequence[ParsedFile]) -> bool:
    """Return whether the layout is clients/CLIENT/CLASS/FILE, optionally inside split folders."""
    paths = {path for _, path in parsed_files}
    # These are the texts that precede "clients/" in the files' names, such as "" or "train/".
    prefixes = {file.name.partition(CLIENTS_FOLDER)[0] for file, _ in parsed_files}
    is_clients_at_top = prefixes == {""}
    if is_clients_at_top:
        return not _have_splits_below_clients(paths)
    # Only a split's folder may lie above clients/, as in train/clients/a/cat/1.png.
    in_splits = all(prefix.endswith("/") and whole_split(prefix[:-1]) for prefix in prefixes)
    return in_splits and all(path.in_clients for path in paths)


def _have_splits_below_clients(paths: set[SamplePath]) -> bool:
    """Return whether folders such as test/ below a top-level clients/ are really splits.

    They may be classes instead, as in clients/a/test/1.png beside clients/a/cat/2.png.
    """
    with_split = [path for path in paths if path.split]
    if len(with_split) == len(paths):  # Every file lies in such a folder.
        return True
    # In clients/a/test/cat/1.png, `folders` has a client and a class, so test/ must be a split.
    return any(len(path.folders) >= 2 for path in with_split)


def _may_be_sites_with_classes(nested_counts: Counter[SamplePath]) -> bool:
    """Return whether paths of the form OUTER/INNER/ can mean SITE/CLASS/ at all."""
    outer_names = _folder_names(nested_counts, 0)
    inner_names = _folder_names(nested_counts, 1)
    if len(outer_names) < 2 or len(inner_names) < 2:  # There must be several sites and classes.
        return False
    # If the inner folders are named like sites, as in cat/site1/, the outer ones are the classes.
    return not all(map(_SITE.fullmatch, inner_names))


def _do_inner_names_recur(nested_counts: Counter[SamplePath]) -> bool:
    """Return whether at least half of the files have an inner name that several outer folders use.

    The name of a class recurs in this way, because several sites have samples of that class.
    """
    pairs = {path.folders[:2] for path in nested_counts}
    # For each inner name, this is the number of outer folders that contain it.
    occurrences = Counter(inner_name for _, inner_name in pairs)
    num_recurring = sum(
        count for path, count in nested_counts.items() if occurrences[path.folders[1]] > 1
    )
    return 2 * num_recurring >= nested_counts.total()


def _folder_names(paths: Iterable[SamplePath], index: int) -> list[str]:
    """Return the sorted, distinct names of the outer (index 0), inner (1) or deeper folders."""
    return sorted({path.folders[index] for path in paths if len(path.folders) > index})


def with_doubts(
    guess: Assignment, training_counts: Counter[SamplePath], reading: Reading
) -> Assignment:
    """Return `guess` with the reasons why its reading may be wrong.

    A guess never has the level `INNER`, which only the user can choose.
    """
    has_outer_clients = reading.client_level == OUTER
    has_uncertain_clients = has_outer_clients and (reading.two_readings or reading.disputed)
    if not has_uncertain_clients:
        doubt = _doubt_about_classes(training_counts, has_outer_clients)
        outer_folders = OuterFolders(role_depends_on_run=reading.two_readings)
        return replace(guess, doubt=doubt, outer_folders=outer_folders)

    inner_names = _folder_names(training_counts, 1)
    outer = join_first(_folder_names(training_counts, 0), 4)
    inner = join_first(inner_names, 4)
    doubt = Doubt(f"the folders {outer} are read as clients, and {inner} as classes")
    error = ""
    # In cat/train/clip_1/, for example, the supposed classes look like recordings of a class.
    if reading.disputed and all(map(_RECORDING.fullmatch, inner_names)):
        error = (
            f"the folders {outer} contain the folders {inner}, so either could be the classes; set "
            "data.client=1 if the outer folders are clients or domains, data.client=2 if the inner "
            "ones are, or data.client=none if the outer ones are classes and there are no clients"
        )
    outer_folders = OuterFolders(
        role_depends_on_run=reading.two_readings, error_without_natural_clients=error
    )
    return replace(guess, doubt=doubt, outer_folders=outer_folders)


def _doubt_about_classes(
    training_counts: Counter[SamplePath], has_outer_clients: bool
) -> Doubt | None:
    """Return a doubt if most files lie in several folders below their classes."""
    # A path's `folders` start with the client in CLIENT/CLASS/ and in clients/CLIENT/CLASS/, so
    # the class comes second. In any other layout, it comes first.
    starts_with_client = has_outer_clients or all(path.in_clients for path in training_counts)
    class_index = 1 if starts_with_client else 0
    num_deeper_files = sum(
        count for path, count in training_counts.items() if len(path.folders) > class_index + 1
    )
    subfolder_names = _folder_names(training_counts, class_index + 1)
    if 2 * num_deeper_files <= training_counts.total() or len(subfolder_names) < 2:
        return None
    classes = join_first(_folder_names(training_counts, class_index), 4)
    subfolders = join_first(subfolder_names, 4)
    return Doubt(f"the folders {classes} are read as classes, although they contain {subfolders}")
