"""Read an image dataset in which each client has a folder with its own label tables.

Such a top-level folder is called a site. For example, the site north has north/1.png and
north/labels.csv. The sites may also be inside clients/.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from fedscale.data.custom.folders.layout import CLIENT, Assignment, Entry, literal
from fedscale.data.custom.folders.listing import (
    CLIENTS_FOLDER,
    IMAGE_EXTENSIONS,
    File,
    strip_enclosing_folders,
)
from fedscale.data.custom.folders.roles import review_guess
from fedscale.data.custom.images.label_tables import read_listed_images
from fedscale.data.custom.joining import join_clients
from fedscale.data.custom.table import (
    LAYOUT_REVISION,
    NO_CLIENTS,
    TRAINS,
    BadDataError,
    RawSplit,
)


def read_sites(
    images: Sequence[File],
    tables: Sequence[File],
    label: str,
    client: str,
    generic_folders: Collection[str],
) -> tuple[RawSplit, RawSplit | None] | None:
    """Read each site as a client, or return None if the top-level folders are not sites.

    `label` and `client` are the settings `data.label` and `data.client`. `generic_folders` has the
    lower-case names that no site can have, such as "train" and "images".
    """
    stripped_images = strip_enclosing_folders(images)
    sites = _files_by_site([*stripped_images, *tables])
    has_generic_name = any(site.lower() in generic_folders for site in sites)
    # Sites can be the clients if `client` asks for detection ("") or for the top-level folders,
    # which are level "1".
    asks_for_other_clients = client not in ("", "1")
    if len(sites) < 2 or has_generic_name or asks_for_other_clients:
        return None

    splits_by_site = {}
    errors = []
    for site, (own_images, own_tables) in sites.items():
        try:
            splits_by_site[site] = read_listed_images(own_images, own_tables, label, NO_CLIENTS)
        except BadDataError as error:
            errors.append(f"{site}: {error}")
    if 2 * len(splits_by_site) < len(sites):
        return None  # Most folders have no usable table.
    if _sites_are_classes([train for train, _ in splits_by_site.values()]):
        return None
    if errors:
        raise BadDataError(errors[0])
    # `join_clients` concatenates the sites' splits, and gives each sample its site as the client.
    train, test = join_clients(
        {site: training for site, (training, _) in splits_by_site.items()},
        {site: testing for site, (_, testing) in splits_by_site.items() if testing},
    )

    # The data is complete, but the user is also told how the folder was read. `describe` returns a
    # copy of `train` that records the pattern of the paths, and any warning about the sites' names.
    roles = _site_roles(images, stripped_images)
    return roles.describe(train), test


def _files_by_site(files: Sequence[File]) -> dict[str, tuple[list[File], list[File]]]:
    """Return the images and the tables of each site that has images.

    The returned names are relative to the site, so that north/1.png becomes 1.png.
    """
    sites: dict[str, tuple[list[File], list[File]]] = {}
    for file in files:
        site, _, name = file.name.removeprefix(CLIENTS_FOLDER).partition("/")
        images, tables = sites.setdefault(site, ([], []))
        if name.lower().endswith(IMAGE_EXTENSIONS):
            images.append(file._replace(name=name))
        else:
            tables.append(file._replace(name=name))
    return {site: (images, tables) for site, (images, tables) in sites.items() if images}


def _sites_are_classes(training_sets: Sequence[RawSplit]) -> bool:
    """Return whether each site has a single label that no other site has.

    For example, cat/labels.csv may list only cats, and dog/labels.csv only dogs. Such folders are
    classes rather than clients.
    """
    site_count = len(training_sets)
    labels_by_site = [set(train.labels.tolist()) for train in training_sets]
    has_one_label_per_site = sum(len(labels) for labels in labels_by_site) == site_count
    all_labels = set().union(*labels_by_site)
    return has_one_label_per_site and len(all_labels) == site_count


def _site_roles(images: Sequence[File], stripped_images: Sequence[File]) -> Assignment:
    """Return the roles in which each image's site is its client.

    `stripped_images` has the same images, without their common outer folders in their names.
    """
    entries = []
    for image, stripped in zip(images, stripped_images, strict=True):
        # For clients/north/1.png, the site is "north", the outer folders are "clients/", and the
        # pattern is clients/{client}/*.
        site, _, name = stripped.name.removeprefix(CLIENTS_FOLDER).partition("/")
        outer_folders = image.name.removesuffix(f"{site}/{name}")
        # `literal` replaces the characters that have a meaning in patterns with a wildcard.
        pattern = f"{literal(outer_folders)}{CLIENT}/*"
        entries.append(Entry(stripped, split=TRAINS[0], client=site, label="", pattern=pattern))
    # The revision enters the dataset's hash. `level` records that the clients are the top-level
    # folders.
    guess = Assignment(entries, revision=LAYOUT_REVISION, level="1")
    # The tables give the classes, so any patterns that the review suggests have no {label}.
    return review_guess(guess, images, kind="unlabelled")
