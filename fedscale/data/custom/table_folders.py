"""Read a folder of tables: training and test files, shards, or one file per client.

A file's roles are the split and the client that its path names, and an `Assignment` has those of
all files. They come from a `Layout`, the user's pattern such as {client}/{split}.csv, or else are
guessed. The argument `client` names a column, or a level of the path (`LEVELS`, "1" or "2");
`label` and `text` name columns too. Each is "" by default, which detects it.

Each split is returned as a `RawSplit`. Its `revision` is the number of the latest fix to the
readers that changes how these files are read, or 0; it keeps the results of earlier releases from
being reused.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedscale.data.custom import columns, delimited, parsing, table_files
from fedscale.data.custom._guessing import LEVELS, guess_tables, without_clients
from fedscale.data.custom._joining import client_ids, extra_columns
from fedscale.data.custom._layout import CLIENT, Assignment, Layout, LayoutError
from fedscale.data.custom._roles import assign_roles
from fedscale.data.custom.listing import File, choose_splits, paths_of
from fedscale.data.custom.table import (
    NO_CLIENTS,
    TESTS,
    TRAINS,
    BadDataError,
    Info,
    RawSplit,
    client_keys,
    join_first,
    name_key,
)

if TYPE_CHECKING:
    import pyarrow as pa

_FROM_NAMES = "client (from the file names)"
"""The name of the added column if the user states that the file names define the clients."""


@dataclass
class _Shard:
    """One table file of a dataset folder, with the split and client ID inferred from its path."""

    file: File
    split: str
    client: str
    rows: pa.Table = None


def read_folder(
    files: Sequence[File],
    label: str,
    text: str = "",
    client: str = "",
    layout: Layout | None = None,
) -> tuple[RawSplit, RawSplit | None]:
    """Combine table files into a training and an optional test split, matching columns by name.

    Raises:
        BadDataError: the role of a file is unclear, or the files have different columns.
    """
    level = 0 if layout else _client_level(files, label, text, client)
    roles = assign_roles(files, "tables", layout, lambda: _guess(files, level))
    # The user may have stated that the paths name the clients. No column is then read as a client.
    paths_name_clients = level > 0 or bool(layout and layout.has(CLIENT))
    client_column = NO_CLIENTS if paths_name_clients else client

    # Read the files of the training and test splits, and make their columns agree.
    shards, notes = _read_shards(to_shards(roles), label, text, client_column)
    train_name, test_name, unused_note = choose_splits({shard.split for shard in shards})
    shards = [shard for shard in shards if shard.split in (train_name, test_name)]
    _unify_types(shards, label)
    revision, class_notes = _align_classes(shards)
    notes += _drop_extra_columns(shards)

    if paths_name_clients:
        client_note = _add_stated_clients(shards)
        client_column = _FROM_NAMES
    else:
        client_note = _add_guessed_clients(shards, label, client)
        has_added_clients = client_note.startswith("the file names")
        # The guessed pattern is reported to the user, so it keeps {client} only if that was used.
        if not roles.stated and not has_added_clients:
            roles = without_clients(roles)

    train, test = _join_shards(shards, train_name, test_name, label, client_column)
    # Since revision 1, texts without labels (`lacks`) are held out client by client.
    if client_note and train.lacks and not test:
        revision = max(revision, 1)
    train = train.with_notes(client_note, join_first(notes, 6), *class_notes, unused_note)
    read_paths = paths_of(entry.file for entry in roles.entries)
    # `describe` records the files' pattern in the training split.
    return roles.describe(replace(train, revision=revision, files=read_paths)), test


def _client_level(files: Sequence[File], label: str, text: str, client: str) -> int:
    """Return the level of the paths that `client` names, or 0 if it names none."""
    if client not in LEVELS:
        return 0
    # The columns of a table without a header are called 1, 2, … and take precedence.
    first_table, _ = table_files.read_table(files[0].path, label, text)
    return 0 if client in first_table.column_names else int(client)


def _align_classes(shards: Sequence[_Shard]) -> tuple[int, list[str]]:
    """Number the classes alike in all files, in place; return the files' revision and notes."""
    tables, _, notes = columns.align_class_columns(
        [shard.rows for shard in shards],
        [columns.stored_class_names(shard.rows) for shard in shards],
    )
    revision = max(parsing.FileFormat.of(rows).revision for rows in tables)
    for shard, rows in zip(shards, tables, strict=True):
        if rows is not shard.rows:  # Its classes were renumbered.
            revision = max(revision, 1)
        shard.rows = rows
    return revision, notes


def _join_shards(
    shards: Sequence[_Shard], train_name: str, test_name: str, label: str, client: str
) -> tuple[RawSplit, RawSplit | None]:
    """Concatenate the files of each split. `test_name` is "" if there are no test files."""
    training = _concatenate([shard for shard in shards if shard.split == train_name])
    if not test_name:  # A column of the training files may still mark test rows.
        return columns.to_splits(training, label, client)
    testing = _concatenate([shard for shard in shards if shard.split == test_name])
    return columns.to_split(training, label, client), columns.to_split(testing, label, client)


def _guess(files: Sequence[File], level: int) -> Assignment:
    """Guess the tables' roles. With a `level`, that folder or name is the client."""
    guess = guess_tables(files)
    if not level:
        return guess
    entries = []
    for entry in guess.entries:
        # At level 2, the guess "north/a" with the pattern {client}/{client}.csv becomes "a" with
        # */{client}.csv. A path with too few levels gives the client "".
        client = "".join(entry.client.split("/")[level - 1 : level])
        without_upper_levels = entry.pattern.replace(CLIENT, "*", level - 1)
        before, field, after = without_upper_levels.partition(CLIENT)
        pattern = before + field + after.replace(CLIENT, "*")
        entries.append(entry._replace(client=client, pattern=pattern))
    clients = {entry.client for entry in entries if entry.split in TRAINS}
    if len(clients) < 2 or "" in clients:
        raise LayoutError(
            f"no column or folder level matches data.client={level}; name a column, or remove the "
            "setting"
        )
    return replace(guess, entries=entries)


def to_shards(roles: Assignment) -> list[_Shard]:
    """Return the files with their splits and clients, training files first."""
    shards = [_Shard(entry.file, entry.split, entry.client) for entry in roles.entries]
    return sorted(shards, key=lambda shard: shard.split not in TRAINS)


def assign_splits(files: Sequence[File]) -> list[_Shard]:
    """Assign each table file to a split (train, test, …) by its path; list training files first."""
    return to_shards(guess_tables(files))


def _read_shards(
    shards: Sequence[_Shard], label: str, text: str, client: str
) -> tuple[list[_Shard], list[str]]:
    """Read each table file; return the loaded files and warnings about how they were read.

    Unusable test files are skipped with a warning.
    """
    usable = list[_Shard]()
    notes = []
    training_has_labels = True
    spellings: dict[str, str] = {}
    for shard in shards:
        name = shard.file.name
        is_training = shard.split in TRAINS
        try:
            rows, file_notes = table_files.read_table(shard.file.path, label, text, client)
            columns.check_client(rows.column_names, client if is_training else "")
            # For a table of texts without labels, this is an error message, and otherwise "".
            _, _, no_labels_error = columns.find_optional_label(rows, label, client)
            if no_labels_error and not is_training:
                # A test file may lack labels only if the training files, which come first, do too.
                if training_has_labels:
                    raise BadDataError(no_labels_error)
                _check_has_columns(rows, usable[0].rows, client)
        except BadDataError as error:
            if is_training:
                raise BadDataError(f"{name}: {error}") from None
            # The note omits the error's remedy, which follows a semicolon.
            notes.append(f"{name} is ignored: {str(error).partition(';')[0]}")
            continue
        if is_training:
            training_has_labels = not no_labels_error
        # Columns whose names differ only in case or spacing get the first file's spelling.
        names = [spellings.setdefault(name_key(column), column) for column in rows.column_names]
        if len(set(names)) == len(names):
            rows = rows.rename_columns(names).replace_schema_metadata(rows.schema.metadata)
        usable.append(replace(shard, rows=rows))
        notes += [f"{name}: {note}" for note in file_notes]
    return usable, notes


def _check_has_columns(test: pa.Table, train: pa.Table, client: str) -> None:
    """Raise `BadDataError` if a test table lacks columns of the training table.

    This detects test files without labels, such as GLUE's. Test tables without the client ID column
    are always accepted.
    """
    present = set(map(name_key, test.column_names))
    names = columns.select_features(train).columns.column_names
    missing = [name for name in names if name_key(name) not in present]
    if missing and columns.find_column(missing, client_keys(client)) is None:
        raise BadDataError(
            f"the test table lacks column {join_first(missing)}, which the training table has; use "
            "the same columns in both tables"
        )


def _unify_types(shards: Sequence[_Shard], label: str) -> None:
    """Make column types agree across a dataset's CSV files, updating `shards` in place.

    A column that holds strings in one file is read again as strings in the other files.
    """
    import pyarrow as pa

    strings = (pa.string(), pa.large_string())
    textual = {
        field.name for shard in shards for field in shard.rows.schema if field.type in strings
    }
    for shard in shards:
        to_reread = [
            (index, field.name)
            for index, field in enumerate(shard.rows.schema)
            if field.name in textual and field.type not in (*strings, pa.null())
        ]
        if to_reread and delimited.file_extension(shard.file.path) in table_files.DELIMITED:
            cells = delimited.read_cells(shard.file.path, label)[0]
            for index, name in to_reread:
                shard.rows = shard.rows.set_column(index, name, cells[index])


def _drop_extra_columns(shards: Sequence[_Shard]) -> list[str]:
    """Remove the columns that only a few training files have, in place; return a warning each."""
    training = [shard for shard in shards if shard.split in TRAINS]
    tables = {shard.file.name: columns.select_features(shard.rows).columns for shard in training}
    extra = extra_columns(tables)
    for shard in shards:
        shard.rows = shard.rows.drop_columns([n for n in extra if n in shard.rows.column_names])
    return list(extra.values())


def _add_stated_clients(shards: Sequence[_Shard]) -> str:
    """Add each file's client as a column, in place; a shared test set gets none."""
    import pyarrow as pa

    owned = [shard for shard in shards if shard.client]
    names = [shard.client for shard in owned]
    for shard, name in zip(owned, client_ids(names).tolist(), strict=True):
        shard.rows = shard.rows.append_column(_FROM_NAMES, pa.repeat(name, len(shard.rows)))
    clients = sorted({shard.client for shard in owned if shard.split in TRAINS})
    return Info(f"the file names define {len(clients):,} clients: {join_first(clients, 4)}")


def _add_guessed_clients(shards: Sequence[_Shard], label: str, client: str) -> str:
    """Add a client ID column, derived from the file path, to each table in a dataset folder.

    Nothing is added if the tables already have client IDs or the paths name fewer than two clients.
    Return a message for the user about where the IDs came from, or "".
    """
    import pyarrow as pa

    clients = sorted({shard.client for shard in shards if shard.split in TRAINS})
    if len(clients) < 2 or client == NO_CLIENTS:
        return ""
    # The second result of `find_optional_label` is the table's client column, if it has one.
    if column := columns.find_optional_label(shards[0].rows, label, client)[1]:
        return Info(f"the clients come from column {column}, not from the file names")
    # The new column must not take the name of the label column.
    name = "client_id" if name_key(label) == "client" else "client"
    for shard in shards:
        if column := columns.find_optional_label(shard.rows, label)[1]:
            raise BadDataError(
                f"{shard.file.name} has the client column {column} but {shards[0].file.name} does "
                "not; use the same columns in every file"
            )
        shard.rows = shard.rows.append_column(name, pa.repeat(shard.client or ".", len(shard.rows)))
    testing = [shard.file.name for shard in shards if shard.split in TESTS]
    suffix = f"; the test set is {join_first(testing)}" if testing else ""
    return Info(f"the file names define {len(clients):,} clients: {join_first(clients, 4)}{suffix}")


def _concatenate(shards: Sequence[_Shard]) -> pa.Table:
    """Concatenate the tables of one split, using the first table's column order."""
    import pyarrow as pa

    first = shards[0]
    expected = set(columns.select_features(first.rows).columns.column_names)
    for shard in shards[1:]:
        found = set(columns.select_features(shard.rows).columns.column_names)
        # An unnamed column is a row index, which only some files may have and is never a feature.
        if different := (found ^ expected) - {""}:
            raise BadDataError(
                f"only one of {first.file.name} and {shard.file.name} has column "
                f"{join_first(sorted(different))}; use the same columns in every file"
            )
    try:
        return pa.concat_tables([shard.rows for shard in shards], promote_options="permissive")
    except pa.ArrowException as error:
        raise BadDataError(
            f"column types differ between the files of the dataset folder ({str(error)[:120]}); "
            "give each column the same type in every file"
        ) from None
