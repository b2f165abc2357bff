"""Defines the layout in which `comity export` writes a text file, and what a file's name implies about that layout."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, fields, replace
from typing import Final, Literal, TypeAlias

from comity.protocol.errors import ConfigError

LAYOUT_MEDIA_TYPE: Final = "application/vnd.comity.delimited-text.v1"
"""The media type of a file in any layout but the default. Its record has the policy's names for the columns."""
DECIMAL_PLACES_MAX: Final = 38
"""The largest scale that most databases allow."""
DATE_FIELD: Final = re.compile(r"(%3f|%.?)")
DATE_FIELDS: Final = ("%Y", "%y", "%m", "%b", "%d", "%H", "%M", "%S", "%3f", "%f", "%%")
QUOTED_EMPTY: Final = '""'
ColumnKind: TypeAlias = Literal["boolean", "date", "timestamp", "decimal", "other"]
"""The types that a layout has settings for. `decimal` includes floating-point numbers, but not integers."""

_KIND_SETTINGS: Final[dict[ColumnKind, tuple[str, ...]]] = {
    "boolean": ("true", "false"),
    "date": ("date_format",),
    "timestamp": ("timestamp_format",),
    "decimal": ("decimal_separator", "decimal_places"),
}
_ENCODING: Final = re.compile(r"utf-(8|16|32).*|ascii|(iso8859-|cp|mac-|koi8|shift_jis|euc_|gb|big5).*")
"""Matches Python's names for character sets, but not for codecs that escape text."""
_SEPARATORS: Final = {"tsv": "\t", "psv": "|"}
_OTHER_FORMAT: Final = re.compile(
    r"\.(7z|arrow|asc|avro|bundle|bz2|comity|db|duckdb|feather|gpg|jsonl?|ndjson|ods|orc|parq|parquet|pdf|pgp|pq"
    r"|sqlite3?|tar|tgz|toml|xls[bmx]?|xml|xz|zip|zst)$"
)


class LayoutError(ConfigError):
    """A layout's setting is invalid."""

    def __init__(self, setting: str, problem: str) -> None:
        super().__init__(f"Invalid layout setting `{setting}`: {problem}.")
        self.setting = setting
        self.problem = problem


@dataclass(frozen=True, slots=True)
class LayoutColumn:
    """One column of a file. Its formats override the layout's, and also apply to a column of text."""

    column: str
    """The column's name in the source and the policy."""
    name: str = ""
    """The column's name in the header, if it is different."""
    date_format: str = ""
    decimal_places: int | None = None

    @property
    def heading(self) -> str:
        return self.name or self.column

    def describe(self) -> str:
        details = [repr(self.column)]
        if self.name:
            details.append(f"as {self.name!r}")
        if self.date_format:
            details.append(f"in the format {self.date_format!r}")
        if self.decimal_places is not None:
            details.append(f"with {self.decimal_places} decimal places")
        return " ".join(details)


@dataclass(frozen=True, slots=True)
class FileLayout:
    """How to write a text file. The fields are the keys of `layout` in `recipients.toml`."""

    separator: str = ""
    """The field delimiter, or an empty string for the one that the file's name implies."""
    quoting: Literal["text", "minimal", "all", "none"] = "text"
    line_ending: Literal["lf", "crlf"] = "lf"
    header: bool = True
    encoding: str = "utf-8"
    null: str = ""
    empty_as_null: bool = False
    true: str = "True"
    false: str = "False"
    date_format: str = ""
    timestamp_format: str = ""
    decimal_separator: Literal[".", ","] = "."
    decimal_places: int | None = None
    columns: list[LayoutColumn] = field(default_factory=list[LayoutColumn])
    """All of the file's columns, in order, or an empty list for the source's names and order."""

    @property
    def is_default(self) -> bool:
        return self in (FileLayout(), FileLayout(separator=","))

    def list_formatted_kinds(self) -> list[ColumnKind]:
        """Return the kinds of column that this layout writes differently from the default one."""
        default = FileLayout()
        return [
            kind
            for kind, settings in _KIND_SETTINGS.items()
            if any(getattr(self, setting) != getattr(default, setting) for setting in settings)
        ]

    def iter_changes(self, before: FileLayout) -> Iterator[str]:
        """Yield a phrase for each setting that differs from an earlier layout's."""
        for setting in fields(self):
            if getattr(self, setting.name) != getattr(before, setting.name):
                yield f"{setting.name} {self._describe(setting.name)} instead of {before._describe(setting.name)}"

    def _describe(self, setting: str) -> str:
        value: object = getattr(self, setting)
        if setting == "columns":
            return (
                f"[{', '.join(map(LayoutColumn.describe, self.columns))}]" if self.columns else "the default"
            )
        if isinstance(value, bool):
            return str(value).lower()
        is_unset = value is None or (value == "" and setting != "null")
        return "the default" if is_unset else repr(value)


@dataclass(frozen=True, slots=True)
class ColumnTypes:
    """The types by which a layout chose the formats of a file's columns."""

    kinds: dict[str, ColumnKind] = field(default_factory=dict[str, ColumnKind])
    """The kind of each column that has a type, but no format of its own."""
    guarded: list[ColumnKind] = field(default_factory=list[ColumnKind])
    """The kinds that no column may have gained or lost since the last delivery."""


def resolve_layout(layout: FileLayout, file_name: str) -> FileLayout:
    """Validate the layout of a table's file, and return it with the separator that the file's name implies.

    Raises:
        `LayoutError`: if a setting is invalid.
        `ConfigError`: if the name implies a format that the file wouldn't have.
    """
    name = file_name.lower()
    if name.endswith(".parquet"):
        if layout != FileLayout():
            raise ConfigError(
                "A layout applies only to text files. Remove it, or use a name such as vendor.csv."
            )
        return layout
    name = name.removesuffix(".gz")
    if suffix := _OTHER_FORMAT.search(name):
        raise ConfigError(
            f"The file would contain delimited text, although its name has the suffix {suffix[0]}. Use a name such as"
            " vendor.csv, vendor.txt, vendor.csv.gz, or vendor.parquet."
        )
    layout = replace(layout, separator=layout.separator or _SEPARATORS.get(name.rpartition(".")[2], ","))
    _validate_spellings(layout)
    _validate_columns(layout)
    _validate_format("date_format", layout.date_format)
    _validate_format("timestamp_format", layout.timestamp_format)
    _validate_places("decimal_places", layout.decimal_places)
    return replace(layout, encoding=_resolve_encoding(layout))


def _validate_spellings(layout: FileLayout) -> None:
    if len(layout.separator) != 1 or layout.separator in '"\r\n\0':
        raise LayoutError("separator", "expected one character that isn't a quote or a line break")
    is_quoted_null = layout.null == QUOTED_EMPTY and layout.quoting != "none"
    if not is_quoted_null and set(layout.null) & {layout.separator, *'"\r\n'}:
        raise LayoutError("null", "remove the separator, quote, or line break")
    if layout.true in ("", layout.null, layout.false) or layout.false in ("", layout.null):
        raise LayoutError(
            "true", "`true` and `false` can't be empty, and must differ from each other and `null`"
        )


def _validate_columns(layout: FileLayout) -> None:
    if not layout.header and not layout.columns:
        raise LayoutError(
            "header",
            "a file without a header must list its columns, so that a changed source can't move them",
        )
    headings: set[str] = set()
    for column in layout.columns:
        if not column.column or not column.heading.isprintable():
            raise LayoutError("columns", "a column's name can't be empty, or contain a control character")
        if layout.header and column.heading in headings:
            raise LayoutError("columns", f"two columns are named {column.heading!r}; rename one of them")
        if column.date_format and column.decimal_places is not None:
            raise LayoutError("columns", f"give {column.column!r} either `date_format` or `decimal_places`")
        headings.add(column.heading)
        _validate_format("columns", column.date_format)
        _validate_places("columns", column.decimal_places)


def _validate_format(setting: str, date_format: str) -> None:
    found = set(DATE_FIELD.findall(date_format))
    if date_format and (not found <= set(DATE_FIELDS) or not found & {"%Y", "%y"}):
        raise LayoutError(
            setting, f"a date format needs a year, and can contain only {' '.join(DATE_FIELDS)}"
        )


def _validate_places(setting: str, places: int | None) -> None:
    if places is not None and not 0 <= places <= DECIMAL_PLACES_MAX:
        raise LayoutError(setting, f"expected 0 to {DECIMAL_PLACES_MAX} decimal places")


def _resolve_encoding(layout: FileLayout) -> str:
    try:
        name = codecs.lookup(layout.encoding).name
    except (LookupError, ValueError):
        name = ""
    if not _ENCODING.fullmatch(name):
        raise LayoutError("encoding", "expected a character set, such as utf-8, utf-8-sig, ascii, or cp1252")
    if not is_encodable(layout.separator + layout.null, name):
        raise LayoutError("encoding", "it lacks a character of `separator` or `null`")
    return name


def is_encodable(text: str, encoding: str) -> bool:
    """Check whether an encoding has every character of a text. Some substitute a similar one without an error."""
    try:
        return text.encode(encoding).decode(encoding) == text
    except UnicodeError:
        return False
