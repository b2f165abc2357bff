"""Generates the Python reference: public names with their signatures and docstrings, and Comity's Dagster keys."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from manual import ROOT
from manual.markdown import escape_prose, format_table

_INTRODUCTION: Final = """# Python reference

This page documents the public Python API, grouped by module. Anything not listed here is internal. For complete
examples, see the guides to [Python](../python.md), [Dagster](../dagster.md), [stores](../stores-reference.md), and
[launching runs](../launch.md)."""

_MODULES: Final[dict[str, tuple[str, ...]]] = {
    "comity": (),
    "comity.dagster_bridge": (),
    "comity.dagster_bridge.ungoverned_tests": ("ungoverned_tests",),
    "comity.node.signing.context": ("SigningContext",),
    "comity.node.signing.approvals_and_tickets": ("TicketOptions", "sign_launch_ticket"),
    "comity.node.launching.dagster_webserver": (),
}
"""The public names of each module. An empty tuple means the names in the module's `__all__`."""
_MEMBERS: Final[dict[str, tuple[str, ...]]] = {
    "Files": ("copy_approved",),
    "Step": (),
    "StepError": (),
    "SigningContext": ("from_directory", "load_credential", "load_holder_identity"),
    "Webserver": ("find", "launch", "get_run_state"),
}
"""The classes whose methods and properties are public. An empty tuple means every member without a leading underscore.
"""
_NO_PUBLIC_CONSTRUCTOR: Final = ("Step", "SigningContext", "GovernedRunLauncher", "GovernedRunCoordinator")
"""The classes that user code never instantiates, because Comity or Dagster creates their instances."""
_KEY_PACKAGES: Final = (
    "dagster_bridge",
    "steps",
    "node/client",
    "node/launching",
    "libraries",
)
"""The packages that define constants for Dagster metadata keys and tags."""

_SECTION: Final = re.compile(r"^(Args|Attributes|Raises):\n((?:(?: {4}.*)?(?:\n|\Z))*)", re.MULTILINE)
_HEADERS: Final = {
    "Args": ("Parameter", "Description"),
    "Attributes": ("Attribute", "Description"),
    "Raises": ("Raises", "Condition"),
}
_SIGNATURE_CHARS: Final = 100
"""A signature that is longer than this is formatted with one parameter per line."""


def page() -> str:
    """Render the Python reference page as Markdown."""
    parts = [_INTRODUCTION]
    titles: dict[int, str] = {}
    for module, names in _MODULES.items():
        parts += [f"## Module `{module}`", *_render_module(module, names, titles)]
    keys = format_table(
        ("Key", "Description"), [(f"`{key}`", meaning) for key, meaning in sorted(_iter_dagster_keys())]
    )
    return "\n\n".join([*parts, *_render_client(), "## Metadata and tags in Dagster", keys])


def _render_module(name: str, names: Sequence[str], shown: dict[int, str]) -> Iterator[str]:
    """Yield a Markdown section for each public function and class of a module, with functions first and errors last.

    `shown` maps the ID of each object that is already documented to its title, so that a re-export can refer to it.
    """
    module = importlib.import_module(name)
    values = {export: getattr(module, export) for export in names or module.__all__}
    callables = [export for export, value in values.items() if callable(value)]
    for symbol in sorted(
        callables, key=lambda symbol: (symbol[0].isupper(), _get_exception_depth(values[symbol]), symbol)
    ):
        value = values[symbol]
        title = f"comity.{symbol}" if name == "comity" else symbol
        # Without the suffix, `comity.Step` and `comity.step` would have the same anchor.
        yield f"### `{title}`" + (" objects" if symbol != symbol.lower() and symbol.lower() in values else "")
        if shown.setdefault(id(value), title) != title:
            yield f"An alias for `{shown[id(value)]}`."
        elif isinstance(value, type):
            yield from _render_class(title, value)
        else:
            yield from _render_function(title, value)
    if constants := [f"`{export}`" for export in values if export not in callables]:
        yield from ("### Constants", ", ".join(constants))


def _get_exception_depth(value: object) -> int:
    """Return the length of an exception class's method resolution order, or 0 for any other value."""
    return len(value.__mro__) if isinstance(value, type) and issubclass(value, Exception) else 0


def _render_function(title: str, function: Any) -> Iterator[str]:
    yield _format_code_block(_format_signature(title, function, _SIGNATURE_CHARS))
    yield from _render_docstring(function.__doc__)


def _render_class(title: str, kind: Any) -> Iterator[str]:
    options: dict[str, Any] = getattr(kind, "model_fields", {})
    if issubclass(kind, Exception):
        yield _format_code_block(f"class {kind.__name__}({kind.__base__.__name__})")
    elif not options and kind.__name__ not in _NO_PUBLIC_CONSTRUCTOR:
        yield _format_code_block(_format_signature(title, kind, _SIGNATURE_CHARS))
    yield from _render_docstring(kind.__doc__)
    for base in filter(dataclasses.is_dataclass, kind.__bases__):
        yield from (
            _render_docstring_section(match)
            for match in _SECTION.finditer(inspect.cleandoc(base.__doc__ or ""))
        )
    if options:
        rows = [
            (
                f"`{name}`",
                "required" if option.is_required() else f"`{_format_default(option.default)}`",
                option.description,
            )
            for name, option in options.items()
        ]
        yield format_table(
            ("Option", "Default", "Description"), sorted(rows, key=lambda row: row[1] != "required")
        )
    if kind.__name__ in _MEMBERS:
        members = _list_public_members(kind, _MEMBERS[kind.__name__])
        properties = [(f"`{name}`", member.__doc__ or "") for name, member in members if not callable(member)]
        if properties:
            yield format_table(("Property", "Description"), properties)
        for name, attribute in members:
            if callable(attribute):
                yield from (f"#### `{kind.__name__}.{name}`", *_render_function(name, attribute))


def _list_public_members(kind: type, names: Sequence[str] = ()) -> list[tuple[str, Any]]:
    """Return the members called `names`, or by default every public member."""
    return [(name, getattr(kind, name)) for name in names or vars(kind) if not name.startswith("_")]


def _render_client() -> Iterator[str]:
    """Yield the Markdown for the local API client, as tables because it has many small methods and types."""
    module = importlib.import_module("comity.node.client")
    values = {name: getattr(module, name) for name in module.__all__}
    client = values.pop("NodeClient")
    yield "## Module `comity.node.client`"
    yield "`comity.node.client.NodeClient` is the Python client for the [local API](local-api.md)."
    yield from ("### `NodeClient`", *_render_class("NodeClient", client))
    rows = [
        (f"`{_format_signature(name, member) if callable(member) else name}`", _get_docstring_summary(member))
        for name, member in _list_public_members(client)
    ]
    yield format_table(("Method", "Description"), rows)
    errors = {name: value for name, value in values.items() if _get_exception_depth(value)}
    rows = [(f"`{name}`", _get_docstring_summary(error)) for name, error in errors.items()]
    yield from ("### Client errors", format_table(("Error", "Description"), rows))
    api_types = {name: value for name, value in values.items() if dataclasses.is_dataclass(value)}
    fields = [
        (
            f"`{name}`",
            _get_docstring_summary(api_type),
            ", ".join(f"`{field.name}`" for field in dataclasses.fields(api_type)),
        )
        for name, api_type in api_types.items()
    ]
    yield from ("### Request and response types", format_table(("Class", "Description", "Fields"), fields))
    yield from (
        "### Other exports",
        ", ".join(f"`{name}`" for name in values if name not in errors | api_types),
    )


# Signatures


def _format_signature(name: str, function: Any, chars_max: int = 10_000) -> str:
    """Format a signature, with type annotations as they are written in the source and with default values."""
    signature = inspect.signature(function)
    parts: list[str] = []
    for parameter in signature.parameters.values():
        if parameter.name == "self" or parameter.name.startswith("_"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in parts:
            parts.append("*")
        default = "" if parameter.default is parameter.empty else f" = {_format_default(parameter.default)}"
        parts.append(f"{parameter.name}: {parameter.annotation}{default}")
    returns = "" if isinstance(function, type) else f" -> {signature.return_annotation}"
    line = f"{name}({', '.join(parts)}){returns}"
    if len(line) <= chars_max:
        return line
    return "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){returns}"])


def _format_default(default: object) -> str:
    """Format a default value as source code, including enums and factories, whose `repr` is not valid source."""
    text = repr(default).replace("'", '"')
    return text if not text.startswith("<") else str(default).replace("<factory>", "...")


def _format_code_block(text: str, language: str = "python") -> str:
    return f"```{language}\n{text}\n```"


# Docstrings


def _get_docstring_summary(value: object) -> str:
    """Return the first paragraph of an object's docstring, or an empty string if the docstring was auto-generated."""
    text = inspect.cleandoc(value.__doc__ or "").partition("\n\n")[0]
    return "" if text.startswith(f"{getattr(value, '__name__', '')}(") else text


def _render_docstring(text: str | None) -> Iterator[str]:
    """Yield a docstring as Markdown blocks, with its `Args`, `Attributes`, and `Raises` sections as tables."""
    text = inspect.cleandoc(text or "")
    start = 0
    for match in _SECTION.finditer(text):
        yield from (*_render_paragraphs(text[start : match.start()]), _render_docstring_section(match))
        start = match.end()
    yield from _render_paragraphs(text[start:])


def _render_paragraphs(text: str) -> Iterator[str]:
    for block in re.findall(r"^```.*?^```|[^\n]+(?:\n[^\n]+)*", text, re.MULTILINE | re.DOTALL):
        if block.startswith("```"):
            yield block
        elif block.startswith("    "):
            yield _format_code_block(textwrap.dedent(block), "text")
        else:
            yield "\n".join(map(escape_prose, re.split(r"\n(?=- )", block)))


def _render_docstring_section(match: re.Match[str]) -> str:
    entries = re.split(r"\n(?=\S)", textwrap.dedent(match[2]).strip())
    rows = [(f"`{name}`", meaning) for name, _, meaning in (entry.partition(": ") for entry in entries)]
    return format_table(_HEADERS[match[1]], rows)


# Dagster metadata keys and tags


def _iter_dagster_keys() -> Iterator[tuple[str, str]]:
    """Yield the value and docstring of each public constant that defines a Dagster key, such as `comity/outcome`.

    Raises:
        TypeError: if one of the constants has no docstring.
    """
    for path in (path for package in _KEY_PACKAGES for path in (ROOT / package).rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        body = ast.parse(source).body if '"comity/' in source else []
        for statement, next_statement in pairwise([*body, ast.Pass()]):
            match = re.fullmatch(r"[A-Z]\w*: Final = '(comity/\w+)'", ast.unparse(statement))
            if match is None:
                continue
            if not isinstance(next_statement, ast.Expr) or not isinstance(next_statement.value, ast.Constant):
                raise TypeError(f"{path}: add a docstring below the constant to describe {match[1]}")
            yield match[1], str(next_statement.value.value)
