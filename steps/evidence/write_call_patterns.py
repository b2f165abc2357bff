"""Tells by its syntax whether a call or a text of SQL writes or uploads data, as the usual libraries spell that."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from typing import Final

_WRITERS: Final = re.compile(
    # pandas
    r"to_(csv|json|parquet|excel|feather|pickle|hdf|orc|stata|xml|html|markdown|latex|sql|gbq)"
    # polars, pyarrow, DuckDB, and the lake formats
    r"|(write|sink)_(csv|parquet|json|ndjson|ipc|ipc_stream|avro|excel|delta|iceberg|database)"
    r"|write_(table|dataset|to_dataset|feather|deltalake|pandas)|(Parquet|CSV)Writer"
    # boto3, fsspec, the clients of other clouds, and pathlib
    r"|upload_(file|fileobj|part|blob|from_\w+)|put_(object|file)|pipe_file|write_(text|bytes)|writeTo"
)
_TARGET_KEYWORDS: Final = re.compile(r"(\w+_)?(path|file|buf|buffer)(_or_\w+)?|where|sink|dest")
"""The keywords for the target of a writer."""
_OPTIONAL_TARGET_WRITERS: Final = re.compile(
    r"to_(csv|json|parquet|orc|xml|html|markdown|latex)|write_(csv|json|ndjson|ipc)"
)
"""These return the text or the bytes if they get no target."""
_BUFFER: Final = re.compile(r"\b(StringIO|BytesIO|BufferOutputStream)\b")
_UPLOAD_METHODS: Final = {"put", "pipe", "post", "upload"}
_REMOTE_RECEIVER: Final = re.compile(
    r"(?<![a-z])(fs|s3|gcs|sftp|fsspec|s3fs|gcsfs|boto3|requests|httpx|session|client|bucket)(?![a-z])|filesystem",
    re.IGNORECASE,
)
"""Queues and data frames have methods of these names too, so the receiver has to look like a store or a client."""
_WRITING_MODE: Final = re.compile(r"[bt]?[wax][bt+]{0,2}")
_COPY_TO: Final = re.compile(
    r"(?:^|;)\s*(?:COPY\b.*\bTO\b|(?i:copy\b.*\bto\s+(?:'|stdout\b)|copy\s+into\s+[@']|export\s+database\s+'))",
    re.DOTALL | re.MULTILINE,
)
"""In lower case, a file has to follow: "copy the rows to the partner" is a message."""


def identify_write_call(call: ast.Call, name: str, describe_origin: Callable[[ast.expr], str]) -> str:
    """The name under which a call is reported; empty if it writes nothing.

    Args:
        name: the name of the function or method.
        origin: gives words about a value, such as its name, its type and the call that made it.
    """
    receiver = call.func.value if isinstance(call.func, ast.Attribute) else call.func
    if name == "open":
        return name if _is_opened_for_writing(call) else ""
    if name in _UPLOAD_METHODS:
        return name if _REMOTE_RECEIVER.search(describe_origin(receiver)) else ""
    if isinstance(receiver, ast.Attribute) and receiver.attr in ("write", "writeStream"):
        # Spark: `frame.write.parquet(...)`.
        return receiver.attr
    if not _WRITERS.fullmatch(name):
        return ""
    targets = [
        *call.args[:2],
        *(keyword.value for keyword in call.keywords if _TARGET_KEYWORDS.fullmatch(keyword.arg or "path")),
    ]
    targets = [target for target in targets if not _is_none(target)]
    if not targets:
        return "" if _OPTIONAL_TARGET_WRITERS.fullmatch(name) else name
    if name.startswith(("upload_", "put_", "pipe_", "write_text", "write_bytes")):
        # Their buffer is the source.
        return name
    return "" if any(_BUFFER.search(describe_origin(target)) for target in targets) else name


def is_file_export_sql(text: str) -> bool:
    """Whether a text is SQL that writes a file."""
    return bool(_COPY_TO.search(text))


def _is_opened_for_writing(call: ast.Call) -> bool:
    """The mode comes second, or first in a method of a path."""
    positional_args = call.args[:2] if isinstance(call.func, ast.Attribute) else call.args[1:2]
    modes = [*positional_args, *(keyword.value for keyword in call.keywords if keyword.arg == "mode")]
    return any(_WRITING_MODE.fullmatch(str(mode.value)) for mode in modes if isinstance(mode, ast.Constant))


def _is_none(value: ast.expr) -> bool:
    return isinstance(value, ast.Constant) and value.value is None
