"""Generates the reference for the intent file of `comity exec`, from the docstrings of the structs that parse it."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator

import msgspec

from comity.steps.exec.intent_file import COMMAND_LINE_FIELDS, PlannedInput, PlannedOutput, ProcessPlan
from comity.steps.tables.formats import CsvSettings
from manual.markdown import format_table

_INTRODUCTION = """\
# Intent file

An intent file is a TOML file that describes a step for [`comity exec`](../python.md#run-any-command), including
its inputs, outputs, code, and purpose. Paths are relative to the directory that contains the file.

In the table of output keys, `separator` and all the keys after it apply only to
[CSV files](../stores-reference.md#csv-files). If you omit them, Comity detects their values automatically."""
_ATTRIBUTE = re.compile(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", re.MULTILINE)


def page() -> str:
    """Render the intent file reference page as Markdown."""
    sections = {
        "Top-level keys": _iter_key_rows(ProcessPlan),
        "Input keys": _iter_key_rows(PlannedInput),
        "Output keys": _iter_key_rows(PlannedOutput, CsvSettings),
    }
    tables = (
        f"## {title}\n\n{format_table(('Key', 'Default', 'Description'), rows)}"
        for title, rows in sections.items()
    )
    return "\n\n".join([_INTRODUCTION, *tables])


def _iter_key_rows(struct: type[msgspec.Struct], *others: type) -> Iterator[tuple[str, str, str]]:
    """Yield the key, default, and description of each field of `struct` that an intent file can set.

    Raises:
        KeyError: if neither `struct` nor `others` describes a field in its docstring.
    """
    docstrings = "\n".join(inspect.getdoc(struct_type) or "" for struct_type in (struct, *others))
    meanings = dict(_ATTRIBUTE.findall(docstrings))
    for field in msgspec.structs.fields(struct):
        if field.name not in COMMAND_LINE_FIELDS:
            has_value = field.default is False or (field.default and field.default is not msgspec.NODEFAULT)
            default = f"`{json.dumps(field.default)}`" if has_value else ""
            yield f"`{field.name}`", "required" if field.required else default, meanings[field.name]
