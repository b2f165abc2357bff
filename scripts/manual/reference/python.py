"""The public Python names with their signatures and docstrings, and Comity's keys in Dagster."""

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
from manual.markdown import prose, table

_INTRODUCTION: Final = """# Python reference

This page documents the public Python API, grouped by module. Anything not listed here is internal. For examples, see
the guides to [Python](../python.md), [Dagster](../dagster.md), [stores](../stores.md), and
[launching runs](../launch.md)."""

_MODULES: Final[dict[str, tuple[str, ...]]] = {
    "comity": (),
    "comity.dagster_bridge": (),
    "comity.dagster_bridge.ungoverned_tests": ("ungoverned_tests",),
    "comity.node.signing.context": ("Hand",),
    "comity.node.signing.approvals_and_tickets": ("TicketWords", "launch_ticket"),
    "comity.node.launching.dagster_webserver": (),
}
"""The public names of each module. If none are listed, they are those of its `__all__`."""
_MEMBERS: Final[dict[str, tuple[str, ...]]] = {
    "Files": ("copy_approved",),
    "Step": (),
    "StepError": (),
    "Hand": ("of", "credential", "holder"),
    "Webserver": ("find", "launch", "state"),
}
"""The classes whose methods and properties are public. If none are listed, all without an underscore are."""
_NOT_CALLED: Final = ("Step", "Hand", "GovernedRunLauncher", "GovernedRunCoordinator")
"""The classes that no program calls: Comity or Dagster makes their objects."""
_KEYS_IN: Final = (
    "dagster_bridge",
    "steps",
    "node/client",
    "node/launching",
    "node/sql_tracing",
    "node/data_subjects",
)
"""The packages with constants that name a metadata key or a tag."""

_SECTION: Final = re.compile(r"^(Args|Attributes|Raises):\n((?:(?: {4}.*)?(?:\n|\Z))*)", re.MULTILINE)
_HEADERS: Final = {
    "Args": ("Parameter", "Description"),
    "Attributes": ("Attribute", "Description"),
    "Raises": ("Raises", "Condition"),
}
_SIGNATURE_CHARS: Final = 100
"""A longer signature has a line for each parameter."""


def page() -> str:
    """Return the page."""
    parts = [_INTRODUCTION]
    shown: dict[int, str] = {}
    for module, names in _MODULES.items():
        parts += [f"## Module `{module}`", *_module(module, names, shown)]
    keys = table(("Key", "Description"), [(f"`{key}`", meaning) for key, meaning in sorted(_keys())])
    return "\n\n".join([*parts, *_client(), "## Metadata and tags in Dagster", keys])


def _module(name: str, names: Sequence[str], shown: dict[int, str]) -> Iterator[str]:
    """A section for each function and class: functions first, errors last. `shown` has the titles so far."""
    module = importlib.import_module(name)
    values = {export: getattr(module, export) for export in names or module.__all__}
    called = [export for export, value in values.items() if callable(value)]
    for symbol in sorted(
        called, key=lambda symbol: (symbol[0].isupper(), _error_depth(values[symbol]), symbol)
    ):
        value, title = values[symbol], f"comity.{symbol}" if name == "comity" else symbol
        # `comity.Step` and `comity.step` would have one anchor.
        yield f"### `{title}`" + (" objects" if symbol != symbol.lower() and symbol.lower() in values else "")
        if shown.setdefault(id(value), title) != title:
            yield f"An alias for `{shown[id(value)]}`."
        elif isinstance(value, type):
            yield from _class(title, value)
        else:
            yield from _function(title, value)
    if constants := [f"`{export}`" for export in values if export not in called]:
        yield from ("### Constants", ", ".join(constants))


def _error_depth(value: object) -> int:
    """The number of base classes of an error; 0 for any other value."""
    return len(value.__mro__) if isinstance(value, type) and issubclass(value, Exception) else 0


def _function(title: str, function: Any) -> Iterator[str]:
    yield _code(_signature(title, function, _SIGNATURE_CHARS))
    yield from _docstring(function.__doc__)


def _class(title: str, kind: Any) -> Iterator[str]:
    options: dict[str, Any] = getattr(kind, "model_fields", {})
    if issubclass(kind, Exception):
        yield _code(f"class {kind.__name__}({kind.__base__.__name__})")
    elif not options and kind.__name__ not in _NOT_CALLED:
        yield _code(_signature(title, kind, _SIGNATURE_CHARS))
    yield from _docstring(kind.__doc__)
    for base in filter(dataclasses.is_dataclass, kind.__bases__):
        yield from (_section(match) for match in _SECTION.finditer(inspect.cleandoc(base.__doc__ or "")))
    if options:
        rows = [
            (
                f"`{name}`",
                "required" if option.is_required() else f"`{_value(option.default)}`",
                option.description,
            )
            for name, option in options.items()
        ]
        yield table(("Option", "Default", "Description"), sorted(rows, key=lambda row: row[1] != "required"))
    if kind.__name__ in _MEMBERS:
        members = _members(kind, _MEMBERS[kind.__name__])
        properties = [(f"`{name}`", member.__doc__ or "") for name, member in members if not callable(member)]
        if properties:
            yield table(("Property", "Description"), properties)
        for name, attribute in members:
            if callable(attribute):
                yield from (f"#### `{kind.__name__}.{name}`", *_function(name, attribute))


def _members(kind: type, names: Sequence[str] = ()) -> list[tuple[str, Any]]:
    return [(name, getattr(kind, name)) for name in names or vars(kind) if not name.startswith("_")]


def _client() -> Iterator[str]:
    """The client of the local API, in tables: it has many small methods and forms."""
    module = importlib.import_module("comity.node.client")
    values = {name: getattr(module, name) for name in module.__all__}
    client = values.pop("NodeClient")
    yield "## Module `comity.node.client`"
    yield "`comity.node.client.NodeClient` is the Python client for the [local API](local-api.md)."
    yield from ("### `NodeClient`", *_class("NodeClient", client))
    rows = [
        (f"`{_signature(name, member) if callable(member) else name}`", _summary(member))
        for name, member in _members(client)
    ]
    yield table(("Method", "Description"), rows)
    errors = {name: value for name, value in values.items() if _error_depth(value)}
    rows = [(f"`{name}`", _summary(error)) for name, error in errors.items()]
    yield from ("### Client errors", table(("Error", "Description"), rows))
    forms = {name: value for name, value in values.items() if dataclasses.is_dataclass(value)}
    fields = [
        (f"`{name}`", _summary(form), ", ".join(f"`{field.name}`" for field in dataclasses.fields(form)))
        for name, form in forms.items()
    ]
    yield from ("### Request and response types", table(("Class", "Description", "Fields"), fields))
    yield from ("### Other exports", ", ".join(f"`{name}`" for name in values if name not in errors | forms))


# Signatures


def _signature(name: str, function: Any, chars_max: int = 10_000) -> str:
    """A call with the types as the source spells them, and the values of the defaults."""
    signature = inspect.signature(function)
    parts: list[str] = []
    for parameter in signature.parameters.values():
        if parameter.name == "self" or parameter.name.startswith("_"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in parts:
            parts.append("*")
        default = "" if parameter.default is parameter.empty else f" = {_value(parameter.default)}"
        parts.append(f"{parameter.name}: {parameter.annotation}{default}")
    gives = "" if isinstance(function, type) else f" -> {signature.return_annotation}"
    line = f"{name}({', '.join(parts)}){gives}"
    if len(line) <= chars_max:
        return line
    return "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){gives}"])


def _value(default: object) -> str:
    """A default as source. Enums and factories have no such `repr`."""
    text = repr(default).replace("'", '"')
    return text if not text.startswith("<") else str(default).replace("<factory>", "...")


def _code(text: str, language: str = "python") -> str:
    return f"```{language}\n{text}\n```"


# Docstrings


def _summary(value: object) -> str:
    """The first paragraph of a docstring; empty if Python or `dataclass` has written it."""
    text = inspect.cleandoc(value.__doc__ or "").partition("\n\n")[0]
    return "" if text.startswith(f"{getattr(value, '__name__', '')}(") else text


def _docstring(text: str | None) -> Iterator[str]:
    """The blocks of a docstring. Its sections become tables."""
    text = inspect.cleandoc(text or "")
    start = 0
    for match in _SECTION.finditer(text):
        yield from (*_paragraphs(text[start : match.start()]), _section(match))
        start = match.end()
    yield from _paragraphs(text[start:])


def _paragraphs(text: str) -> Iterator[str]:
    for block in re.findall(r"^```.*?^```|[^\n]+(?:\n[^\n]+)*", text, re.MULTILINE | re.DOTALL):
        if block.startswith("```"):
            yield block
        elif block.startswith("    "):
            yield _code(textwrap.dedent(block), "text")
        else:
            yield "\n".join(map(prose, re.split(r"\n(?=- )", block)))


def _section(match: re.Match[str]) -> str:
    entries = re.split(r"\n(?=\S)", textwrap.dedent(match[2]).strip())
    rows = [(f"`{name}`", meaning) for name, _, meaning in (entry.partition(": ") for entry in entries)]
    return table(_HEADERS[match[1]], rows)


# Keys in Dagster


def _keys() -> Iterator[tuple[str, str]]:
    """Each public constant whose value is a key such as `comity/outcome`, with the words below it.

    Raises:
        TypeError: a constant has no such words.
    """
    for path in (path for package in _KEYS_IN for path in (ROOT / package).rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        body = ast.parse(source).body if '"comity/' in source else []
        for statement, below in pairwise([*body, ast.Pass()]):
            match = re.fullmatch(r"[A-Z]\w*: Final = '(comity/\w+)'", ast.unparse(statement))
            if match is None:
                continue
            if not isinstance(below, ast.Expr) or not isinstance(below.value, ast.Constant):
                raise TypeError(f"{path}: add a docstring below the constant to describe {match[1]}")
            yield match[1], str(below.value.value)
