"""The surface that programs are written against: commands, routes of the local API, and documented Python names.

As text, each callable has a line with its name. The lines below it say what it takes and, after `->`, what it gives:

    comity record show
      --home text
      1 required text
    GET /v1/decisions/{decision}
      -> application/json object
      token reader
      {decision} required text

`breaks` compares two surfaces. `tests/released` has the surface of each release.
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
from api_calls import solo
from command_line import commands
from unix_session import unix_session

Surface: TypeAlias = dict[str, dict[str, set[str]]]
"""By callable and part: words about the part. The name of a part that is given begins with `-> `."""
WIDER: Final = {"integer": {"number", "text"}, "number": {"text"}}
"""Whoever takes one of the latter takes the former, too. Text is also wider than any quoted value."""


# Text


def written(surface: Surface) -> str:
    """The text of a surface."""
    lines = []
    for name, parts in sorted(surface.items()):
        lines.append(name)
        lines += [" ".join(["  " + part, *sorted(words)]) for part, words in sorted(parts.items())]
    return "\n".join(lines) + "\n"


def read(text: str) -> Surface:
    surface: Surface = {}
    parts: dict[str, set[str]] = {}
    for line in text.splitlines():
        if not line.startswith("  "):
            parts = surface.setdefault(line, {})
            continue
        # A quoted value may have blanks.
        part, *words = re.findall(r"(?:'[^']*'|\S)+", line)
        if part == "->":
            part += " " + words.pop(0)
        parts[part] = set(words)
    return surface


# Comparison


def breaks(old: Surface, new: Surface) -> list[str]:
    """What a program that was written against the old surface may miss in the new one."""
    problems = [f"{name}: is gone" for name in old if name not in new]
    for name in old.keys() & new.keys():
        problems += [f"{name}: {problem}" for problem in _breaks(old[name], new[name])]
    return sorted(problems)


def _breaks(old: Mapping[str, set[str]], new: Mapping[str, set[str]]) -> Iterator[str]:
    for part, words in old.items():
        if part not in new:
            yield f"{part} is gone"
        elif part.startswith("-> "):
            if more := {word for word in new[part] - words if not _described(word, words)}:
                yield f"{part} may be {' '.join(sorted(more))} now"
        else:
            yield from (f"{part} is not {word} any more" for word in words if not _taken(word, new[part]))
    for part, words in new.items():
        if "required" in words - old.get(part, set()):
            yield f"{part} is required now"
        for bound in (word for word in words if word[0] in "<>" and part in old):
            if not any(_within(word, bound) for word in old[part]):
                yield f"{part} has to be {bound} now"


def _described(word: str, before: set[str]) -> bool:
    """Whether an answer has a form now, and was any object, or anything, before."""
    form = word.removeprefix("[]")
    return "anything" in before or (form[0].isupper() and word.replace(form, "object") in before)


def _taken(word: str, now: set[str]) -> bool:
    if word == "required" or word[0] in "<>" or word in now:
        return True
    return bool(now & WIDER.get(word, set())) or (word[0] == "'" and "text" in now)


def _within(old: str, new: str) -> bool:
    if old[:2] != new[:2]:
        return False
    return float(old[2:]) <= float(new[2:]) if new[0] == "<" else float(old[2:]) >= float(new[2:])


# Commands


def command_surface() -> Surface:
    """All commands, including hidden aliases, with their options by each spelling and their arguments by number."""
    return dict(_commands("comity", commands()))


def _commands(name: str, command: Any) -> Iterator[tuple[str, dict[str, set[str]]]]:
    hints = typing.get_type_hints(command.callback, include_extras=True) if command.callback else {}
    parts: dict[str, set[str]] = {}
    number = 0
    for parameter in command.params:
        words = set(_words(hints[parameter.name])) if parameter.name in hints else {"flag"}
        if parameter.required:
            words.add("required")
        if parameter.param_type_name == "argument":
            number += 1
            parts[str(number)] = words
            continue
        if parameter.is_flag:
            words = words - {"truth"} | {"flag"}
        # One spelling is enough where an option is required.
        parts |= {
            spelling: words - {"required"} for spelling in (*parameter.opts[1:], *parameter.secondary_opts)
        }
        parts[parameter.opts[0]] = words
    yield name, parts
    for word, below in getattr(command, "commands", {}).items():
        yield from _commands(f"{name} {word}", below)


def _words(hint: Any) -> Iterator[str]:
    """What a type says of an option."""
    kind, arguments = typing.get_origin(hint), typing.get_args(hint)
    if kind is typing.Annotated:
        yield from _words(arguments[0])
        for info in arguments[1:]:
            yield from (
                f"{sign}{bound}" for sign, bound in ((">=", info.min), ("<=", info.max)) if bound is not None
            )
    elif kind is Literal:
        yield from (f"'{value}'" for value in arguments)
    elif kind in (typing.Union, UnionType):
        for alternative in arguments:
            yield from _words(alternative) if alternative is not type(None) else ()
    elif kind in (list, tuple):
        yield "many"
        yield from _words(arguments[0])
    elif isinstance(hint, EnumType):
        alternative: Any
        for alternative in hint:
            yield f"'{alternative.value}'"
    else:
        yield {int: "integer", float: "number", bool: "truth"}.get(hint, "text")


# Local API


def route_surface(document: Mapping[str, Any]) -> Surface:
    """The routes of an OpenAPI document, and the forms of requests and answers, each by the name of its schema."""
    surface: Surface = {}
    schemas = document["components"]["schemas"]
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            parts = surface[f"{method.upper()} {path}"] = {"token": set(operation["tags"])}
            for parameter in operation.get("parameters", ()):
                mark = {"path": "{%s}", "query": "?%s"}[parameter["in"]] % parameter["name"]
                parts[mark] = _kinds(parameter["schema"]) | ({"required"} if parameter["required"] else set())
            for content in operation.get("requestBody", {}).get("content", {}).values():
                parts["body"] = _kinds(content["schema"])
                surface |= _forms(content["schema"], schemas, "")
            for media_type, content in operation["responses"]["200"].get("content", {}).items():
                schema = content.get("schema", {})
                parts[f"-> {media_type.partition(';')[0]}"] = _kinds(schema)
                surface |= _forms(schema, schemas, "-> ")
    return surface


def _forms(schema: Any, schemas: Any, given: str, known: Surface | None = None) -> Surface:
    """The forms that a schema names, and those that they name."""
    known = {} if known is None else known
    for name in re.findall(r"'#/components/schemas/(\w+)'", str(schema)):
        title = f"answer {name}" if given else f"request {name}"
        if title in known:
            continue
        form = schemas[name]
        required = set() if given else set(form.get("required", ()))
        parts = known[title] = {}
        for key, below in form["properties"].items():
            words = _kinds(below)
            if given:
                # The values that an answer may have are as many as there are causes and ways.
                words = {re.sub(r"'.*'", "text", word) for word in words}
            parts[given + key] = words | ({"required"} if key in required else set())
        _forms(form, schemas, given, known)
    return known


def _kinds(schema: Any) -> set[str]:
    """Words about a schema: `text`, `StepRequest`, `[]text` for a list, `[0]text` for a tuple, `{}text` for a map."""
    if "$ref" in schema:
        return {schema["$ref"].rpartition("/")[2]}
    if "anyOf" in schema:
        return set[str]().union(*map(_kinds, schema["anyOf"]))
    if "enum" in schema:
        return {f"'{value}'" for value in schema["enum"]}
    if "prefixItems" in schema:
        places = enumerate(schema["prefixItems"])
        return {f"[{place}]{word}" for place, item in places for word in _kinds(item)}
    if "items" in schema:
        return {f"[]{word}" for word in _kinds(schema["items"])}
    if isinstance(schema.get("additionalProperties"), dict):
        return {f"{{}}{word}" for word in _kinds(schema["additionalProperties"])}
    bounds = {
        f"{sign}{schema[name]}" for name, sign in (("minimum", ">="), ("maximum", "<=")) if name in schema
    }
    kind: str = schema.get("type", "anything")
    return bounds | {{"string": "text", "boolean": "truth"}.get(kind, kind)}


async def api_document(place: Path) -> Any:
    """The OpenAPI document of a node that runs in an empty folder."""
    async with solo(place) as house:
        token = house.home.get_token_path("reader").read_text().strip()
        session = unix_session(house.home.socket)
        session.headers["Authorization"] = f"Bearer {token}"
        answer = await trio.to_thread.run_sync(lambda: session.get("http://node/openapi.json", timeout=10))
        return answer.json()


# What `--json` prints


def _json_page() -> str:
    """The page on `--json` in the checkout whose code runs. Early releases have it directly in `docs`."""
    docs = Path(comity.__file__).parents[2] / "docs"
    page = next(each for each in (docs / "reference" / "json.md", docs / "json.md") if each.exists())
    return page.read_text(encoding="utf-8")


def fields_said(command: str) -> set[str]:
    """The fields in the table of a command."""
    section = _json_page().partition(f"## `comity {command}`\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`[^|]+) \|", section, re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`(\w+)`", row)}


def json_surface() -> Surface:
    """The fields that the page on `--json` names. Tests of that page compare it with the commands."""
    commands = re.findall(r"^## `comity (.+)`$", _json_page(), re.MULTILINE)
    return {
        f"comity {each} --json": {f"-> {field}": set() for field in fields_said(each)} for each in commands
    }


# Python


def documented(pages: str) -> set[str]:
    """The Python names of pages, and what is asked of them: `comity.node.client.NodeClient().status`.

    A module of which pages import something offers its `__all__`, too. Every public member of a class may be asked
    for. A function's result counts only with the members that the code on the pages uses. Names such as
    `comity.step` need no import.
    """
    code = "\n".join(re.findall(r"```python\n(.*?)```", pages, re.DOTALL))
    imported = {
        f"{module}.{name.strip()}"
        for module, names in re.findall(r"^from (comity[\w.]*) import (.+)$", code, re.MULTILINE)
        for name in names.split(",")
    }
    named = set(re.findall(r"`(comity(?:\.[a-z_]+)+\.[A-Z]\w+)`", pages))
    used = set(re.findall(r"\.([a-z]\w*)", code))
    of_package = _offered({"comity.step"})
    if of_package.isdisjoint(re.findall(r"\bcomity\.\w+", pages)):
        of_package = set()
    # Programs get these two, and never call them.
    called = of_package - {"comity.Step", "comity.Version"} | imported | _offered(imported)
    paths = set(called)
    for name in of_package | called | named | _offered(named):
        value = _found(name)
        members = _members(value) if isinstance(value, type) else _members(_given(value)) & used
        paths |= {f"{name}().{member}" for member in members}
        # Whoever calls builds forms, and reads answers.
        is_answer = dataclasses.is_dataclass(value) and not name.endswith("Form")
        paths |= set() if is_answer or name in of_package else {name}
    return paths


def _offered(names: set[str]) -> set[str]:
    modules = {name.rpartition(".")[0] for name in names}
    return {
        f"{each}.{name}" for each in modules for name in getattr(importlib.import_module(each), "__all__", ())
    }


def python_surface(paths: Iterable[str], old: Surface | None = None) -> Surface:
    """The parameters of names. Those that are gone are left out.

    A method that takes `*args` for its overloads has the first that serves the old surface, otherwise its first.
    """
    surface: Surface = {}
    for path in paths:
        name, _, member = path.partition("().")
        try:
            value = _found(name)
        except (ImportError, AttributeError):
            continue
        if not member:
            surface[path] = _parameters(value)
        elif member in _members(_given(value)):
            held = getattr(_given(value), member, None)
            use: dict[str, set[str]] = {"()" if inspect.isroutine(held) else "value": set()}
            dispatches = inspect.isfunction(held) and held.__code__.co_flags & inspect.CO_VARARGS
            overloads = typing.get_overloads(held) if dispatches else ()
            forms = [_parameters(form) | use for form in overloads or [held]]
            serving = (form for form in forms if old and not any(_breaks(old[path], form)))
            surface[path] = next(serving, forms[0])
    return surface


def _found(name: str) -> Any:
    module, _, last = name.rpartition(".")
    return getattr(importlib.import_module(module), last)


def _given(value: Any) -> Any:
    """The class of what is there after a call."""
    if isinstance(value, type) or not callable(value):
        return value
    # The types of parameters may be known to type checkers alone.
    said = getattr(value, "__annotations__", {}).get("return")
    if not isinstance(said, str):
        return said
    # Comity imports pandas only when it makes a frame.
    return eval(said, value.__globals__, {"pd": pd})  # noqa: S307  written in our own source


def _members(of: Any) -> set[str]:
    """The attributes that our classes declare, or set in `__init__`."""
    ours = [each for each in getattr(of, "__mro__", ()) if each.__module__.partition(".")[0] == "comity"]
    names = {name for each in ours for name in (*vars(each), *getattr(each, "__annotations__", ()))}
    for kind in ours:
        made = vars(kind).get("__init__")
        stored = dis.get_instructions(made) if inspect.isfunction(made) else ()
        names |= {step.argval for step in stored if step.opname == "STORE_ATTR"}
    return {name for name in names if not name.startswith("_")}


def _parameters(value: Any) -> dict[str, set[str]]:
    # An exception is caught, and its parameters are those of Dagster's.
    if not callable(value) or (isinstance(value, type) and issubclass(value, Exception)):
        return {}
    parts: dict[str, set[str]] = {}
    for place, parameter in enumerate(inspect.signature(value).parameters.values()):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) or parameter.name == "self":
            continue
        words = {"required"} if parameter.default is parameter.empty else set[str]()
        parts[parameter.name] = words | (
            set() if parameter.kind is parameter.KEYWORD_ONLY else {f"place-{place}"}
        )
    return parts
