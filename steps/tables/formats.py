"""File formats, `CsvSettings`, the error `UnwritableError`, and tests of whether a value is a table or Spark's.

This module imports no table library, so importing it is cheap.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import Any, Final, Literal, TypeAlias

from comity.node.client import TermForm
from comity.protocol.errors import ComityError, ConfigError

Format: TypeAlias = Literal["parquet", "csv"]

MEDIA_TYPES: Final[dict[Format, str]] = {
    "parquet": "application/vnd.apache.parquet",
    "csv": "text/csv",
}
FORMATS: Final[dict[str, Format]] = {"parquet": "parquet", "csv": "csv"}


class UnwritableError(ComityError):
    """A value cannot be brought within its permit, or is not a table that can be written or read.

    `cause` has a stable code with parameters.
    """

    def __init__(self, cause: TermForm) -> None:
        super().__init__(cause.message or cause.code)
        self.cause = cause


@dataclass(frozen=True, slots=True, kw_only=True)
class CsvSettings:
    """How to read a CSV file that the work has written itself. Settings that are left out are recognised.

    Attributes:
        separator: the character between two cells.
        encoding: a text encoding that Python knows.
        decimal: the decimal sign of numbers, "," or ".".
        header: the number of the line with the names of the columns. The lines above it are left out.
        units: whether the row below the names holds units. Such a row is left out.

    Raises:
        ConfigError: a setting has no meaning. The message begins with its name.
    """

    separator: str = ""
    encoding: str = ""
    decimal: str = ""
    header: int = 0
    units: bool | None = None

    def __post_init__(self) -> None:
        if len(self.separator) > 1 or self.separator in ('"', "\r", "\n", "\0"):
            raise ConfigError('separator is one character, such as ";"')
        if self.decimal not in ("", ",", "."):
            raise ConfigError('decimal is "," or "."')
        if self.header < 0:
            raise ConfigError("header is the number of a line, from 1")
        try:
            "".encode(self.encoding or "utf-8")
        except (LookupError, ValueError) as exc:
            raise ConfigError('encoding is the name of a text encoding, such as "cp1252"') from exc


class UnhashableError(ComityError):
    """The content of a value cannot be hashed in a way that another process would repeat."""


def unwritable(code: str, message: str, **parameters: int | str) -> UnwritableError:
    return UnwritableError(TermForm(code, parameters, message=message))


def is_spark(kind: type) -> bool:
    """Whether a class is Spark's. Comity never collects the rows of its data frames."""
    return any(base.__module__.partition(".")[0] == "pyspark" for base in kind.__mro__)


def is_spark_frame(kind: type) -> bool:
    """Whether a class is Spark's own data frame. The data frame of pandas on Spark is another class."""
    return any(
        base.__name__ == "DataFrame" and base.__module__.startswith("pyspark.sql") for base in kind.__mro__
    )


def is_batch_frame(value: Any) -> bool:
    """Whether a value is a data frame of Spark whose rows end."""
    return is_spark_frame(value.__class__) and not value.isStreaming


def is_table(value: object) -> bool:
    """Whether a value is a table that can be written: pandas' or Arrow's, or one that streams itself."""
    classes = (
        getattr(sys.modules.get("pandas"), "DataFrame", ()),
        getattr(sys.modules.get("pyarrow"), "Table", ()),
    )
    return isinstance(value, classes) or streams_itself(value)


def streams_itself(value: object) -> bool:
    """Whether a value names its columns and gives itself as a stream of Arrow, as polars and DuckDB's relations do."""
    kind: Any = type(value)
    return hasattr(kind, "__arrow_c_stream__") and hasattr(kind, "columns")
