"""Recognize instruction data, chats and sentence pairs in tables.

`find_layout` and `choose_columns` decide which columns of a user's table hold the examples. A
layout is a known combination of column names, such as instruction, input and output.

Three tests recognize a column of language. `_holds_messages` accepts chats. `is_prose` accepts
strings that average over three words, or that have a column name such as "text". `_is_free_text`
also accepts shorter strings, such as one-word answers, if they vary.

`encode_examples` then stores each example as one JSON text: a list of messages with a `role` and a
`content`. A sentence pair is a user message followed by an assistant message.
"""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedscale.data.custom.table import (
    LABELS,
    BadDataError,
    Info,
    join_first,
    name_key,
    names_by_key,
)
from fedscale.data.custom.tables.frame import MAX_CATEGORIES, Frame, is_prose, is_string
from fedscale.data.custom.text.text_limits import check_example_sizes

if TYPE_CHECKING:
    import pyarrow as pa

Message = dict[str, str]

CHAT_COLUMNS = ("messages", "conversations", "conversation")
_INSTRUCTION_LAYOUTS = tuple(
    ("instruction", *context, response)
    for context in (("context", "input"), ("input",), ("context",), ())
    for response in ("output", "response", "answer", "completion")
)
# The first layout that matches a table is used, so those with more columns come first.
LAYOUTS = (
    *_INSTRUCTION_LAYOUTS,
    ("prompt", "context", "completion"),
    ("prompt", "completion"),
    ("sentence1", "sentence2"),
    ("question1", "question2"),
    ("question", "sentence"),
    ("premise", "hypothesis"),
    ("#1_string", "#2_string"),
)
"""The columns of Alpaca, Dolly, prompt/completion and GLUE data. Each ends with the response."""
GENERIC_LAYOUTS = (
    ("question", "context", "answer"),
    ("question", "answer"),
    ("question", "context", "response"),
    ("question", "response"),
    ("question", "passage"),
    ("prompt", "context", "response"),
    ("prompt", "response"),
    ("user", "assistant"),
    ("input", "output"),
    ("input", "target"),
    ("inputs", "targets"),
    ("source", "target"),
)
"""Layouts that are recognized only if the table has no `text` column and is not tabular data."""
RESPONSE_COLUMNS = ("summary", "highlights", "response", "answer", "completion", "output", "chosen")
SYSTEM_COLUMNS = ("system", "system_prompt")
CONTEXT_COLUMNS = ("input", "context", "history")
ROLES = {
    "system": "system",
    "developer": "system",
    "user": "user",
    "human": "user",
    "assistant": "assistant",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "model": "assistant",
    "bot": "assistant",
}
_MESSAGE_LIST = re.compile(r"""\s*\[\s*\{\s*["'](role|from|content)["']\s*:""", re.I)
"""Matches the start of a list of chat messages that was saved as a string, as in a CSV file."""


def find_layout(table: pa.Table, generic: bool = True) -> list[str]:
    """Return the table columns that hold chats, instructions and responses, or sentence pairs.

    The columns are recognized by name, and the response comes last; [] means that there are none.
    `generic` also accepts names that ordinary tables may have, such as input and output.
    """
    # Names are compared by their keys: `name_key` turns "System Prompt" into "system_prompt".
    name_by_key = names_by_key(table.column_names)
    system_keys = [key for key in SYSTEM_COLUMNS if key in name_by_key]
    system_names = [name_by_key[system_keys[0]]] if system_keys else []
    for key in CHAT_COLUMNS:
        if key in name_by_key and _holds_messages(table[name_by_key[key]]):
            return [*system_names, name_by_key[key]]

    layouts = list(LAYOUTS)
    if generic and "text" not in name_by_key:
        layouts += GENERIC_LAYOUTS
    for layout in layouts:
        if not all(key in name_by_key for key in layout):
            continue
        layout_names = [name_by_key[key] for key in layout]
        if any(_holds_language(name, table[name]) for name in layout_names):
            return [*system_names, *layout_names]
    return []


def _holds_language(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column holds texts or chats rather than numbers or categories."""
    return is_prose(name, column) or _holds_messages(column) or _is_free_text(column)


def _holds_messages(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds lists of chat messages, perhaps saved as strings."""
    import pyarrow.types as kinds

    if is_string(column):
        cells = [cell for cell in column[:100].to_pylist() if cell]
        chats = [cell for cell in cells if _MESSAGE_LIST.match(cell)]
        return 2 * len(chats) > len(cells)  # More than half of them must look like chats.
    is_list = kinds.is_list(column.type) or kinds.is_large_list(column.type)
    if not is_list or not kinds.is_struct(column.type.value_type):
        return False
    fields = {field.name.lower() for field in column.type.value_type}
    return not fields.isdisjoint({"role", "from", "content"})


def _is_free_text(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds strings that are mostly distinct and mostly not numbers."""
    import pyarrow.compute as pc

    if not _is_varied(column):
        return False
    is_number = pc.match_substring_regex(column[:200], r"^[-+]?[\d.,]+([eE][-+]?\d+)?$")
    number_share = pc.mean(is_number).as_py() or 0
    return bool(number_share < 0.5)


def _is_varied(column: pa.ChunkedArray) -> bool:
    """Return whether a table column holds strings of which most are distinct."""
    return is_string(column) and 2 * len(column.unique()) > len(column)


def verbatim_columns(table: pa.Table, requested: str = "") -> list[str]:
    """Return the prompt and response columns, which must not be parsed as numbers or dates.

    Parsing would turn the answer "42" into "42.0". `requested` is the value of `data.text`.
    """
    if "+" in requested:  # The user has named the columns, as in data.text=question+answer.
        keys = set(map(name_key, requested.split("+")))
        return [name for name in table.column_names if name_key(name) in keys]
    # A column with one of the usual names of labels, such as "target", is left to be parsed.
    return [name for name in find_layout(table) if name_key(name) not in LABELS]


def has_conversations(table: pa.Table) -> bool:
    """Return whether a table's columns hold chats, instruction data or sentence pairs."""
    return bool(find_layout(table)) or any(map(_holds_messages, table.columns))


def is_response(table: pa.Table, name: str) -> bool:
    """Return whether column `name` holds the free-text responses of prompt-response data.

    This keeps a response column with a label-like name from being read as class labels.
    """
    layout = find_layout(table)
    if not layout or layout[-1] != name:  # The response is the last column of a layout.
        return False
    if not _is_varied(table[name]):  # Values that mostly repeat are class labels.
        return False
    # Even class labels can be mostly distinct in a small table. Responses differ from them in
    # having several words each, or more distinct values than a categorical column may have.
    return is_prose(name, table[name]) or len(table[name].unique()) > MAX_CATEGORIES


def choose_columns(frame: Frame, requested: str, labelled: bool) -> list[str]:
    """Return the columns that form a conversation or sentence pair, or [] for other data.

    Args:
        frame: the table without its label and client columns.
        requested: the value of `data.text`.
        labelled: whether the table has labels.

    Raises:
        BadDataError: a requested column is missing, or a likely response would be ignored.
    """
    table = frame.columns  # A `Frame` keeps its data, an Arrow table, in this attribute.
    if requested:
        return _requested_columns(table, requested)

    if layout := find_layout(table):
        return [] if _is_tabular_data(frame, layout, labelled) else layout
    if labelled:
        return []

    # Without a layout, a column of chats under any name counts if it is the table's only text.
    chat_names = [name for name in table.column_names if _holds_messages(table[name])]
    prose_names = [
        name
        for name in table.column_names
        if name not in chat_names and is_prose(name, table[name])
    ]
    if len(chat_names) == 1 and not prose_names:
        return chat_names
    _check_no_response_is_dropped(frame, prose_names)
    return []  # The table is read as plain text.


def _is_tabular_data(frame: Frame, layout: list[str], labelled: bool) -> bool:
    """Return whether a table is ordinary tabular data, although its column names match a layout.

    An example is a table of flights with the columns source, target, distance and label. It has
    labels, its layout has only generic names, and another of its columns is a usable feature.
    """
    table = frame.columns
    # `frame.train` is the number of training rows, from which a `Frame` judges its columns.
    other_columns = Frame(table.drop_columns(layout), frame.train)
    if not labelled:
        return False
    has_specific_names = bool(find_layout(table, generic=False))  # such as premise and hypothesis
    if has_specific_names:
        return False
    return other_columns.has_features()  # A feature is a numeric or categorical column.


def _requested_columns(table: pa.Table, requested: str) -> list[str]:
    """Return the columns that `data.text=A+B` names. A single one counts only if it holds chats."""
    name_by_key = names_by_key(table.column_names)
    if name := name_by_key.get(name_key(requested)):
        return [name] if _holds_messages(table[name]) else []
    keys = [name_key(part) for part in requested.split("+")]
    if any(key not in name_by_key for key in keys):
        raise BadDataError(
            f"no column matches data.text={requested}; the columns are "
            f"{join_first(table.column_names, 30)}, apart from labels and client IDs; name one "
            "of them, or join several with +"
        )
    return [name_by_key[key] for key in keys]


def _check_no_response_is_dropped(frame: Frame, prose_names: Sequence[str]) -> None:
    """Raise BadDataError if reading one column as plain text would ignore a likely response."""
    name_by_key = names_by_key(frame.columns.column_names)
    response_name = next((name_by_key[key] for key in RESPONSE_COLUMNS if key in name_by_key), "")
    if not response_name:
        return
    # Find the column that the response may belong to: the first other prose, or else the column
    # that `frame.text()` would read as plain text. Both are "" if there is no such column.
    first_other_prose = next((name for name in prose_names if name != response_name), "")
    text_name = first_other_prose or frame.text()
    if text_name and text_name != response_name:
        raise BadDataError(
            f"it is unclear whether column {response_name} is the response to column {text_name}; "
            f"set data.text={text_name}+{response_name} if it is, or data.text={text_name} to "
            "ignore it"
        )


def describe_columns(table: pa.Table, used: Sequence[str]) -> Iterator[str]:
    """Yield messages about the ignored columns and the empty cells of instruction data.

    `used` names the columns from which the examples are built, with the response last.
    """
    if unused_names := [name for name in table.column_names if name not in used]:
        note = (
            f"each example is built from the columns {' + '.join(used)}; these columns are "
            f"ignored: {join_first(unused_names, 8)}"
        )
        loses_text = any(
            name_key(name) in (*CONTEXT_COLUMNS, *RESPONSE_COLUMNS) for name in unused_names
        )
        # Ignoring a likely context or response deserves a warning, which is saved with the run's
        # results. The caller treats a plain string as a warning, but only prints an `Info`.
        yield note if loses_text else Info(note)

    response_name = used[-1]
    prompt_name = next(
        (name for name in used if name_key(name) not in SYSTEM_COLUMNS), response_name
    )
    # A column of chats is both the prompt and the response.
    checked_columns = (
        [prompt_name] if prompt_name == response_name else [prompt_name, response_name]
    )
    for name in checked_columns:
        values = table[name].to_pylist()
        num_empty = sum(value in (None, []) or not str(value).strip() for value in values)
        if num_empty:
            yield f"column {name} is empty in {num_empty:,} of {len(table):,} examples"


def encode_examples(table: pa.Table) -> list[str]:
    """Return each row as a JSON list of chat messages, reading the columns from left to right.

    Raises:
        BadDataError: a message has an unknown role or is not text, or an example is too long.
    """
    examples = []
    chat_columns = [name for name in table.column_names if _holds_messages(table[name])]
    for number, row in enumerate(table.to_pylist(), 1):
        try:
            messages = _to_messages(row, chat_columns)
        except BadDataError as error:
            raise BadDataError(f"example {number:,}: {error}") from None
        check_example_sizes([sum(len(message["content"]) for message in messages)], number)
        examples.append(json.dumps(messages, ensure_ascii=False))
    return examples


def _to_messages(row: Mapping[str, Any], chat_columns: Sequence[str]) -> list[Message]:
    """Convert a row to a chat, in which each cell adds a list of messages or a single text.

    A text in the last column is the assistant's response. The earlier texts form the prompt, so
    (instruction, input, output) gives one user message and one assistant message.
    """
    messages: list[Message] = []
    for position, (name, cell) in enumerate(row.items(), 1):
        is_chat_as_string = isinstance(cell, str) and name in chat_columns
        value = _parse_message_list(cell) if is_chat_as_string else cell
        if isinstance(value, list):
            chat = list(map(_parse_message, value))
            # In preference datasets, the column "prompt" may hold [question], and the column
            # "chosen" [question, answer]. The question must then not be added a second time.
            repeats_prompt = chat[: len(messages)] == messages
            messages = chat if repeats_prompt else messages + chat
            continue

        text = "" if value is None else _content(value)
        is_last_column = position == len(row)
        if is_last_column:
            messages.append({"role": "assistant", "content": text})
            continue
        if not text.strip():  # An empty part of the prompt is left out.
            continue
        follows_user_message = messages and messages[-1]["role"] == "user"
        if follows_user_message:
            messages[-1]["content"] += f"\n\n{text}"
        else:
            role = "system" if name_key(name) in SYSTEM_COLUMNS else "user"
            messages.append({"role": role, "content": text})
    return messages


def _parse_message_list(text: str) -> Any:
    """Parse a list of chat messages that was saved as a string in JSON or Python syntax."""
    with suppress(ValueError, RecursionError):
        return json.loads(text or "[]")
    try:
        # A printed NumPy array has line breaks instead of commas between its messages.
        return ast.literal_eval(text.strip().replace("}\n {", "}, {"))
    except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
        raise BadDataError(
            f"the chat that starts with {text[:40]!r} is not a valid JSON list; check whether it "
            "was cut off, or save the dataset as JSON Lines"
        ) from None


def _parse_message(message: Any) -> Message:
    """Convert a message with role and content, or with ShareGPT's from and value."""
    if not isinstance(message, Mapping):
        raise BadDataError(
            "a prompt or response is a list of something other than chat messages; use one string, "
            'or a list of objects such as {"role": "user", "content": "Hello"}'
        )
    fields = {str(key).lower(): value for key, value in message.items() if value is not None}
    role = str(fields.get("role") or fields.get("from", "")).strip()
    if not role:
        raise BadDataError("a chat message has no role; set its role to system, user or assistant")
    if role.lower() not in ROLES:
        raise BadDataError(
            f"unknown role {role!r}; use system, user or assistant as the role of each chat message"
        )
    if fields.get("weight") == 0 and ROLES[role.lower()] == "assistant":
        raise BadDataError(
            "an assistant message has weight 0, but every assistant message is trained on; remove "
            "the message or its weight"
        )
    content = fields.get("content", fields.get("value"))
    return {"role": ROLES[role.lower()], "content": _content(content)}


def _content(value: Any) -> str:
    """Return a message's text, which may be nested, as in [{"type": "text", "text": "Hi"}]."""
    if isinstance(value, Mapping):
        return _content(value.get("text"))
    if value is None or isinstance(value, bytes):
        raise BadDataError("a chat message has no text; give every message a string as its content")
    is_list = isinstance(value, Sequence) and not isinstance(value, str)
    return "".join(map(_content, value)) if is_list else str(value)


def as_pair(example: str) -> tuple[str, str]:
    """Split a JSON conversation into a sentence pair: (all earlier messages, the last message)."""
    contents = [message["content"] for message in json.loads(example)]
    if not contents:
        return "", ""
    return "\n\n".join(contents[:-1]), contents[-1]


def example_columns(preprocessing: str) -> list[str]:
    """Return the names of the table columns from which chat examples were built.

    `preprocessing` is the JSON record of how the dataset was read. Plain text datasets give [].
    """
    record = json.loads(preprocessing or "{}")
    return list(record.get("parts", ()))  # The conversion stores the column names as "parts".
