"""Recognizes the calls and SQL statements with which common libraries write or upload data, by syntax alone."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from typing import Final

UPLOAD_PREFIXES: Final = ("upload", "put")
"""The name prefixes of calls that send a file to another service."""
WRITTEN_OUTPUTS: Final = ("WrittenFile", "WrittenTable")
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
"""The keyword arguments that specify where a writer writes to."""
_OPTIONAL_TARGET_WRITERS: Final = re.compile(
    r"to_(csv|json|parquet|orc|xml|html|markdown|latex)|write_(csv|json|ndjson|ipc)"
)
"""Writers that return text or bytes instead of writing if they aren't given a target."""
_BUFFER: Final = re.compile(r"\b(StringIO|BytesIO|BufferOutputStream)\b")
_UPLOAD_METHODS: Final = {"put", "pipe", "post", "upload"}
_FILE_COPIERS: Final = {"copy", "copy2", "copyfile", "copytree"}
_REMOTE_RECEIVER: Final = re.compile(
    r"(?<![a-z])(fs|s3|gcs|sftp|fsspec|s3fs|gcsfs|boto3|requests|httpx|session|client|bucket)(?![a-z])|filesystem",
    re.IGNORECASE,
)
"""Matches a receiver that looks like a store or a client. Queues and DataFrames also have methods such as `put`."""
_WRITING_MODE: Final = re.compile(r"[bt]?[wax][bt+]{0,2}")
_COPY_TO: Final = re.compile(
    r"(?:^|;)\s*(?:COPY\b.*\bTO\b|(?i:copy\b.*\bto\s+(?:'|stdout\b)|copy\s+into\s+[@']|export\s+database\s+'))",
    re.DOTALL | re.MULTILINE,
)
"""Matches SQL that writes a file. Lowercase keywords must be followed by a file, because a string such as "copy the
rows to the partner" is only a message.
"""


def identify_write_call(call: ast.Call, name: str, describe_origin: Callable[[ast.expr], str]) -> str:
    """Return the name under which to report a call that writes data, or an empty string if it writes nothing.

    Args:
        name: the name of the called function or method.
        describe_origin: returns a description of a value, such as its name, its type, and the call that created it.
    """
    receiver = call.func.value if isinstance(call.func, ast.Attribute) else call.func
    if name == "open":
        return name if _is_opened_for_writing(call) else ""
    if name in _FILE_COPIERS and isinstance(receiver, ast.Name) and receiver.id == "shutil":
        return name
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
        # For these calls, an in-memory buffer is the source, not the target.
        return name
    return "" if any(_BUFFER.search(describe_origin(target)) for target in targets) else name


def is_file_export_sql(text: str) -> bool:
    """Check whether a string is a SQL statement that writes a file."""
    return bool(_COPY_TO.search(text))


def omit_save_functions(nodes: list[ast.AST]) -> list[ast.AST]:
    """Omit the `save` argument of each `comity.Asset`, which receives the table only after it has been restricted."""
    omitted = set[ast.AST]()
    for node in nodes:
        match node:
            case ast.Call(func=ast.Attribute(attr="Asset") | ast.Name(id="Asset"), keywords=keywords):
                omitted.update(*(ast.walk(keyword) for keyword in keywords if keyword.arg == "save"))
            case _:
                pass
    return [node for node in nodes if node not in omitted]


def _is_opened_for_writing(call: ast.Call) -> bool:
    """Check whether a call to `open` uses a write mode.

    The mode is the second argument of the built-in function, or the first argument of a path's method.
    """
    positional_args = call.args[:2] if isinstance(call.func, ast.Attribute) else call.args[1:2]
    modes = [*positional_args, *(keyword.value for keyword in call.keywords if keyword.arg == "mode")]
    return any(_WRITING_MODE.fullmatch(str(mode.value)) for mode in modes if isinstance(mode, ast.Constant))


def _is_none(value: ast.expr) -> bool:
    return isinstance(value, ast.Constant) and value.value is None
