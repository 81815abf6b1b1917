"""Recognize instruction data, chats and sentence pairs in tables.

Each example is stored as one JSON text: a list of messages with a `role` and a `content`. A
sentence pair is a user message followed by an assistant message.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from fedscale.data.custom.frame import MAX_CATEGORIES, Frame, is_prose
from fedscale.data.custom.table import BadDataError, join_first, name_key

if TYPE_CHECKING:
    import pyarrow as pa

Message = dict[str, str]

CHAT_COLUMNS = ("messages", "conversations", "conversation")
LAYOUTS = (
    *(
        ("instruction", *context, response)
        for context in (("input",), ("context",), ())
        for response in ("output", "response")
    ),
    ("prompt", "completion"),
    ("sentence1", "sentence2"),
    ("question1", "question2"),
    ("question", "sentence"),
    ("premise", "hypothesis"),
    ("#1_string", "#2_string"),
)
"""The columns of Alpaca, Dolly, prompt/completion and GLUE data; the last is the response."""
GENERIC_LAYOUTS = (
    ("question", "context", "answer"),
    ("question", "answer"),
    ("question", "response"),
    ("question", "passage"),
    ("prompt", "response"),
    ("input", "output"),
    ("input", "target"),
    ("inputs", "targets"),
    ("source", "target"),
)
"""Layouts that are recognized only if the table has no `text` column and is not tabular data."""
RESPONSE_COLUMNS = ("summary", "highlights", "response", "answer", "completion", "output")
ROLES = {
    "system": "system",
    "user": "user",
    "human": "user",
    "assistant": "assistant",
    "gpt": "assistant",
}


def find_layout(table: pa.Table, generic: bool = True) -> list[str]:
    """Return the columns that hold a chat, an instruction and its response, or a sentence pair.

    They are recognized by name and returned in reading order; [] means that there are none.
    """
    names = {name_key(name): name for name in table.column_names}
    system = [names[key] for key in ("system", "system_prompt") if key in names][:1]
    for key in CHAT_COLUMNS:
        if key in names and _holds_messages(table[names[key]]):
            return [*system, names[key]]
    for layout in (*LAYOUTS, *(GENERIC_LAYOUTS if generic and "text" not in names else ())):
        columns = [names[key] for key in layout if key in names]
        if len(columns) == len(layout) and any(
            is_prose(name, table[name]) or _holds_messages(table[name]) or _is_varied(table[name])
            for name in columns
        ):
            return [*system, *columns]
    return []


def has_conversations(table: pa.Table) -> bool:
    """Return whether a table's columns hold chats, instruction data or sentence pairs."""
    return bool(find_layout(table)) or any(map(_holds_messages, table.columns))


def is_response(table: pa.Table, name: str) -> bool:
    """Return whether column `name` holds the free-text responses of prompt-response data.

    This keeps a response column with a label-like name from being read as class labels.
    """
    if find_layout(table)[-1:] != [name] or not _is_varied(table[name]):
        return False
    return is_prose(name, table[name]) or len(table[name].unique()) > MAX_CATEGORIES


def choose_columns(frame: Frame, requested: str, labelled: bool) -> list[str]:
    """Return the columns that form a conversation or sentence pair, or [] for other data.

    Args:
        frame: the table's input columns.
        requested: the value of `data.text`.
        labelled: whether the table has labels.

    Raises:
        BadDataError: a requested column is missing, or a likely response would be ignored.
    """
    table = frame.columns
    names = {name_key(name): name for name in table.column_names}
    if name := requested and names.get(name_key(requested)):
        return [name] if _holds_messages(table[name]) else []
    if requested:
        keys = [name_key(part) for part in requested.split("+")]
        if not names.keys() >= {*keys}:
            raise BadDataError(
                f"no column matches data.text={requested}; the columns are "
                f"{join_first(table.column_names, 30)}"
            )
        return [names[key] for key in keys]
    if layout := find_layout(table):
        others = Frame(table.drop_columns(layout), frame.train)
        tabular = labelled and not find_layout(table, generic=False) and others.has_features()
        return [] if tabular else layout
    response = next((names[key] for key in RESPONSE_COLUMNS if key in names), "")
    if response and not labelled and (text := frame.text()) not in ("", response):
        raise BadDataError(
            f"it is unclear whether column {response} is the response to {text}; set "
            f"data.text={text}+{response} if it is, or data.text={text} to ignore it"
        )
    return []


def encode_examples(table: pa.Table) -> list[str]:
    """Return each row as a JSON list of chat messages, reading the columns from left to right.

    Raises:
        BadDataError: a message has an unknown role or is not text.
    """
    examples = []
    for number, row in enumerate(table.to_pylist(), 1):
        try:
            examples.append(json.dumps(_to_messages(row), ensure_ascii=False))
        except BadDataError as error:
            raise BadDataError(f"example {number:,}: {error}") from None
    return examples


def example_columns(preprocessing: str) -> list[str]:
    """Return the names of the table columns from which chat examples were built.

    `preprocessing` is the dataset's saved encoding description. Plain text datasets give [].
    """
    return [*json.loads(preprocessing or "{}").get("parts", ())]


def as_pair(example: str) -> tuple[str, str]:
    """Split a JSON conversation into a sentence pair: (all earlier messages, the last message)."""
    *first, second = [message["content"] for message in json.loads(example)] or [""]
    return "\n\n".join(first), second


def _to_messages(row: Mapping[str, Any]) -> list[Message]:
    messages: list[Message] = []
    for position, (name, value) in enumerate(row.items(), 1):
        if isinstance(value, list):
            messages += map(_parse_message, value)
            continue
        text = "" if value is None else _content(value)
        if position == len(row):
            messages.append({"role": "assistant", "content": text})
        elif not text.strip():
            continue
        elif messages and messages[-1]["role"] == "user":
            messages[-1]["content"] += f"\n\n{text}"
        else:
            role = "system" if name_key(name) in ("system", "system_prompt") else "user"
            messages.append({"role": role, "content": text})
    return messages


def _parse_message(message: Any) -> Message:
    if not isinstance(message, Mapping):
        raise BadDataError(
            "a list does not hold messages; use objects with a role and a content, such as "
            '{"role": "user", "content": "Hello"}'
        )
    role = str(message.get("role") or message.get("from"))
    if role.lower() not in ROLES:
        raise BadDataError(
            f"unknown role {role!r}; use system, user or assistant as the role of each chat message"
        )
    content = message.get("content", message.get("value"))
    return {"role": ROLES[role.lower()], "content": _content(content)}


def _content(value: Any) -> str:
    if isinstance(value, Mapping):
        return _content(value.get("text"))
    if value is None or isinstance(value, bytes):
        raise BadDataError("a message has no text; give every message a string as its content")
    is_list = isinstance(value, Sequence) and not isinstance(value, str)
    return "".join(map(_content, value)) if is_list else str(value)


def _holds_messages(column: pa.ChunkedArray) -> bool:
    import pyarrow.types as kinds

    is_list = kinds.is_list(column.type) or kinds.is_large_list(column.type)
    if not is_list or not kinds.is_struct(column.type.value_type):
        return False
    return any(field.name in ("role", "from", "content") for field in column.type.value_type)


def _is_varied(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds strings of which most are distinct."""
    is_string = str(column.type) in ("string", "large_string")
    return is_string and 2 * len(column.unique()) > len(column)
