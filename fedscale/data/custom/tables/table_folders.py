"""Read a folder of tables: training and test files, shards, or one file per client.

`read_folder` works in four steps. It finds each file's roles, which are the split and the client
that its path names. It reads the files and makes their columns agree. If the paths name clients, it
adds a column of client IDs. Finally, it concatenates the files of each split.

A shard is one file with its roles and, once it is read, its Arrow table.

The paths' clients are either guessed, or stated by the user in one of two ways: with a `layout`,
which is a pattern such as {client}/{split}.csv, or by setting `client` to a level of the paths, "1"
or "2".

The arguments `label`, `text` and `client` are the user's settings `data.label`, `data.text` and
`data.client`. Each names a column, or is "" if that column is to be detected. `client` may also be
`NO_CLIENTS`, which reads no column as client IDs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from fedscale.data.custom.folders.client_level import LEVELS
from fedscale.data.custom.folders.layout import CLIENT, LABEL, Assignment, Layout, LayoutError
from fedscale.data.custom.folders.listing import File, choose_splits, paths_of
from fedscale.data.custom.folders.roles import assign_roles
from fedscale.data.custom.joining import client_ids, extra_columns
from fedscale.data.custom.table import (
    LABELS,
    NO_CLIENTS,
    PATH_LABEL,
    TESTS,
    TRAINS,
    BadDataError,
    Info,
    RawSplit,
    client_keys,
    join_first,
    name_key,
)
from fedscale.data.custom.tables import columns, delimited, parsing, table_files
from fedscale.data.custom.tables.chosen_columns import NO_EXCLUSION, Exclusion, without_columns
from fedscale.data.custom.tables.guess_tables import guess_tables, without_clients
from fedscale.data.custom.tables.parsing import concatenate
from fedscale.data.custom.validation_set import SplitNames

if TYPE_CHECKING:
    import pyarrow as pa

_STATED_CLIENT_COLUMN = "client (from the file names)"
"""The name of the added column if the user states that the file names define the clients."""

_RENUMBERED_CLASSES_REVISION = 1
"""The revision of data whose files give different integer labels to the same class."""
_HELD_OUT_TEXTS_REVISION = 1
"""The revision of unlabelled texts with files per client, from which test texts are held out."""


@dataclass
class _Shard:
    """One table file of a dataset folder, with the split and client ID inferred from its path."""

    file: File
    split: str
    client: str
    rows: pa.Table = None  # `_read_shards` fills this in.
    label: str = ""


def read_folder(
    files: Sequence[File],
    label: str,
    text: str = "",
    client: str = "",
    layout: Layout | None = None,
    _exclusion: Exclusion = NO_EXCLUSION,
) -> tuple[RawSplit, RawSplit | None]:
    """Combine table files into a training and an optional test split, matching columns by name.

    Raises:
        BadDataError: the role of a file is unclear, or the files have different columns.
    """
    if layout and layout.has(LABEL):
        if label:
            raise BadDataError(
                f"data.label={label}: data.layout already names the classes; remove the setting or "
                f"the pattern's {LABEL}"
            )
        label = PATH_LABEL

    # 1. Find the files' roles.
    level = 0 if layout else _client_level(files, label, text, client)
    roles = assign_roles(files, kind="tables", layout=layout, guess=lambda: _guess(files, level))
    clients_are_stated = level > 0 or bool(layout and layout.has(CLIENT))

    # 2. Read the files. If the user has stated the clients, no column of a file holds client IDs.
    client_setting_for_files = NO_CLIENTS if clients_are_stated else client
    shards, file_notes = _read_shards(
        to_shards(roles), label, text, client_setting_for_files, _exclusion
    )
    # Unusable files have been skipped, so the paths alone do not show which splits exist.
    names = SplitNames.of({shard.split for shard in shards})

    def combine(held_out: str) -> tuple[RawSplit, RawSplit | None]:
        selected = [shard for shard in shards if shard.split in (names.train, held_out)]
        return _combine(selected, roles, label, client, clients_are_stated, file_notes)

    def read_validation(_: object) -> RawSplit:
        _, validation = combine(names.validation)
        assert validation is not None
        return validation

    train, test = combine(names.test)
    if names.validation:
        unused_note = f"the {names.validation} split is not used"
        train = roles.with_validation(train, read_validation, unused_note)
    return train.with_notes(names.note), test


def _combine(
    shards: list[_Shard],
    roles: Assignment,
    label: str,
    client: str,
    clients_are_stated: bool,
    file_notes: list[str],
) -> tuple[RawSplit, RawSplit | None]:
    """Join the tables of the training split, and those of at most one other split."""
    train_name, test_name, _ = choose_splits({shard.split for shard in shards})
    shards, revision, class_notes = _align_classes(_unify_types(shards, label))
    shards, extra_column_notes = _drop_extra_columns(shards)
    file_notes = [*file_notes, *extra_column_notes]

    # 3. Add a column of client IDs. `client_note` tells the user where the IDs come from.
    if clients_are_stated:
        shards, client_note = _add_stated_clients(shards)
    else:
        shards_with_clients, client_note = _add_guessed_clients(shards, label, client)
        if shards_with_clients is None:
            roles = _without_guessed_clients(roles)
        else:
            shards = shards_with_clients

    # 4. Concatenate the files of each split.
    client_column = _STATED_CLIENT_COLUMN if clients_are_stated else client
    train, test = _join_shards(shards, train_name, test_name, label, client_column)

    # Step 3 has written a note if the paths name clients, even if a column has taken precedence.
    has_files_per_client = bool(client_note)
    if has_files_per_client and _needs_held_out_texts(train, test):
        revision = max(revision, _HELD_OUT_TEXTS_REVISION)
    # `join_first` lists the first six notes, and only counts any others.
    train = train.with_notes(client_note, join_first(file_notes, 6), *class_notes)
    read_paths = paths_of(entry.file for entry in roles.entries)
    # `describe` returns a copy of the training split that also records the files' pattern.
    train = roles.describe(replace(train, revision=revision, files=read_paths))
    return train, test


def _client_level(files: Sequence[File], label: str, text: str, client: str) -> int:
    """Return the level of the paths that `client` names, or 0 if it names none.

    In north/a.csv, the client is "north" at level 1 and "a" at level 2.
    """
    if client not in LEVELS:  # These are "1" and "2".
        return 0
    # The columns of a table without a header are called 1, 2, … and take precedence.
    first_table, _ = table_files.read_table(files[0].path, label, text)
    return 0 if client in first_table.column_names else int(client)


def _guess(files: Sequence[File], level: int) -> Assignment:
    """Guess the tables' roles. With a `level` above 0, only that level of a path is the client."""
    # This guess takes every part of a path that is not a split as the client: north/a.csv gets the
    # client "north/a" and the pattern {client}/{client}.csv.
    guess = guess_tables(files)
    if not level:
        return guess
    entries = [
        entry._replace(
            client=_name_at_level(entry.client, level),
            pattern=_pattern_at_level(entry.pattern, level),
        )
        for entry in guess.entries
    ]
    clients = {entry.client for entry in entries if entry.split in TRAINS}
    if len(clients) < 2 or "" in clients:
        raise LayoutError(
            f"no column or folder level matches data.client={level}; name a column, or remove the "
            "setting"
        )
    return replace(guess, entries=entries)


def _name_at_level(path: str, level: int) -> str:
    """Return "north" for the path "north/a" at level 1, "a" at level 2, and "" at deeper levels."""
    names = path.split("/")
    return names[level - 1] if level <= len(names) else ""


def _pattern_at_level(pattern: str, level: int) -> str:
    """Keep the {client} at `level` in a pattern, and replace every other one by *.

    At level 2, for example, {client}/{client}.csv becomes */{client}.csv.
    """
    without_upper_levels = pattern.replace(CLIENT, "*", level - 1)
    before, kept, after = without_upper_levels.partition(CLIENT)
    return before + kept + after.replace(CLIENT, "*")


def to_shards(roles: Assignment) -> list[_Shard]:
    """Return the files with their splits and clients, training files first."""
    shards = [
        _Shard(entry.file, entry.split, entry.client, label=entry.label) for entry in roles.entries
    ]
    return sorted(shards, key=lambda shard: shard.split not in TRAINS)


def _read_shards(
    shards: Sequence[_Shard], label: str, text: str, client: str, exclusion: Exclusion
) -> tuple[list[_Shard], list[str]]:
    """Read each table file; return the loaded files and warnings about how they were read.

    An unusable training file is an error, whereas an unusable test file is skipped with a warning.
    """
    usable = list[_Shard]()
    notes: list[str] = []
    spellings: dict[str, str] = {}

    class_names = sorted({shard.label for shard in shards})
    # Like clients, classes that are all integers sort as numbers.
    class_by_name = dict(zip(class_names, client_ids(class_names).tolist(), strict=True))

    def read(shard: _Shard) -> tuple[pa.Table, list[str]]:
        table, file_notes = table_files.read_table(shard.file.path, label, text, client, exclusion)
        if shard.label:
            table = _with_class(table, class_by_name[shard.label])
        return table, file_notes

    def accept(shard: _Shard, table: pa.Table, file_notes: Sequence[str]) -> None:
        """Add a file with its table to the result, together with the reader's warnings."""
        usable.append(replace(shard, rows=_with_common_spelling(table, spellings)))
        notes.extend(f"{shard.file.name}: {note}" for note in file_notes)

    training_shards = [shard for shard in shards if shard.split in TRAINS]
    # All training files are expected to have the same columns, which `_concatenate` checks later.
    # The last of them therefore decides for all whether the training data has labels.
    training_has_labels = True
    for shard in training_shards:
        try:
            table, file_notes = read(shard)
            # Only a training file must have the column that `client` names.
            columns.check_client(table.column_names, client)
            training_has_labels = _has_labels(table, label, client)
        except BadDataError as error:
            raise BadDataError(f"{shard.file.name}: {error}") from None
        accept(shard, table, file_notes)

    test_shards = [shard for shard in shards if shard.split not in TRAINS]
    for shard in test_shards:
        try:
            table, file_notes = read(shard)
            if training_has_labels:
                _require_labels(table, label, client)
            elif not _has_labels(table, label, client):
                _check_has_columns(test=table, train=usable[0].rows, client=client)
        except BadDataError as error:
            # The note omits the error's remedy, which follows a semicolon.
            notes.append(f"{shard.file.name} is ignored: {str(error).partition(';')[0]}")
            continue
        accept(shard, table, file_notes)
    return usable, notes


def _with_class(table: pa.Table, class_name: str | int) -> pa.Table:
    """Add the class that a file's path names as its label column."""
    import pyarrow as pa

    label_names = [name for name in LABELS if name != "y"]  # Sensor data often has the axis y.
    if column := columns.find_column(table.column_names, label_names):
        raise BadDataError(
            f"both the column {column} and data.layout name the classes; remove {LABEL} from the "
            "pattern, or rename the column if it is a feature"
        )
    return table.append_column(PATH_LABEL, pa.repeat(class_name, len(table)))


def _with_common_spelling(table: pa.Table, spellings: dict[str, str]) -> pa.Table:
    """Rename a table's columns as earlier files spell them, such as "Fine Label" to "fine_label".

    `spellings` maps each normalized name to the first spelling that was seen, and is updated here.
    """
    names = [spellings.setdefault(name_key(column), column) for column in table.column_names]
    if len(set(names)) < len(names):  # Two columns of this table would get the same name.
        return table
    return table.rename_columns(names).replace_schema_metadata(table.schema.metadata)


def _has_labels(table: pa.Table, label: str, client: str) -> bool:
    """Return True for a table with labels, and False for a table of unlabelled texts.

    Raises:
        BadDataError: the table has neither labels nor texts.
    """
    _, _, no_labels_message = columns.find_optional_label(table, label, client)
    return not no_labels_message


def _require_labels(table: pa.Table, label: str, client: str) -> None:
    """Raise `BadDataError` if a table has no labels, even if it holds texts."""
    _, _, no_labels_message = columns.find_optional_label(table, label, client)
    if no_labels_message:
        raise BadDataError(no_labels_message)


def _check_has_columns(test: pa.Table, train: pa.Table, client: str) -> None:
    """Raise `BadDataError` if a test table lacks columns of the training table.

    This check is for tables in which no label column was recognized. A missing column may then hold
    the labels under an unusual name, as in GLUE, whose test files have no labels.
    """
    present = set(map(name_key, test.column_names))
    missing = [
        name for name in columns.without_index(train).column_names if name_key(name) not in present
    ]
    if not missing:
        return
    # The clients may share one test set, so a test table need not have client IDs. A table without
    # them is exempt from this whole check. `client_keys` gives the possible names of the ID column.
    lacks_client_column = columns.find_column(missing, client_keys(client)) is not None
    if lacks_client_column:
        return
    raise BadDataError(
        f"the test table lacks column {join_first(missing)}, which the training table has; use "
        "the same columns in both tables"
    )


def _unify_types(shards: Sequence[_Shard], label: str) -> list[_Shard]:
    """Return the files with column types that agree across a dataset's CSV files.

    A column that holds strings in one file is read again as strings in the other files.
    """
    import pyarrow as pa

    string_types = (pa.string(), pa.large_string())
    string_column_names = {
        field.name for shard in shards for field in shard.rows.schema if field.type in string_types
    }
    unified = []
    for shard in shards:
        table = shard.rows
        to_reread = [
            (index, field.name)
            for index, field in enumerate(table.schema)
            if field.name in string_column_names and field.type not in (*string_types, pa.null())
        ]
        if to_reread and delimited.file_extension(shard.file.path) in table_files.DELIMITED:
            # `cells` is the same table, with every cell as a string.
            cells, _, _ = delimited.read_cells(shard.file.path, label)
            not_excluded = set(map(name_key, table.column_names))
            cells = cells.select(
                [name for name in cells.column_names if name_key(name) in not_excluded]
            )
            for index, name in to_reread:
                table = table.set_column(index, name, cells[index])
        unified.append(replace(shard, rows=table))
    return unified


def _align_classes(shards: Sequence[_Shard]) -> tuple[list[_Shard], int, list[str]]:
    """Give each class the same integer label in all files.

    Return the files, the highest revision of any file, and notes for the user.
    """
    # A Hugging Face file stores the names of its integer labels, whose order may differ by file.
    tables, _, notes = columns.align_class_columns(
        [shard.rows for shard in shards],
        [columns.stored_class_names(shard.rows) for shard in shards],
    )
    # The parser has stored each file's own revision, usually 0, in the metadata of its table.
    revision = max(parsing.FileFormat.of(table).revision for table in tables)
    aligned = []
    for shard, table in zip(shards, tables, strict=True):
        was_renumbered = table is not shard.rows
        if was_renumbered:
            revision = max(revision, _RENUMBERED_CLASSES_REVISION)
        aligned.append(replace(shard, rows=table))
    return aligned, revision, notes


def _drop_extra_columns(shards: Sequence[_Shard]) -> tuple[list[_Shard], list[str]]:
    """Return the files without the columns that only a few of them have, and a warning each."""
    training = [shard for shard in shards if shard.split in TRAINS]
    tables = {shard.file.name: columns.without_index(shard.rows) for shard in training}
    warning_by_column = extra_columns(tables)
    reduced = []
    for shard in shards:
        reduced.append(replace(shard, rows=without_columns(shard.rows, warning_by_column)))
    return reduced, list(warning_by_column.values())


def _add_stated_clients(shards: Sequence[_Shard]) -> tuple[list[_Shard], str]:
    """Return the files with their clients as a further column, and a message for the user.

    A file whose path names no client, such as a shared test set, gets no such column.
    """
    import pyarrow as pa

    shards_with_client = [shard for shard in shards if shard.client]
    names = [shard.client for shard in shards_with_client]
    # `client_ids` converts the names to integers if all of them are, so that 2 sorts before 10.
    id_by_name = dict(zip(names, client_ids(names).tolist(), strict=True))
    with_clients = []
    for shard in shards:
        table = shard.rows
        if shard.client:
            table = table.append_column(
                _STATED_CLIENT_COLUMN, pa.repeat(id_by_name[shard.client], len(table))
            )
        with_clients.append(replace(shard, rows=table))
    clients = sorted({shard.client for shard in shards_with_client if shard.split in TRAINS})
    # An `Info` is a string that is printed as information, not as a warning.
    note = Info(f"the file names define {len(clients):,} clients: {join_first(clients, 4)}")
    return with_clients, note


def _add_guessed_clients(
    shards: Sequence[_Shard], label: str, client: str
) -> tuple[list[_Shard] | None, str]:
    """Add a client ID column, derived from the file path, to each table in a dataset folder.

    Return the files with that column, and a message about where the IDs came from, or "". The first
    result is None if the tables already have client IDs or the paths name fewer than two clients.
    """
    import pyarrow as pa

    client_names = sorted({shard.client for shard in shards if shard.split in TRAINS})
    if len(client_names) < 2 or client == NO_CLIENTS:
        return None, ""
    if column := _client_column(shards[0].rows, label, client):
        return None, Info(f"the clients come from column {column}, not from the file names")
    # The new column must not take the name of the label column.
    new_column = "client_id" if name_key(label) == "client" else "client"
    with_clients = []
    for shard in shards:
        # The first file has no client column, so no other file may have one. With `client=""`, the
        # search covers all usual names of such a column.
        if column := _client_column(shard.rows, label, client=""):
            raise BadDataError(
                f"{shard.file.name} has the client column {column} but {shards[0].file.name} does "
                "not; use the same columns in every file"
            )
        client_id = shard.client or "."  # "." stands for a path that names no client.
        table = shard.rows.append_column(new_column, pa.repeat(client_id, len(shard.rows)))
        with_clients.append(replace(shard, rows=table))
    test_file_names = [shard.file.name for shard in shards if shard.split in TESTS]
    suffix = f"; the test set is {join_first(test_file_names)}" if test_file_names else ""
    examples = join_first(client_names, 4)
    note = f"the file names define {len(client_names):,} clients: {examples}{suffix}"
    return with_clients, Info(note)


def _client_column(table: pa.Table, label: str, client: str) -> str | None:
    """Return the name of a table's client ID column, or None if it has none."""
    _, column, _ = columns.find_optional_label(table, label, client)
    return column


def _without_guessed_clients(roles: Assignment) -> Assignment:
    """Correct the pattern that is shown to the user, if the paths did not supply the clients.

    For example, the guessed pattern {client}.csv becomes *.csv.
    """
    if roles.stated:  # The pattern is the user's own `layout`, which is shown as it is.
        return roles
    return without_clients(roles)


def _join_shards(
    shards: Sequence[_Shard], train_name: str, test_name: str, label: str, client: str
) -> tuple[RawSplit, RawSplit | None]:
    """Concatenate the files of each split. `test_name` is "" if there are no test files."""
    training = _concatenate([shard for shard in shards if shard.split == train_name])
    if not test_name:  # A column of the training files may still mark test rows.
        return columns.to_splits(training, label, client)
    testing = _concatenate([shard for shard in shards if shard.split == test_name])
    return columns.to_split(training, label, client), columns.to_split(testing, label, client)


def _concatenate(shards: Sequence[_Shard]) -> pa.Table:
    """Concatenate the tables of one split, using the first table's column order."""
    import pyarrow as pa

    first = shards[0]
    expected = set(columns.without_index(first.rows).column_names)
    for shard in shards[1:]:
        found = set(columns.without_index(shard.rows).column_names)
        # An unnamed column is a row index, which only some files may have and is never a feature.
        if different := (found ^ expected) - {""}:
            raise BadDataError(
                f"only one of {first.file.name} and {shard.file.name} has column "
                f"{join_first(sorted(different))}; use the same columns in every file"
            )
    try:
        return concatenate([shard.rows for shard in shards])
    except pa.ArrowException as error:
        raise BadDataError(
            f"column types differ between the files of the dataset folder ({str(error)[:120]}); "
            "give each column the same type in every file"
        ) from None


def _needs_held_out_texts(train: RawSplit, test: RawSplit | None) -> bool:
    """Return whether the data is unlabelled texts, from which a test set must still be held out."""
    # A split without labels stores an error message in `lacks`, in case labels are needed later.
    is_unlabelled = bool(train.lacks)
    return is_unlabelled and not test
