"""Convert a dataset's parsed splits to arrays of samples, class indices and client indices.

A reader returns each split as a `RawSplit`. The entry point, `convert_splits`, encodes the labels,
chooses the test set, converts the inputs and summarizes the result. All the arrays that it builds
cover the training, test and validation splits in that order, as far as they exist.

A split's samples, its `items`, are an array or one of four containers: undecoded image files
(`EncodedImages`), a table's input columns (`Frame`), one array per model input (`InputArrays`), or
`Texts`. `convert_samples` has a case for each. The `LazySamples` of a dataset with random
transforms have their own module, `lazy_conversion`.

Along the way, the conversion collects notes, which are messages for the user. An empty note is
ignored.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.data.checks.overlap import DATES, FOLDS, GROUP_HASHES, GROUPS, INPUTS, RELATED
from fedscale.data.custom import labels, lazy_conversion, offsets
from fedscale.data.custom.identities import (
    find_groups,
    group_hashes,
    input_hashes,
    repeating_ids,
    similar_groups,
    value_columns,
    without_inputs,
)
from fedscale.data.custom.images import float_images
from fedscale.data.custom.images.decoding import Decoder
from fedscale.data.custom.images.float_images import UNROUNDED
from fedscale.data.custom.joining import join_images
from fedscale.data.custom.lazy_samples import LazySamples, range_samples
from fedscale.data.custom.masks.mask_encoding import UNSTATED, MaskEncoding
from fedscale.data.custom.masks.masks import are_masks, encode_masks, match_images
from fedscale.data.custom.metadata import DEFAULT_OPTIONS, ReadOptions, UserData
from fedscale.data.custom.packing import InputArrays, common_layout
from fedscale.data.custom.related_samples import Finding, find_relations
from fedscale.data.custom.site_checks import refuse_splits_as_clients
from fedscale.data.custom.summary import build_dataset
from fedscale.data.custom.table import (
    COLUMNS_REVISION,
    FILE,
    FOLDER,
    NO_GROUPS,
    SPLIT_NAMES,
    SPLIT_REVISION,
    BadDataError,
    EncodedImages,
    RawSplit,
    join_first,
    name_key,
)
from fedscale.data.custom.tables.chosen_columns import require_columns
from fedscale.data.custom.tables.examination import Examination, examine
from fedscale.data.custom.tables.frame import Frame, format_ignored, is_prose
from fedscale.data.custom.tables.parsing import FileFormat
from fedscale.data.custom.test_set import choose_test_set, clients_of, training_clients
from fedscale.data.custom.text import conversations, next_character
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.values import (
    Concatenation,
    Samples,
    check_finite,
    feature_samples,
    pad_to_longest,
    read_array,
    read_arrays,
)
from fedscale.data.partition.relations import Relations

StoreSamples = Callable[[Any], Any]
"""Stores an array, `Texts` or the output of a `Decoder`, and returns the stored samples."""

MAX_LISTED_COLUMNS = 40
"""Maximum number of column names listed in a dataset's summary."""
MAX_COPIED_BYTES = 1 << 28
"""Size above which a float32 feature matrix is referenced instead of copied."""


def convert_splits(
    train: RawSplit,
    test: RawSplit | None,
    keep: StoreSamples,
    text: str = "",
    amounts: bool = False,
    side: int = 0,
    encoding: MaskEncoding = UNSTATED,
    *,
    _validation: RawSplit | None = None,
    _options: ReadOptions = DEFAULT_OPTIONS,
) -> tuple[UserData, bool]:
    """Validate parsed training and test data and convert it to one model-ready dataset.

    Also return whether a step has set the flag `corrected`, which enters the dataset's hash.

    Args:
        train, test: the raw splits.
        keep: stores the samples, in memory or in the cache.
        text: name of the text column; empty to detect it.
        amounts: whether integer labels are regression targets.
        side: side length to which image files are resized; 0 keeps their size.
        encoding: the stated meaning of the values in segmentation masks.
        _validation: the validation split of a dataset that also has a test split.
        _options: supplies the groups, `keep_columns` and `folds`.
    """
    train, (test, _validation) = lazy_conversion.settle_splits(train, [test, _validation])
    given_splits = existing_splits(train, test, _validation)
    splits, groups = choose_inputs(given_splits, _options)
    test = splits[1] if test else None

    # Encode the labels. Each sample gets a class index. Regression targets, multi-label indicators
    # and masks are also kept, as `targets`.
    encoded_labels = (
        _encode_masks(splits, side, encoding)
        if are_masks(train.labels)
        else _encode_labels(splits, amounts, _options.exact_labels)
    )

    # Find the columns that are no features. A table's features are encoded only after the test set
    # is known, but other samples are converted now, to find their copies.
    original_clients = labels.encode_clients(train.clients, None if test is None else test.clients)
    size = len(train.labels)
    owners = None if original_clients is None else original_clients[:size]
    is_drawn = test is None and train._fold_numbers is None
    finds_relations = _options.group_by != NO_GROUPS and not train.built_in
    draws_groups = is_drawn and finds_relations and not _options.order_by
    table = examine(splits[0], encoded_labels, owners, text, draws_groups)
    train = table.train
    splits = [train, *splits[1:]]

    def convert(training: np.ndarray) -> tuple[Samples, labels.EncodedLabels]:
        samples = _convert_inputs(splits, encoded_labels, training, text, _options)
        matched = _match_masks(encoded_labels, samples, side)
        return _decode_and_store(samples, store=keep, side=side), matched

    copies = table.copies
    if not table.has_features:
        samples, encoded_labels = convert(np.arange(len(encoded_labels.numbers)) < size)
        copies = input_hashes(samples, train.built_in, len(splits[-1].labels))
    found = Finding(Relations(groups))
    if finds_relations:
        inputs = table.sample.columns or samples.items
        found = find_relations(table, inputs, copies, groups, owners, _options.order_by)

    # Choose the test set. It may take all samples of a client, so the clients that train are
    # renumbered. Both arrays have each sample's client index, or are None without client IDs.
    is_test, revision = choose_test_set(
        train, test, encoded_labels, original_clients, found.relations, _options.folds
    )
    clients = None if original_clients is None else training_clients(original_clients, is_test)
    if _validation and clients is not None:
        clients[-len(_validation.labels) :] = clients_of(train, _validation)
    if table.has_features:
        samples, encoded_labels = convert(~is_test)
        if test or train.built_in:
            copies = input_hashes(samples, train.built_in, len(splits[-1].labels))

    # The identities serve to draw further splits, and to check those that the data has stated.
    is_settled = is_drawn and finds_relations and groups is None
    identities = dict(found.divided) if is_settled else repeating_ids(splits, samples)
    if copies is not None:
        identities = {INPUTS: copies.view(np.int64), **identities}
    identities |= _relation_identities(found, len(is_test))
    identities |= _stated_identities(given_splits, groups, _options)
    left_out = train.items.left_out_note() if isinstance(train.items, Frame) else ""
    samples = replace(samples, notes=(*samples.notes, left_out, found.note))
    data = build_dataset(
        train,
        test,
        samples,
        encoded_labels,
        is_test,
        owners=original_clients,
        clients=clients,
        validation=_validation,
        identities=identities,
    )
    if not _options.client:
        refuse_splits_as_clients(train, data.client_names)
    data = _for_later_splits(data, splits, samples, _options.folds)
    if left_out or (found.is_inferred and is_drawn) or (_validation and data._is_split_by_runs):
        revision = _split_revision(train)
    data = _with_questions(data, table, encoded_labels, found)
    data = replace(data, revision=max(data.revision, revision, _pixels_revision(samples)))
    return data, samples.corrected or encoded_labels.corrected or train.corrected


def _split_revision(train: RawSplit) -> int:
    has_columns = value_columns(train).keys() - {FOLDER, FILE}
    return COLUMNS_REVISION if has_columns else SPLIT_REVISION


def _with_questions(
    data: UserData, table: Examination, encoded: labels.EncodedLabels, found: Finding
) -> UserData:
    """Store the errors that ask for a setting, because only a run knows whether they concern it."""
    metadata = replace(
        data.metadata,
        _column_question=table.question,
        _label_question=encoded.question,
        _split_question=found.question,
    )
    return replace(data, metadata=metadata)


def _pixels_revision(samples: Samples) -> int:
    """Return the mark of float images of unknown range that have a few extreme pixels, or 0."""
    items = samples.items
    if isinstance(items, Texts) or UNROUNDED in samples.preprocessing:
        return 0
    if float_images.channel_axis(items.dtype, items.shape[1:]) is None:
        return 0
    images = float_images.channels_last(range_samples(items))
    return float_images.EXTREME_PIXELS_REVISION if float_images.has_extreme_pixels(images) else 0


def _convert_inputs(
    splits: Sequence[RawSplit],
    encoded: labels.EncodedLabels,
    training: np.ndarray,
    text: str,
    options: ReadOptions,
) -> Samples:
    """Convert and check the inputs. A table's encoders are fitted to the `training` rows."""
    train, test, validation = (*splits, None, None)[:3]
    assert train is not None
    if any(isinstance(split.items, LazySamples) for split in splits) and not text:
        samples = lazy_conversion.convert_lazy(splits)
    elif _are_windows(splits, encoded):
        samples = _join_windows(splits)
    else:
        samples = convert_samples(train, test, training, text, validation)
    if isinstance(samples.items, LazySamples) and encoded.labels_are == "masks":
        assert encoded.targets is not None
        lazy_conversion.track_masks(samples.items, splits, encoded.targets)
    if options.keep_columns and not samples.names:
        raise BadDataError(
            f"data.keep_columns={options.keep_columns}: the inputs are texts, which cannot be "
            "combined with features; remove the setting"
        )
    if not isinstance(samples.items, Texts):  # Only texts can be trained on without labels.
        _require_labels(splits)
    is_at_random = test is None and train._fold_numbers is None
    if (
        is_at_random
        and not (options.group_by or options.order_by)
        and "text" in samples.preprocessing
    ):
        next_character.refuse_random_split(samples.items, train.labels)
    return samples


def _match_masks(
    encoded: labels.EncodedLabels, samples: Samples, side: int
) -> labels.EncodedLabels:
    """Check that the masks have the size of the images, and resize them to `side`."""
    if encoded.labels_are != "masks" or not isinstance(samples.items, np.ndarray | LazySamples):
        return encoded
    assert encoded.targets is not None
    return replace(encoded, targets=match_images(encoded.targets, samples.items[:1], side))


def _relation_identities(found: Finding, total: int) -> dict[str, np.ndarray]:
    """Return the groups that were found, with a group of its own for each held-out sample."""
    groups = found.relations.groups
    if groups is None or not found.is_inferred:
        return {}
    held_out = groups.max() + 1 + np.arange(total - len(groups))
    return {DATES if found.relations.is_series else RELATED: np.concatenate([groups, held_out])}


def _stated_identities(
    splits: Sequence[RawSplit], groups: np.ndarray | None, options: ReadOptions
) -> dict[str, np.ndarray]:
    """Return the folds and the groups that the settings state."""
    identities = {}
    if (folds := splits[0]._fold_numbers) is not None:
        identities[FOLDS] = folds
    if groups is not None:
        identities[GROUPS] = groups
    if groups is not None and options._grouping:
        identities[GROUP_HASHES] = group_hashes(splits, options._grouping, groups)
    return identities


def _for_later_splits(
    data: UserData, splits: Sequence[RawSplit], samples: Samples, folds: int
) -> UserData:
    """Leave imputation and scaling to the runs that hold out more rows, such as a fold."""
    metadata = data.metadata
    if folds:  # Even the choice whether to standardize would depend on the test rows.
        has_features = metadata.dtype == "float32" and UNROUNDED not in samples.preprocessing
        in_scale = metadata.in_scale and not has_features
        metadata = replace(metadata, test=metadata.train // folds, in_scale=in_scale)
    is_missing = None
    if names := [column["name"] for column in samples.preprocessing.get("columns", ())]:
        frame = join_tables(splits)
        metadata = replace(metadata, _is_imputed=frame.has_missing_numbers(names))
        is_missing = frame._missing_cells(names) if folds or metadata._is_imputed else None
    return replace(data, metadata=metadata, _is_missing=is_missing)


def existing_splits(*splits: RawSplit | None) -> list[RawSplit]:
    """Return the splits that are not None."""
    return [split for split in splits if split is not None]


def choose_inputs(
    splits: list[RawSplit], options: ReadOptions
) -> tuple[list[RawSplit], np.ndarray | None]:
    """Apply `data.keep_columns` and `data.group_by`; return the splits and the samples' groups."""
    train, *others = splits
    inputs = train.items.columns.column_names if isinstance(train.items, Frame) else []
    if train.client and name_key(train.client) in name_key(options.keep_columns).split("+"):
        raise BadDataError(
            f"data.keep_columns={options.keep_columns}: column {train.client} names the clients; "
            "set data.client to another column or to none"
        )
    kept = require_columns("data.keep_columns", options.keep_columns, inputs)
    if kept:
        splits = [replace(train, items=replace(train.items, _kept=tuple(kept))), *others]
    if not options._grouping:
        # The copies of a sample that a sampler has repeated must share their fold.
        return splits, train.indices if options.folds else None
    names, groups = find_groups(splits, options._grouping)
    splits = [splits[0].with_notes(*similar_groups(splits, names)), *others]
    dropped = [name for name in names if name not in kept]
    return [without_inputs(split, dropped) for split in splits], groups


def _require_labels(splits: Sequence[RawSplit]) -> None:
    """Raise the error that the reader has stored for a split without labels, if there is one."""
    for split in splits:
        if split.lacks:
            raise BadDataError(split.lacks)


def _encode_masks(
    splits: Sequence[RawSplit], side: int, encoding: MaskEncoding
) -> labels.EncodedLabels:
    """Encode masks. Float labels that fail as masks may be meant as regression targets."""
    try:
        return encode_masks(splits, side, encoding)
    except BadDataError as error:
        masks = splits[0].labels
        if isinstance(masks, np.ndarray) and masks.dtype.kind == "f":
            error.args = (f"{error} (reshape regression targets to (samples, targets))",)
        raise


def _encode_labels(
    splits: Sequence[RawSplit], regression: bool, exact: bool
) -> labels.EncodedLabels:
    """Encode the labels so that a class name has the same index in all splits."""
    train, *others = splits
    if any(split.lacks for split in splits):
        return labels.encode_unlabelled(np.empty(sum(len(split.labels) for split in splits)), None)
    has_label_columns = train.label and train.classes and labels.is_matrix(train.labels)
    if has_label_columns and not labels.is_binary_matrix(train.labels):
        regression = True
    names = train.classes
    notes = []
    held_out: list[np.ndarray | None] = [None, None]
    for position, split in enumerate(others):
        held_out[position] = split.labels
        if names:  # The split may number its classes differently, so they are matched by name.
            names, new_indices, note = labels.match_classes(names, split.classes)
            held_out[position] = labels.renumber(split.labels, new_indices, len(names))
            notes.append(note)
    test, validation = held_out
    encoded = labels.encode_labels(
        train.labels, test, names, regression, validation, exact=exact, column=train.label
    )
    return replace(encoded, notes=(*notes, *encoded.notes))


def _are_windows(splits: Sequence[RawSplit], encoded: labels.EncodedLabels) -> bool:
    """Return whether float samples (N, steps, features) have several regression targets.

    Values that are scaled to [0, 1] would otherwise be rounded to 8-bit images.
    """
    if encoded.labels_are != "numbers" or not labels.is_matrix(splits[0].labels):
        return False
    arrays = [split.items for split in splits]
    if not all(isinstance(array, np.ndarray) and array.dtype.kind == "f" for array in arrays):
        return False
    return arrays[0].ndim == 3 and len({array.shape[1:] for array in arrays}) == 1


def _join_windows(splits: Sequence[RawSplit]) -> Samples:
    windows = np.concatenate([split.items for split in splits])
    check_finite(windows)
    return feature_samples(windows)


def convert_samples(
    train: RawSplit,
    test: RawSplit | None,
    training: np.ndarray,
    text: str = "",
    _validation: RawSplit | None = None,
) -> Samples:
    """Convert the raw samples of the splits to model inputs, concatenated in their order.

    Args:
        train, test, _validation: the raw splits.
        training: (N,) mask of the training samples.
        text: name of the text column; empty to detect it.

    Raises:
        BadDataError: the splits differ in sample type or shape, or a value is missing.
    """
    splits = existing_splits(train, test, _validation)
    items = [split.items for split in splits]
    for name, split in zip(SPLIT_NAMES, splits, strict=False):
        types = {type(train.items), type(split.items)}
        if len(types) > 1 and types & {EncodedImages, Frame, InputArrays, Texts}:
            raise BadDataError(
                f"the training and {name} samples have different types, such as images and table "
                "rows; store both sets in the same format"
            )
    if text and not isinstance(train.items, Frame):
        raise BadDataError(f"data.text={text}: this dataset has no text column; remove the setting")
    if isinstance(train.items, Texts):
        return _texts([sample for texts in items for sample in texts])
    if isinstance(train.items, InputArrays):
        # The layout packs all inputs of a sample into one row.
        layout = common_layout(items)
        packed_rows = np.concatenate([layout.pack(inputs.arrays) for inputs in items])
        # `about` has lines for the dataset's summary, and `preprocessing` has the settings that are
        # needed to convert new inputs in the same way.
        return Samples(
            packed_rows, about=(f"inputs {layout}",), preprocessing={"layout": layout.entries}
        )
    if isinstance(train.items, EncodedImages):
        return Samples(join_images(items))
    if isinstance(train.items, Frame):
        return _convert_table(train, join_tables(splits), training, text)
    if (offset := offsets.of_arrays(items, training)) is not None:
        shifted = feature_samples(np.concatenate(items) - offset)
        check_finite(shifted.items)
        settings = {"offsets": offset.tolist()}
        return Samples(
            shifted.items, (offsets.NOTE,), preprocessing=settings, revision=offsets.REVISION
        )
    # `read_array` infers from an array's dtype, shape and range whether it holds images, token IDs
    # or features, and converts it. `tokens` says that it is known to hold token IDs.
    return _join_arrays(splits) if test else read_array(train.items, train.tokens)


def join_tables(splits: Sequence[RawSplit]) -> Frame:
    """Return the rows of all splits, with the input columns of the training split."""
    frame: Frame = splits[0].items
    for name, split in zip(SPLIT_NAMES[1:], splits[1:], strict=False):
        frame = frame.joined(split.items, name)
    return frame


def _convert_table(train: RawSplit, frame: Frame, training: np.ndarray, text: str) -> Samples:
    """Convert table rows to conversations, texts or features, as `convert_samples` describes."""
    # These preprocessing settings let a new file be read with the same columns and CSV format.
    table_settings = {
        "inputs": frame.columns.column_names,
        "file": vars(FileFormat.of(frame.columns)),
    }
    has_labels = not train.lacks
    # Prompts with responses and sentence pairs also count as conversations.
    if conversation_columns := conversations.choose_columns(frame, text, labelled=has_labels):
        return _conversations(frame, conversation_columns, table_settings)
    if text_column := frame.text(text):  # It is "" for tabular data.
        strings = frame.columns[text_column].to_pylist()
        texts = _texts(strings, text_column, frame.columns.column_names)
        return replace(texts, preprocessing={**table_settings, "text": text_column})

    prose_columns = [
        name for name in frame.columns.column_names if is_prose(name, frame.columns[name])
    ]
    if prose_columns and not has_labels:
        raise BadDataError(
            f"the table has no label column, and it is unclear how to use its texts "
            f"({join_first(prose_columns)}); set data.text=NAME for plain text, "
            "data.text=PROMPT+RESPONSE for instruction data, or data.label=NAME for labels"
        )
    return _table_features(frame, training, table_settings)


def _table_features(frame: Frame, training: np.ndarray, table_settings: dict[str, Any]) -> Samples:
    """Encode a table's columns as a float32 matrix, with encoders fitted to the `training` rows."""
    features = frame.features(training)
    subject = f"{len(features.used)} columns are" if len(features.used) > 1 else "one column is"
    numbers = read_array(features.items)
    about = f"{subject} used: {join_first(features.used, MAX_LISTED_COLUMNS)}"
    ignored_columns = features.left
    ignored = f"ignored: {format_ignored(ignored_columns)}" if ignored_columns else ""
    encoders = [vars(encoder) for encoder in features.encoders]
    return Samples(
        numbers.items,
        notes=features.notes + numbers.notes,
        about=(about, ignored),
        names=features.names,
        corrected=bool(ignored_columns),
        preprocessing={**table_settings, "columns": encoders},
        revision=features._revision,
    )


def _conversations(
    frame: Frame, conversation_columns: list[str], table_settings: dict[str, Any]
) -> Samples:
    """Convert each table row to one JSON conversation, using only `conversation_columns`.

    The result includes warnings about ignored columns and missing responses.
    """
    texts = conversations.encode_examples(frame.columns.select(conversation_columns))
    notes = conversations.describe_columns(frame.columns, conversation_columns)
    about = (f"texts: {' + '.join(conversation_columns)}",)
    settings = {**table_settings, "parts": conversation_columns}
    # All conversations have the revision 2, which enters the dataset's hash.
    return Samples(Texts.of(texts), tuple(notes), about, preprocessing=settings, revision=2)


def _texts(
    texts: list[str | None], text_column: str = "", input_columns: Sequence[str] = ()
) -> Samples:
    """Store the strings of a text dataset, with warnings about empty texts and unused columns.

    The two arguments with column names are given only if the texts come from a table.
    """
    notes = []
    if unused := [name for name in input_columns if name != text_column]:
        notes.append(
            f"only column {text_column} is used as input; ignored: {join_first(unused, 8)}"
        )
    if name_key(text_column) in ("instruction", "prompt"):
        notes.append(
            f"column {text_column} is read as plain text, without responses; for instruction "
            f"tuning, set data.text={text_column}+RESPONSE_COLUMN"
        )
    if empty_rows := [row + 1 for row, text in enumerate(texts) if not (text or "").strip()]:
        notes.append(
            f"{len(empty_rows):,} of {len(texts):,} texts are empty (first: row {empty_rows[0]:,})"
        )
    about = (f"texts: {text_column}",) if text_column else ()
    return Samples(Texts.of(texts), tuple(notes), about)


def _join_arrays(splits: Sequence[RawSplit]) -> Samples:
    """Concatenate the splits' arrays, converted to images, token IDs or features.

    If all have the same dtype and a similar value range, they are converted together, so that
    their pixels are rescaled identically.
    """
    tokens = splits[0].tokens
    arrays = [np.asarray(split.items) for split in splits]
    if tokens and all(array.ndim == 2 for array in arrays):
        arrays = pad_to_longest(arrays)
    first = arrays[0]
    same_format = all(_have_same_format(first, array) for array in arrays)

    # Large feature matrices are not copied, because a `Concatenation` only refers to both.
    are_features = same_format and first.dtype == np.float32 and first.ndim == 2
    if are_features and first.nbytes > MAX_COPIED_BYTES and len(arrays) == 2:
        train, test = map(read_array, arrays)
        return replace(train, items=Concatenation(train.items, test.items))

    if same_format and _have_similar_range(arrays):
        return read_array(np.concatenate(arrays), tokens)

    # Otherwise, each split is converted alone, and the results must have the same format.
    converted = read_arrays(arrays, tokens)
    train = converted[0]
    for name, samples in zip(SPLIT_NAMES, converted, strict=False):
        if not _have_same_format(train.items, samples.items):
            raise BadDataError(
                f"training samples are {train.items.dtype} {train.items.shape[1:]} but {name} "
                f"samples are {samples.items.dtype} {samples.items.shape[1:]}; give both sets the "
                "same dtype and sample shape"
            )
    joined = np.concatenate([samples.items for samples in converted])
    return replace(train, items=joined, corrected=any(samples.corrected for samples in converted))


def _have_same_format(first: np.ndarray, second: np.ndarray) -> bool:
    return first.dtype == second.dtype and first.shape[1:] == second.shape[1:]


def _have_similar_range(splits: Sequence[np.ndarray]) -> bool:
    """Return whether numeric arrays' largest absolute values differ by a factor of at most 4.

    A larger factor suggests different ranges, such as 0 to 1 and 0 to 255.
    """
    if not all(split.size and split.dtype.kind in "uif" for split in splits):
        return False
    magnitudes = [max(float(split.max()), -float(split.min())) for split in splits]
    return max(magnitudes) <= 4 * min(magnitudes)


def _decode_and_store(samples: Samples, store: StoreSamples, side: int) -> Samples:
    """Save samples in memory or in the disk cache by calling `store`; return the saved samples.

    Image files are decoded first, and resized to `side` pixels unless that is 0.
    """
    if not isinstance(samples.items, EncodedImages):
        return replace(samples, items=store(samples.items))
    side = side or samples.items.side  # The reader may have set a default size.
    decoder = Decoder(samples.items, side)
    items = store(decoder)
    # New images must get the same bit shift, which reduces 16-bit pixels to 8 bits.
    settings = {"shift": decoder.shift, "shrink": bool(side)}
    return Samples(items, tuple(decoder.notes), preprocessing=settings, revision=decoder.revision)
