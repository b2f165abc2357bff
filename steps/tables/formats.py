"""Defines file formats, `CsvSettings`, table errors, and predicates that recognize tables and Spark objects.

This module imports no table library, so it is cheap to import.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from comity.node.client import CodedReason
from comity.protocol.errors import ComityError, ConfigError

FileFormat: TypeAlias = Literal["parquet", "csv"]

MEDIA_TYPES: Final[dict[FileFormat, str]] = {
    "parquet": "application/vnd.apache.parquet",
    "csv": "text/csv",
}
FORMATS: Final[dict[str, FileFormat]] = {"parquet": "parquet", "csv": "csv"}


class UnwritableError(ComityError):
    """A value can't be made to comply with its permit, or is not a table that Comity can read or write.

    Attributes:
        cause: a stable cause code with its parameters and the full message.
        problem: the message without its closing advice, for callers that give different advice.
    """

    def __init__(self, cause: CodedReason, problem: str = "") -> None:
        super().__init__(cause.message or cause.code)
        self.cause = cause
        self.problem = problem or as_sentence(self)


class FileFormatError(UnwritableError):
    """A file cannot be parsed as a table, or can be parsed in more than one way.

    Attributes:
        advice: how to fix the problem.
        setting: the name of the setting that `advice` suggests changing, if any.
    """

    def __init__(self, problem: str, advice: str = "", setting: str = "") -> None:
        super().__init__(CodedReason("not_a_table", message=f"{problem} {advice}".rstrip()), problem)
        self.advice = advice
        self.setting = setting


@dataclass(frozen=True, slots=True, kw_only=True)
class CsvSettings:
    """Options for reading a CSV file that a step wrote directly. An ambiguous file needs some of them.

    Attributes:
        separator: The field delimiter.
        encoding: The name of a text encoding that Python supports. Required unless the file is UTF-8, or UTF-16 with
            a byte order mark.
        decimal: The decimal separator, either "," or ".".
        header: The line number of the header row. Any lines above it are skipped.
        units: Whether the row below the header contains units. If so, that row is skipped.

    Raises:
        ConfigError: An option is invalid. The message starts with the option's name.
    """

    separator: str = ""
    encoding: str = ""
    decimal: str = ""
    header: int = 0
    units: bool | None = None

    def __post_init__(self) -> None:
        if len(self.separator) > 1 or self.separator in ('"', "\r", "\n", "\0"):
            raise ConfigError('Invalid CSV setting: separator must be a single character, such as ";".')
        if self.decimal not in ("", ",", "."):
            raise ConfigError('Invalid CSV setting: decimal must be "," or ".".')
        if self.header < 0:
            raise ConfigError("Invalid CSV setting: header must be a line number, starting at 1.")
        try:
            "".encode(self.encoding or "utf-8")
        except (LookupError, ValueError) as exc:
            raise ConfigError(
                'Invalid CSV setting: encoding must be the name of a text encoding, such as "cp1252".'
            ) from exc


class UnhashableError(ComityError):
    """A value's content can't be hashed in a way that another process could reproduce."""


def build_unwritable_error(
    code: str, problem: str, advice: str = "", /, **parameters: int | str
) -> UnwritableError:
    """Build an `UnwritableError` with the cause `code`. Pass `advice` separately if a caller may need to replace it."""
    return UnwritableError(CodedReason(code, parameters, message=f"{problem} {advice}".rstrip()), problem)


def as_sentence(message: object) -> str:
    """Return a message with final punctuation, so that another sentence can follow it."""
    text = str(message).rstrip()
    return text if text.endswith((".", "?", "!")) else f"{text}."


def is_spark_class(value_type: type) -> bool:
    """Check whether a class comes from PySpark. Comity doesn't load whole Spark data frames into memory."""
    return any(base.__module__.partition(".")[0] == "pyspark" for base in value_type.__mro__)


def is_spark_frame_class(value_type: type) -> bool:
    """Check whether a class is a Spark SQL `DataFrame`. A pandas-on-Spark data frame doesn't count."""
    return any(
        base.__name__ == "DataFrame" and base.__module__.startswith("pyspark.sql")
        for base in value_type.__mro__
    )


def is_spark_batch_frame(value: Any) -> bool:
    """Check whether a value is a non-streaming Spark `DataFrame`."""
    return is_spark_frame_class(value.__class__) and not value.isStreaming


def is_table(value: object) -> bool:
    """Check whether a value is a pandas DataFrame, an Arrow table, or another table that exports an Arrow stream."""
    classes = (
        getattr(sys.modules.get("pandas"), "DataFrame", ()),
        getattr(sys.modules.get("pyarrow"), "Table", ()),
    )
    return isinstance(value, classes) or supports_arrow_stream(value)


def supports_arrow_stream(value: object) -> bool:
    """Check whether a value has `columns` and exports an Arrow stream, as Polars frames and DuckDB relations do."""
    value_type: Any = type(value)
    return hasattr(value_type, "__arrow_c_stream__") and hasattr(value_type, "columns")
