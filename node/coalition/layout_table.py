"""Reads the `layout` table of a file in `recipients.toml`."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from comity.node.client.file_layout import FileLayout, LayoutColumn, LayoutError, resolve_layout
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import Field, KeyPath, TomlDocument, TomlFormat

_Text = Annotated[str, TomlFormat("a string")]
_Flag = Annotated[bool, TomlFormat("true or false")]
_Places = Annotated[int, TomlFormat("a number of digits")]
_COLUMN: Final = {
    "column": Field(_Text, required=True),
    "name": Field(_Text),
    "date_format": Field(_Text),
    "decimal_places": Field(_Places),
}
_LAYOUT: Final = {
    "separator": Field(_Text),
    "quoting": Field(
        Annotated[
            Literal["text", "minimal", "all", "none"], TomlFormat('"text", "minimal", "all", or "none"')
        ]
    ),
    "line_ending": Field(Annotated[Literal["lf", "crlf"], TomlFormat('"lf" or "crlf"')]),
    "header": Field(_Flag),
    "encoding": Field(_Text),
    "null": Field(_Text),
    "empty_as_null": Field(_Flag),
    "true": Field(_Text),
    "false": Field(_Text),
    "date_format": Field(_Text),
    "timestamp_format": Field(_Text),
    "decimal_separator": Field(Annotated[Literal[".", ","], TomlFormat('"." or ","')]),
    "decimal_places": Field(_Places),
    "columns": Field(Annotated[list[Any], TomlFormat("an array of columns")]),
}
LAYOUT_FIELD: Final = Field(Annotated[dict[str, Any], TomlFormat("a table of layout settings")])


def read_layout(document: TomlDocument, key: KeyPath, table: object, file_name: str) -> FileLayout:
    """Read the layout of the file whose entry is at `key`, and check it against the file's name."""
    layout_key = (*key, "layout")
    values = document.read(_LAYOUT, layout_key, table)
    columns: list[LayoutColumn] = []
    for index, entry in enumerate(values.pop("columns", ())):
        settings = {"column": entry} if isinstance(entry, str) else entry
        columns.append(LayoutColumn(**document.read(_COLUMN, (*layout_key, "columns", index), settings)))
    layout = FileLayout(**values, columns=columns)
    try:
        resolve_layout(layout, file_name)
    except LayoutError as exc:
        raise document.build_error((*layout_key, exc.setting), exc.problem) from None
    except ConfigError as exc:
        raise document.build_error((*key, "name"), str(exc)) from None
    return layout
