"""Tokenizes text datasets for classification or next-token prediction.

`tokenize_dataset` tokenizes all texts of a dataset, and caches the result on disk. From those
tokens, `classification_dataset` or `next_token_dataset` builds a dataset whose samples are rows of
token IDs. `pair_dataset` does both steps for sentence pairs. Instruction data is tokenized by the
module `chat` instead.

The training set and the test set of a dataset are each a `Split`. Despite its name, a split's field
`images` holds samples of any type, here as a tuple with one item: the texts or the token array.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple
from zipfile import BadZipFile

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.text.conversations import as_pair, example_columns
from fedscale.data.custom.text.text_limits import MAX_EXAMPLE_BYTES, check_example_sizes
from fedscale.data.custom.text.texts import Texts
from fedscale.data.partition.partitioning import Partition
from fedscale.store.io.atomic import atomic_path
from fedscale.tasks.causal_lm import TOKEN_FLAG

PADDING_ID = -1
"""The token ID used for padding."""
BATCH_SIZE = 10_000
"""Number of texts per call to the tokenizer."""
MAX_UNKNOWN_FRACTION = 0.2
"""Fraction of unknown tokens above which the tokenizer is rejected as unsuitable for the data."""


@dataclass(frozen=True)
class TokenizedTexts:
    """The concatenated token IDs of N texts (`ids`) and the end offset of each text (`ends`)."""

    ids: np.ndarray
    ends: np.ndarray

    def __getitem__(self, row: int) -> np.ndarray:
        """Return the token IDs of the text at index `row`."""
        start = self.ends[row - 1] if row else 0
        return self.ids[start : self.ends[row]]


def concatenate_texts(ids_per_text: Sequence[np.ndarray]) -> TokenizedTexts:
    """Join the token IDs of single texts into one array."""
    ends = np.cumsum([len(ids) for ids in ids_per_text], dtype=np.int64)
    return TokenizedTexts(np.concatenate(ids_per_text), ends)


class Question(NamedTuple):
    """A test prompt for generation: its token IDs, its text and the reference answer."""

    ids: list[int]
    prompt: str
    reference: str
    client: int = -1
    """The natural client whose test sample this is, or −1."""


@dataclass(frozen=True, eq=False, kw_only=True)
class SequenceSplit(Split):
    """A tokenized training or test split that records the source example of each sequence.

    Partitioning can then assign all sequences of one example to the same client.

    Attributes:
        examples: the labels and clients of the examples, which is what a run partitions.
        sequences: `sequences[i]` has the indices of the sequences of example i, which may be none.
        questions: the prompts from which answers are generated.
    """

    examples: Split
    sequences: Partition
    questions: list[Question] = field(default_factory=list)

    @staticmethod
    def of(
        examples: Split, sequences: Sequence[np.ndarray], sources: Sequence[int], length: int
    ) -> SequenceSplit:
        """Build a split of padded token sequences that records which example each came from.

        `sources` gives each sequence's index in `examples`, in ascending order.
        """
        index = np.array(sources, np.int64)
        # `at` selects samples, here with each example repeated once per sequence.
        split = _split_from_sequences(examples.at(index), sequences, length)
        # The sources [0, 0, 2] give the sizes [2, 0, 1], and so the groups [0, 1], [] and [2].
        sizes = np.bincount(index, minlength=len(examples))
        groups = Partition.from_sizes(np.arange(len(index)), sizes)
        without_texts = replace(examples, images=())
        return SequenceSplit(**vars(split), examples=without_texts, sequences=groups)

    def partition(self, scheme: Callable[[Split], Partition]) -> Partition:
        """Partition the examples, and give each client the token sequences of its examples."""
        # A `Partition` stores its groups like a CSR matrix: group g has the items
        # `indices[offsets[g] : offsets[g + 1]]`. Indexing it with an array selects those groups.
        examples_by_client = self.examples.partition(scheme)
        # This has one group of sequences per example, with the examples ordered client by client.
        sequences_by_example = self.sequences[examples_by_client.indices]
        # Keeping only the offsets at which a new client starts merges each client's groups.
        client_offsets = sequences_by_example.offsets[examples_by_client.offsets]
        return Partition(sequences_by_example.indices, client_offsets)


def tokenize_dataset(data: Dataset, tokenizer: Any, marked: bool, cache: Path) -> TokenizedTexts:
    """Tokenize all texts of a dataset, or load the result from the cache.

    Args:
        data: the text dataset.
        tokenizer: the model's tokenizer.
        marked: whether to add special tokens, such as [CLS] and [SEP].
        cache: the cache folder.

    Raises:
        ValueError: too many tokens are unknown to the tokenizer.
    """
    texts: Any = data.train.images[0]  # These are the texts of both splits.
    # The cache key needs a serialized tokenizer, which only the backend of a fast one provides.
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None:
        tokenized = tokenize_texts(texts, tokenizer, marked)
    else:
        tokenized = _tokenize_with_cache(texts, tokenizer, marked, cache, backend)
    check_known_tokens(tokenized.ids, tokenizer)
    return tokenized


def _tokenize_with_cache(
    texts: Texts, tokenizer: Any, add_special_tokens: bool, cache: Path, backend: Any
) -> TokenizedTexts:
    """Return the cached tokens of the texts, or tokenize the texts and cache the result."""
    key = hashlib.sha256(backend.to_str().encode() + bytes([add_special_tokens]))
    key.update(np.ascontiguousarray(texts.content).data)
    key.update(texts.ends.tobytes())
    path = cache / f"{key.hexdigest()[:32]}.npz"
    cached = _read_cache(path)
    if cached is not None:
        return cached
    tokenized = tokenize_texts(texts, tokenizer, add_special_tokens)
    _write_cache(path, tokenized)
    return tokenized


def _read_cache(path: Path) -> TokenizedTexts | None:
    try:
        with np.load(path, allow_pickle=False) as archive:
            return TokenizedTexts(archive["ids"], archive["ends"])
    except OSError, ValueError, KeyError, EOFError, BadZipFile:  # A damaged entry is rebuilt.
        return None


def _write_cache(path: Path, tokenized: TokenizedTexts) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_path(path) as temporary, temporary.open("wb") as file:
            np.savez(file, ids=tokenized.ids, ends=tokenized.ends)
    except OSError:  # without a cache entry, the next run tokenizes again
        pass


def tokenize_texts(texts: Texts, tokenizer: Any, marked: bool) -> TokenizedTexts:
    """Tokenize texts in batches, adding special tokens if `marked` is true."""
    check_sizes(texts)
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "true")  # avoids a warning about forking
    # One counter increases every `BATCH_SIZE` texts, and the other every `MAX_EXAMPLE_BYTES` bytes.
    # A new batch starts wherever either increases, which is where their sum changes.
    by_count = np.arange(len(texts)) // BATCH_SIZE
    by_bytes = texts.ends // MAX_EXAMPLE_BYTES
    batch_starts = np.flatnonzero(np.diff(by_count + by_bytes)) + 1
    ids_per_text = []
    for indices in np.split(np.arange(len(texts)), batch_starts):
        batch = [texts[index] for index in indices.tolist()]
        for ids in tokenizer(batch, add_special_tokens=marked)["input_ids"]:
            ids_per_text.append(np.array(ids, np.int32))
    return concatenate_texts(ids_per_text)


def check_sizes(texts: Any) -> None:
    """Raise a ValueError if one of the `Texts` is too long to be tokenized."""
    # `Texts` stores the concatenated bytes (`content`) and the end offset of each text (`ends`).
    check_example_sizes(np.diff(texts.ends, prepend=0))


def check_known_tokens(tokens: np.ndarray, tokenizer: Any) -> None:
    """Raise a ValueError if too many of the tokens are unknown to the tokenizer."""
    unknown_id = tokenizer.unk_token_id
    ids = tokens[tokens >= 0]  # without the padding
    # Byte-level tokenizers, such as GPT-2's, have no unknown token and report EOS instead.
    has_unknown_token = unknown_id is not None and unknown_id != tokenizer.eos_token_id
    if has_unknown_token and len(ids):
        # In sentence pairs, the IDs of the second text are offset by `TOKEN_FLAG`.
        unknown_fraction = float(np.isin(ids, [unknown_id, unknown_id + TOKEN_FLAG]).mean())
        if unknown_fraction > MAX_UNKNOWN_FRACTION:
            raise ValueError(
                f"{unknown_fraction:.0%} of the tokens are unknown to the model's tokenizer; use "
                "a model trained on the texts' language"
            )


def classification_dataset(
    data: Dataset, found: TokenizedTexts, tokenizer: Any, length: int
) -> tuple[Dataset, str]:
    """Build a text classification dataset whose samples are padded token IDs.

    Return the dataset and a message for the user about truncated texts.

    Args:
        data: the text dataset.
        found: its tokenized texts.
        tokenizer: the tokenizer that produced them.
        length: the maximum sequence length. Truncation keeps a final special token.
    """
    token_counts = np.diff(found.ends, prepend=0)
    note = f"texts have up to {token_counts.max(initial=0):,} tokens"
    if truncated := int((token_counts > length).sum()):
        note += (
            f"; {truncated:,} of {len(token_counts):,} are truncated to {length} (backbone.length)"
        )
    special_ids = {*tokenizer.all_special_ids}
    tokens = pad_and_truncate(found, length, separator_id(tokenizer), special_ids)
    return _with_tokens(data, tokens, tokenizer), note


def pair_dataset(data: Dataset, tokenizer: Any, length: int) -> tuple[Dataset, str]:
    """Tokenize a sentence-pair classification dataset.

    Return the tokenized dataset and a message for the user about truncated pairs.
    """
    # Each text is a JSON list of messages, which `as_pair` turns into two sentences.
    texts: Any = data.train.images[0]  # These are the texts of both splits.
    tokens, truncated = encode_pairs(tokenizer, [*map(as_pair, texts)], length)
    check_known_tokens(tokens, tokenizer)
    note = f"backbone.length={length} truncates {truncated:,} of {len(tokens):,} sentence pairs"
    return _with_tokens(data, tokens, tokenizer), note


def encode_pairs(
    tokenizer: Any, pairs: Sequence[Sequence[str]], length: int
) -> tuple[np.ndarray, int]:
    """Tokenize sentence pairs; return the padded token IDs and the number of truncated pairs.

    A pair that exceeds `length` tokens is shortened by removing tokens from its longer text.
    """
    min_length = tokenizer.num_special_tokens_to_add(pair=True) + 2  # one token for each text
    if length < min_length:
        raise ValueError(
            f"a sentence pair needs at least {min_length} tokens; raise backbone.length"
        )
    ids_per_pair = []
    num_truncated = 0
    for rows in batch_slices(len(pairs), BATCH_SIZE):
        batch = [tuple(pair) for pair in pairs[rows]]
        num_truncated += sum(len(ids) > length for ids in tokenizer(batch)["input_ids"])
        encoded = tokenizer(batch, truncation=True, max_length=length, return_token_type_ids=True)
        for ids, segments in zip(encoded["input_ids"], encoded["token_type_ids"], strict=True):
            # `TOKEN_FLAG` exceeds every token ID. Adding it to the tokens of the second text
            # lets one array hold both the token IDs and the token type IDs.
            ids_per_pair.append(np.array(ids, np.int64) + TOKEN_FLAG * (np.array(segments) == 1))
    tokens = concatenate_texts(ids_per_pair)
    return pad_and_truncate(tokens, length, separator_id(tokenizer)), num_truncated


def pad_and_truncate(
    found: TokenizedTexts, length: int, end: int, marks: Collection[int] = ()
) -> np.ndarray:
    """Truncate and pad tokenized texts into an array with one row per text.

    Args:
        found: the tokenized texts.
        length: the maximum number of tokens per text.
        end: the separator token, which becomes the only token of an empty text.
        marks: special tokens, such as [SEP]. A text that ends with one keeps it when truncated.
    """
    token_counts = np.diff(found.ends, prepend=0)
    padded_length = int(min(length, token_counts.max(initial=1)))
    padded = np.full((len(token_counts), padded_length), PADDING_ID, np.int64)
    for row, token_count in enumerate(token_counts.tolist()):
        ids = found[row]
        padded[row, :token_count] = ids[:padded_length]
        if token_count > padded_length and int(ids[-1]) in marks:
            padded[row, -1] = ids[-1]
        if not token_count:  # an empty text, and the tokenizer adds no special tokens
            padded[row, 0] = end
    return padded


def _with_tokens(data: Dataset, tokens: np.ndarray, tokenizer: Any) -> Dataset:
    """Return a dataset in which `tokens`, with one row per text, replaces the texts.

    The training and test splits share one store of samples, and each lists its own `rows` in it.
    Both therefore get the whole array.
    """
    return replace(data._with_splits(images=(tokens,)), vocabulary=len(tokenizer))


def next_token_dataset(
    data: Dataset,
    found: TokenizedTexts,
    end: int,
    vocabulary: int,
    length: int,
    pack: bool = True,
    bos: Sequence[int] = (),
) -> tuple[Dataset, str]:
    """Build a dataset for next-token prediction; return it and a message that states its size.

    Each text is followed by an EOS token and split into sequences; the last may be shorter.

    Args:
        data: the text dataset.
        found: its tokenized texts.
        end: the EOS token ID.
        vocabulary: the vocabulary size.
        length: the sequence length.
        pack: whether to concatenate texts first, if they have the same class and client. This
            means a client that the dataset itself defines, such as an author.
        bos: the tokens that begin every sequence.

    Raises:
        ValueError: there is too little text, or the examples are not plain texts.
    """
    # Examples that were built from several table columns, such as a prompt and a response, have the
    # names of those columns here. Plain texts have none.
    if columns := example_columns(data.preprocessing):
        raise ValueError(
            "the model reads single texts, but each example has the columns "
            f"{' + '.join(columns)}; set data.text=NAME to the one column that contains the text "
            "to train on"
        )
    splits = []
    for split in (data.train, data.test):
        # Without packing, every text forms a group of its own.
        groups = _packing_groups(split) if pack else np.arange(len(split))[:, None]
        sequences, sources = _sequences_of_groups(
            split, groups, found, eos=end, length=length, bos=bos
        )
        if not sequences:
            raise ValueError(
                "there is too little text; the training and test sets each need at least two "
                "tokens, so add more text to the dataset"
            )
        if pack:  # A sequence takes the class and client of the first text of its group.
            splits.append(_split_from_sequences(split.at(np.array(sources)), sequences, length))
        else:  # The split remembers the texts, so that partitioning keeps each one whole.
            splits.append(SequenceSplit.of(split, sequences, sources, length))
    train, test = splits
    size = f"{length}" if pack else f"up to {length}"
    note = f"{len(train):,} sequences of {size} tokens for training, {len(test):,} for testing"
    return replace(data, train=train, test=test, vocabulary=vocabulary), note


def _packing_groups(split: Split) -> list[np.ndarray]:
    """Group text indices by the dataset's client ID and class label, for sequence packing.

    Only texts in the same group may be concatenated into one sequence.
    """
    clients = np.zeros(len(split), np.int64) if split.clients is None else split.clients
    # Each distinct (client, label) pair is a group. For example, the group numbers [1, 0, 1] sort
    # the texts as [1, 0, 2], which is then cut into [1] and [0, 2].
    keys = [clients, split.labels]
    if split._groups is not None:
        keys.append(split._groups)
    if split._validates is not None:  # Validation texts form groups of their own, which come last.
        keys.insert(0, split._validates.astype(np.int64))
    _, inverse = np.unique(np.stack(keys, 1), axis=0, return_inverse=True)
    group_numbers = inverse.ravel()
    group_ends = np.cumsum(np.bincount(group_numbers))
    return np.split(np.argsort(group_numbers, kind="stable"), group_ends[:-1])


def _sequences_of_groups(
    split: Split,
    groups: Iterable[np.ndarray],
    tokenized: TokenizedTexts,
    *,
    eos: int,
    length: int,
    bos: Sequence[int],
) -> tuple[list[np.ndarray], list[int]]:
    """Join the texts of each group, with `eos` after each, and cut the result into sequences.

    A group is an array of indices into `split`.

    Returns:
        The sequences, and for each one its source, which is the index of its group's first text.
    """
    # `tokenized` has the texts of both splits, and `rows` has the positions of this split's texts.
    rows = np.arange(len(split)) if split.rows is None else split.rows
    sequences = []
    sources = []
    for members in groups:
        stream = np.concatenate([part for row in rows[members] for part in (tokenized[row], [eos])])
        for sequence in _cut_into_sequences(stream, length, bos):
            sequences.append(sequence)
            sources.append(members[0])
    return sequences, sources


def _cut_into_sequences(
    stream: np.ndarray, length: int, bos: Sequence[int]
) -> Iterator[np.ndarray]:
    """Cut a stream of tokens into sequences of at most `length` that each begin with `bos`."""
    prefix = np.array(bos, np.int64)
    step = length - len(bos)  # the number of the stream's tokens in a full sequence
    begins_with_bos = np.array_equal(stream[: len(bos)], prefix)
    first_start = len(bos) if begins_with_bos else 0  # The prefix must not appear twice.
    # A sequence needs two tokens to have a prediction target, and the prefix counts towards them.
    # A shorter remainder of the stream is dropped.
    min_remainder = 2 - len(bos)
    last_start = len(stream) - min_remainder
    for start in range(first_start, last_start + 1, step):
        yield np.concatenate([prefix, stream[start : start + step]])


def _split_from_sequences(sources: Split, sequences: Sequence[np.ndarray], length: int) -> Split:
    """Return a split whose samples are the `sequences`, padded to `length`.

    `sources` has one sample per sequence, which gives it its label, domain and client.
    """
    tokens: Any = np.full((len(sequences), length), PADDING_ID, np.int64)
    for row, sequence in enumerate(sequences):
        tokens[row, : len(sequence)] = sequence
    return Split(
        (tokens,),
        sources.labels,
        sources.domains,
        sources.clients,
        _validates=sources._validates,
        _groups=sources._groups,
        _sampling=sources._sampling,
    )


@lru_cache(maxsize=8)
def bos_ids(tokenizer: Any) -> tuple[int, ...]:
    """Return the IDs that start every sequence: the BOS token if the tokenizer adds one.

    The result is empty for other tokenizers.
    """
    ids = tokenizer("a", add_special_tokens=True)["input_ids"]
    bare_ids = tokenizer("a", add_special_tokens=False)["input_ids"]
    if len(ids) > len(bare_ids) and ids[0] == tokenizer.bos_token_id:
        return (ids[0],)
    return ()


def separator_id(tokenizer: Any) -> int:
    """Return the ID of the token that separates texts: EOS, else SEP, else BOS, else 0."""
    for token_id in (tokenizer.eos_token_id, tokenizer.sep_token_id, tokenizer.bos_token_id):
        if token_id is not None:
            return int(token_id)
    return 0
