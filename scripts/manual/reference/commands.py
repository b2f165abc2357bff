"""The reference of the command `comity`: the help of each command, the exit statuses and the environment variables."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final

import typer

from comity.node.cli.app import app
from comity.node.cli.terminal.command_list import GROUPS
from comity.node.cli.terminal.errors import EXIT_STATUS_HELP, EXIT_STATUS_MEANINGS
from comity.node.cli.terminal.options import CommonOptions
from manual import ROOT
from manual.markdown import prose, table

_INTRODUCTION: Final = """\
# Command reference

This page contains the help for every command, grouped as in `comity --help-all`. The
[common options](#common-options), [exit statuses](#exit-status), and [environment variables](#environment-variables)
are described at the end.

Wherever a command accepts an ID, you can pass a prefix of at least six characters. Commands and options that have been
renamed still accept their former names, which are listed in the changelog."""
_OUTPUT: Final = """\
With `--json`, a command that fails prints `{"error": {"code", "message", "hint"}}` on a single line. The `code` is
stable, so scripts can rely on it. The `message` and `hint` are human-readable and are also written to standard error.

## Output

- Control characters and invisible characters in records are printed as escape sequences, such as `\\x1b` or `\\u202e`.
- Long-running commands show a progress line on standard error. The line appears only in a terminal, and never with
  `--json`.
- `intent list`, `decision list`, `waiting`, and `credential revocations` print the 200 most recent entries. If there
  are more, the last line of output shows the value to pass to `--before` to get the next page."""
_PACKAGES: Final = ("node", "steps", "dagster_bridge")
_VARIABLE: Final = re.compile(r'^\w+: Final = "COMITY_[A-Z_]+"', re.MULTILINE)
_FOR_USERS: Final = "Environment variable: "
_OPTION: Final = re.compile(r"`[^`]*`|(?<![\w-])(--[a-z][a-z-]*|COMITY_[A-Z_]+|__[A-Z_]+)")
_COMMON: Final = frozenset(CommonOptions.__dataclass_fields__)
_HEADER: Final = ("Argument or option", "Description")


def page() -> str:
    """Return the page."""
    root: Any = typer.main.get_command(app)
    lines = [
        (title, f"[`{name}`](#comity-{name})", line)
        for title, group in GROUPS.items()
        for name, line in group.items()
    ]
    parts = [_INTRODUCTION, table(("Group", "Command", "Description"), lines)]
    for title, group in GROUPS.items():
        parts.append(f"## {title}")
        for name in group:
            parts += _section(f"comity {name}", root.commands[name], "###")
    common = [_row(param) for param in root.commands["waiting"].params if _is_common(param)]
    statuses = [(str(status), *meaning) for status, meaning in EXIT_STATUS_MEANINGS.items()]
    parts += ["## Common options", table(_HEADER, common)]
    parts += ["## Exit status", table(("Status", "Meaning", "Examples"), statuses), _OUTPUT]
    parts += ["## Environment variables", table(("Variable", "Description"), sorted(_variables()))]
    parts.append("`comity exec` sets [additional variables](../exec.md) for the command it runs.")
    return "\n\n".join(parts)


def _section(name: str, command: Any, level: str) -> Iterator[str]:
    """The paragraphs about a command, or about a group and its commands."""
    yield f"{level} {name}"
    yield from map(_text, command.help.split("\n\n"))
    if hasattr(command, "commands"):
        for word, subcommand in command.commands.items():
            if not subcommand.hidden:
                yield from _section(f"{name} {word}", subcommand, f"{level}#")
        return
    usage = [_usage(param) for param in command.params if param.required or _is_argument(param)]
    yield f"```text\n{' '.join([name, '[OPTIONS]', *usage])}\n```"
    if rows := [_row(param) for param in command.params if not _is_common(param)]:
        yield table(_HEADER, rows)
    common = ", ".join(f"`{param.opts[0]}`" for param in command.params if _is_common(param))
    yield f"[Common options](#common-options): {common}."
    yield "Examples:"
    _, *examples, statuses = command.epilog.split("\n\n")
    yield "\n".join(["```sh", *map(_unmarked, examples), "```"])
    if statuses != EXIT_STATUS_HELP:
        yield _text(statuses)


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _is_common(parameter: Any) -> bool:
    return parameter.name in _COMMON and not _is_argument(parameter)


def _usage(parameter: Any) -> str:
    """A parameter as it is typed."""
    if _is_argument(parameter):
        name = str(parameter.metavar or parameter.name.upper())
        if name.startswith("["):
            return name
        return (name if parameter.required else f"[{name}]") + (
            "" if parameter.nargs == 1 or name.endswith("...") else "..."
        )
    names = ", ".join([*parameter.opts[:1], *parameter.secondary_opts[:1]])
    if parameter.is_flag:
        return names
    return f"{names} {parameter.metavar or ('N' if _range(parameter) else parameter.opts[0].lstrip('-').upper())}"


def _range(parameter: Any) -> str:
    least, most = parameter.min, parameter.max
    if least is None:
        return ""
    return (
        f"Must be at least {_plain(least)}."
        if most is None
        else f"Must be between {_plain(least)} and {_plain(most)}."
    )


def _plain(value: object) -> str:
    return str(value).removesuffix(".0")


def _row(parameter: Any) -> tuple[str, str]:
    sentences = [_coded(parameter.help), _range(parameter)]
    if choices := parameter.type_descriptor.choices:
        sentences.append(f"Possible values: {', '.join(f'`{choice}`' for choice in choices)}.")
    if parameter.required:
        sentences.append("Required.")
    elif (default := parameter.default) and not parameter.is_flag:
        values = default if parameter.multiple else [default]
        sentences.append(f"Defaults to {', '.join(f'`{_plain(value)}`' for value in values)}.")
    return f"`{_usage(parameter)}`", " ".join(filter(None, sentences))


def _unmarked(text: str) -> str:
    """A text of the help without its colours."""
    return re.sub(r"\[/?(bold|cyan)\]", "", text).replace("\\[", "[")


def _coded(text: str) -> str:
    """A text of the help with its options and variables as code."""
    return _OPTION.sub(lambda match: f"`{match[1]}`" if match[1] else match[0], _unmarked(text))


def _text(paragraph: str) -> str:
    return prose(_coded(paragraph))


def _variables() -> Iterator[tuple[str, str]]:
    """The variables that users set: the constants that name one, and whose docstring says so."""
    named, described = set[str](), set[str]()
    for path in (path for package in _PACKAGES for path in (ROOT / package).rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for first, then in pairwise(ast.parse(source).body) if _VARIABLE.search(source) else ():
            if not isinstance(first, ast.AnnAssign) or not (name := _string(first)).startswith("COMITY_"):
                continue
            named.add(name)
            if isinstance(then, ast.Expr):
                described.add(name)
                if (text := _string(then).removeprefix(_FOR_USERS)) != _string(then):
                    yield f"`{name}`", text[0].upper() + text[1:]
    if named != described:
        raise ValueError(
            f"the constants for these environment variables need a docstring: {sorted(named - described)}"
        )


def _string(statement: ast.AnnAssign | ast.Expr) -> str:
    return str(statement.value.value) if isinstance(statement.value, ast.Constant) else ""
