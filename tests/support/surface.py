"""Snapshots Comity's public interface (CLI, local API, and Python names), for backward compatibility tests.

A snapshot is called a surface. In its text format, each callable has a line with its name. The indented lines below it
list what the callable accepts and, after `->`, what it returns:

    comity record show
      --home text
      1 required text
    GET /v1/decisions/{decision}
      -> application/json object
      token reader
      {decision} required text

`find_breaking_changes` compares two surfaces. `tests/released` contains the surface of each release.
"""

from __future__ import annotations

import dataclasses
import dis
import importlib
import inspect
import re
import typing
from collections.abc import Iterable, Iterator, Mapping
from enum import EnumType
from pathlib import Path
from types import UnionType
from typing import Any, Final, Literal, TypeAlias

import pandas as pd
import trio

import comity
from api_calls import run_solo_node
from command_line import get_root_command
from unix_session import create_unix_session

Surface: TypeAlias = dict[str, dict[str, set[str]]]
"""Maps each callable to its parameters and outputs, and each of those to its traits, such as `text` or `required`. The
name of an output starts with `-> `.
"""
WIDER_TYPES: Final = {"integer": {"number", "text"}, "number": {"text"}}
"""Maps a type to the wider types that accept all of its values. `text` is also wider than any quoted literal."""


# Text format


def format_surface(surface: Surface) -> str:
    """Serialize a snapshot of the public interface as text, with callables and parameters in sorted order."""
    lines = []
    for name, parts in sorted(surface.items()):
        lines.append(name)
        lines += [" ".join(["  " + part, *sorted(traits)]) for part, traits in sorted(parts.items())]
    return "\n".join(lines) + "\n"


def parse_surface(text: str) -> Surface:
    surface: Surface = {}
    parts: dict[str, set[str]] = {}
    for line in text.splitlines():
        if not line.startswith("  "):
            parts = surface.setdefault(line, {})
            continue
        # A quoted value can contain spaces.
        part, *traits = re.findall(r"(?:'[^']*'|\S)+", line)
        if part == "->":
            part += " " + traits.pop(0)
        parts[part] = set(traits)
    return surface


# Comparison


def find_breaking_changes(old: Surface, new: Surface) -> list[str]:
    """Return a message for each change that could break a program written against the `old` interface."""
    problems = [f"{name}: is gone" for name in old if name not in new]
    for name in old.keys() & new.keys():
        problems += [f"{name}: {problem}" for problem in _iter_breaking_changes(old[name], new[name])]
    return sorted(problems)


def _iter_breaking_changes(old: Mapping[str, set[str]], new: Mapping[str, set[str]]) -> Iterator[str]:
    for part, traits in old.items():
        if part not in new:
            yield f"{part} is gone"
        elif part.startswith("-> "):
            if more := {word for word in new[part] - traits if not _is_refinement(word, traits)}:
                yield f"{part} may be {' '.join(sorted(more))} now"
        else:
            yield from (
                f"{part} is not {word} any more" for word in traits if not _is_still_accepted(word, new[part])
            )
    for part, traits in new.items():
        if "required" in traits - old.get(part, set()):
            yield f"{part} is required now"
        for bound in (word for word in traits if word[0] in "<>" and part in old):
            if not any(_is_bound_within(word, bound) for word in old[part]):
                yield f"{part} has to be {bound} now"


def _is_refinement(word: str, before: set[str]) -> bool:
    """Check whether the response type `word` only narrows an earlier type of `anything`, or of generic `object`."""
    schema_name = word.removeprefix("[]")
    return "anything" in before or (
        schema_name[0].isupper() and word.replace(schema_name, "object") in before
    )


def _is_still_accepted(word: str, now: set[str]) -> bool:
    if word == "required" or word[0] in "<>" or word in now:
        return True
    return bool(now & WIDER_TYPES.get(word, set())) or (word[0] == "'" and "text" in now)


def _is_bound_within(old: str, new: str) -> bool:
    if old[:2] != new[:2]:
        return False
    return float(old[2:]) <= float(new[2:]) if new[0] == "<" else float(old[2:]) >= float(new[2:])


# Commands


def build_command_surface() -> Surface:
    """Describe every CLI command, including hidden aliases.

    Each option is listed under all of its spellings, and each argument under its position.
    """
    return dict(_iter_command_signatures("comity", get_root_command()))


def _iter_command_signatures(name: str, command: Any) -> Iterator[tuple[str, dict[str, set[str]]]]:
    hints = typing.get_type_hints(command.callback, include_extras=True) if command.callback else {}
    parts: dict[str, set[str]] = {}
    number = 0
    for parameter in command.params:
        traits = set(_describe_type_hint(hints[parameter.name])) if parameter.name in hints else {"flag"}
        if parameter.required:
            traits.add("required")
        if parameter.param_type_name == "argument":
            number += 1
            parts[str(number)] = traits
            continue
        if parameter.is_flag:
            traits = traits - {"truth"} | {"flag"}
        # A required option needs only one of its spellings, so the alternative spellings are not marked as required.
        parts |= {
            spelling: traits - {"required"} for spelling in (*parameter.opts[1:], *parameter.secondary_opts)
        }
        parts[parameter.opts[0]] = traits
    yield name, parts
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from _iter_command_signatures(f"{name} {word}", subcommand)


def _describe_type_hint(hint: Any) -> Iterator[str]:
    """Yield the traits that a CLI parameter's type hint implies, such as `integer`, `many`, or `>=1`."""
    kind = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if kind is typing.Annotated:
        yield from _describe_type_hint(arguments[0])
        for info in arguments[1:]:
            yield from (
                f"{sign}{bound}" for sign, bound in ((">=", info.min), ("<=", info.max)) if bound is not None
            )
    elif kind is Literal:
        yield from (f"'{value}'" for value in arguments)
    elif kind in (typing.Union, UnionType):
        for alternative in arguments:
            yield from _describe_type_hint(alternative) if alternative is not type(None) else ()
    elif kind in (list, tuple):
        yield "many"
        yield from _describe_type_hint(arguments[0])
    elif isinstance(hint, EnumType):
        alternative: Any
        for alternative in hint:
            yield f"'{alternative.value}'"
    else:
        yield {int: "integer", float: "number", bool: "truth"}.get(hint, "text")


# Local API


def build_route_surface(document: Mapping[str, Any]) -> Surface:
    """Describe the routes in an OpenAPI document, and its request and response schemas by name."""
    surface: Surface = {}
    schemas = document["components"]["schemas"]
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            parts = surface[f"{method.upper()} {path}"] = {"token": set(operation["tags"])}
            for parameter in operation.get("parameters", ()):
                mark = {"path": "{%s}", "query": "?%s"}[parameter["in"]] % parameter["name"]
                parts[mark] = _describe_schema(parameter["schema"]) | (
                    {"required"} if parameter["required"] else set()
                )
            for content in operation.get("requestBody", {}).get("content", {}).values():
                parts["body"] = _describe_schema(content["schema"])
                surface |= _collect_referenced_schemas(content["schema"], schemas, "")
            for media_type, content in operation["responses"]["200"].get("content", {}).items():
                schema = content.get("schema", {})
                parts[f"-> {media_type.partition(';')[0]}"] = _describe_schema(schema)
                surface |= _collect_referenced_schemas(schema, schemas, "-> ")
    return surface


def _collect_referenced_schemas(
    schema: Any, schemas: Any, response_prefix: str, known: Surface | None = None
) -> Surface:
    """Describe the fields of every named schema that `schema` references, directly or indirectly."""
    known = {} if known is None else known
    for name in re.findall(r"'#/components/schemas/(\w+)'", str(schema)):
        title = f"answer {name}" if response_prefix else f"request {name}"
        if title in known:
            continue
        definition = schemas[name]
        required = set() if response_prefix else set(definition.get("required", ()))
        parts = known[title] = {}
        for key, property_schema in definition["properties"].items():
            traits = _describe_schema(property_schema)
            if response_prefix:
                # Treat the enumerated values in a response as text, because there are as many of them as there are
                # causes and execution modes.
                traits = {re.sub(r"'.*'", "text", word) for word in traits}
            parts[response_prefix + key] = traits | ({"required"} if key in required else set())
        _collect_referenced_schemas(definition, schemas, response_prefix, known)
    return known


def _describe_schema(schema: Any) -> set[str]:
    """Return the traits of a JSON schema: its types and numeric bounds.

    Types look like `text` or a schema's name, or `[]text` for a list, `[0]text` for a tuple item, and `{}text` for a
    map.
    """
    if "$ref" in schema:
        return {schema["$ref"].rpartition("/")[2]}
    if "anyOf" in schema:
        return set[str]().union(*map(_describe_schema, schema["anyOf"]))
    if "enum" in schema:
        return {f"'{value}'" for value in schema["enum"]}
    if "prefixItems" in schema:
        indexed_items = enumerate(schema["prefixItems"])
        return {f"[{index}]{word}" for index, item in indexed_items for word in _describe_schema(item)}
    if "items" in schema:
        return {f"[]{word}" for word in _describe_schema(schema["items"])}
    if isinstance(schema.get("additionalProperties"), dict):
        return {f"{{}}{word}" for word in _describe_schema(schema["additionalProperties"])}
    bounds = {
        f"{sign}{schema[name]}" for name, sign in (("minimum", ">="), ("maximum", "<=")) if name in schema
    }
    kind: str = schema.get("type", "anything")
    return bounds | {{"string": "text", "boolean": "truth"}.get(kind, kind)}


async def fetch_openapi_document(directory: Path) -> Any:
    """Start a node in the empty directory `directory`, and return the OpenAPI document that it serves."""
    async with run_solo_node(directory) as node:
        token = node.home.get_token_path("reader").read_text().strip()
        session = create_unix_session(node.home.socket)
        session.headers["Authorization"] = f"Bearer {token}"
        response = await trio.to_thread.run_sync(lambda: session.get("http://node/openapi.json", timeout=10))
        return response.json()


# `--json` output


def _read_json_reference() -> str:
    """Read the reference page for `--json` output from the checkout whose code is running.

    In early releases, the page is directly in `docs`.
    """
    docs = Path(comity.__file__).parents[2] / "docs"
    page = next(path for path in (docs / "reference" / "json.md", docs / "json.md") if path.exists())
    return page.read_text(encoding="utf-8")


def list_documented_fields(command: str) -> set[str]:
    """Return the fields that the `--json` reference page lists for `command`."""
    section = _read_json_reference().partition(f"## `comity {command}`\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`[^|]+) \|", section, re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`(\w+)`", row)}


def build_json_surface() -> Surface:
    """Describe each command's `--json` fields, as listed on the reference page.

    Separate tests check that page against the commands' actual output.
    """
    commands = re.findall(r"^## `comity (.+)`$", _read_json_reference(), re.MULTILINE)
    return {
        f"comity {command} --json": {f"-> {field}": set() for field in list_documented_fields(command)}
        for command in commands
    }


# Python


def find_documented_names(pages: str) -> set[str]:
    """Return the Python names and members that the documentation text in `pages` makes public.

    A member is written like `comity.node.client.NodeClient().status`. If the pages import anything from a module, all
    of the module's `__all__` is included. Every public member of a class is included, but the members of a function's
    result are included only if the example code uses them. Names such as `comity.step` don't need an import.
    """
    code = "\n".join(re.findall(r"```python\n(.*?)```", pages, re.DOTALL))
    imported_names = {
        f"{module}.{name.strip()}"
        for module, names in re.findall(r"^from (comity[\w.]*) import (.+)$", code, re.MULTILINE)
        for name in names.split(",")
    }
    mentioned_names = set(re.findall(r"`(comity(?:\.[a-z_]+)+\.[A-Z]\w+)`", pages))
    used = set(re.findall(r"\.([a-z]\w*)", code))
    package_exports = _list_module_exports({"comity.step"})
    if package_exports.isdisjoint(re.findall(r"\bcomity\.\w+", pages)):
        package_exports = set()
    # Programs receive instances of these two classes, but never construct them.
    called_names = (
        package_exports - {"comity.Step", "comity.Version"}
        | imported_names
        | _list_module_exports(imported_names)
    )
    paths = set(called_names)
    for name in package_exports | called_names | mentioned_names | _list_module_exports(mentioned_names):
        value = _import_object(name)
        members = (
            _list_public_members(value)
            if isinstance(value, type)
            else _list_public_members(_get_return_type(value)) & used
        )
        paths |= {f"{name}().{member}" for member in members}
        # Callers construct requests but only read responses, so a response's constructor is not public.
        is_response = dataclasses.is_dataclass(value) and not name.endswith("Form")
        paths |= set() if is_response or name in package_exports else {name}
    return paths


def _list_module_exports(names: set[str]) -> set[str]:
    modules = {name.rpartition(".")[0] for name in names}
    return {
        f"{module_name}.{name}"
        for module_name in modules
        for name in getattr(importlib.import_module(module_name), "__all__", ())
    }


def build_python_surface(paths: Iterable[str], old: Surface | None = None) -> Surface:
    """Describe the parameters of the Python names in `paths`, omitting names that no longer exist.

    For an overloaded method that takes `*args`, use the first overload that is compatible with the `old` snapshot, or
    the first overload if none is compatible.
    """
    surface: Surface = {}
    for path in paths:
        name, _, member = path.partition("().")
        try:
            value = _import_object(name)
        except (ImportError, AttributeError):
            continue
        if not member:
            surface[path] = _describe_parameters(value)
        elif member in _list_public_members(_get_return_type(value)):
            attribute = getattr(_get_return_type(value), member, None)
            use: dict[str, set[str]] = {"()" if inspect.isroutine(attribute) else "value": set()}
            dispatches = inspect.isfunction(attribute) and attribute.__code__.co_flags & inspect.CO_VARARGS
            overloads = typing.get_overloads(attribute) if dispatches else ()
            signatures = [_describe_parameters(signature) | use for signature in overloads or [attribute]]
            compatible = (
                signature
                for signature in signatures
                if old and not any(_iter_breaking_changes(old[path], signature))
            )
            surface[path] = next(compatible, signatures[0])
    return surface


def _import_object(name: str) -> Any:
    module, _, last = name.rpartition(".")
    return getattr(importlib.import_module(module), last)


def _get_return_type(value: Any) -> Any:
    """Return the annotated return type of a function. Return a class or a non-callable value unchanged."""
    if isinstance(value, type) or not callable(value):
        return value
    # Evaluate only the return annotation, because parameter types may be imported only for type checkers.
    annotation = getattr(value, "__annotations__", {}).get("return")
    if not isinstance(annotation, str):
        return annotation
    # Comity imports pandas only when it builds a DataFrame, so supply `pd` here.
    return eval(annotation, value.__globals__, {"pd": pd})  # noqa: S307  an annotation from our own source


def _list_public_members(target: Any) -> set[str]:
    """Return the public attributes that the class `target` and its Comity base classes declare or set in `__init__`."""
    comity_bases = [
        base for base in getattr(target, "__mro__", ()) if base.__module__.partition(".")[0] == "comity"
    ]
    names = {name for base in comity_bases for name in (*vars(base), *getattr(base, "__annotations__", ()))}
    for kind in comity_bases:
        initializer = vars(kind).get("__init__")
        stored = dis.get_instructions(initializer) if inspect.isfunction(initializer) else ()
        names |= {step.argval for step in stored if step.opname == "STORE_ATTR"}
    return {name for name in names if not name.startswith("_")}


def _describe_parameters(value: Any) -> dict[str, set[str]]:
    # Programs only catch exceptions, and the exceptions' parameters come from Dagster's base class.
    if not callable(value) or (isinstance(value, type) and issubclass(value, Exception)):
        return {}
    parts: dict[str, set[str]] = {}
    for position, parameter in enumerate(inspect.signature(value).parameters.values()):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) or parameter.name == "self":
            continue
        traits = {"required"} if parameter.default is parameter.empty else set[str]()
        parts[parameter.name] = traits | (
            set() if parameter.kind is parameter.KEYWORD_ONLY else {f"place-{position}"}
        )
    return parts
