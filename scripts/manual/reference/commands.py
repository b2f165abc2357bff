"""Generates the `comity` command reference: each command's help, the exit statuses, and environment variables."""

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
from manual.markdown import escape_prose, format_table

_INTRODUCTION: Final = """\
# Command reference

This page contains the help for every command, grouped as in `comity --help-all`. The
[common options](#common-options), [exit statuses](#exit-status), and [environment variables](#environment-variables)
are described at the end.

Wherever a command accepts an ID, you can pass a prefix of at least six characters. If a script uses a name that isn't
listed here, see [Renamed commands and options](../upgrade.md#renamed-commands-and-options)."""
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
_USER_VARIABLE_PREFIX: Final = "Environment variable: "
_OPTION: Final = re.compile(r"`[^`]*`|(?<![\w-])(--[a-z][a-z-]*|COMITY_[A-Z_]+|__[A-Z_]+)")
_COMMON: Final = frozenset(CommonOptions.__dataclass_fields__)
_HEADER: Final = ("Argument or option", "Description")


def page() -> str:
    """Render the command reference page as Markdown."""
    root: Any = typer.main.get_command(app)
    lines = [
        (title, f"[`{name}`](#comity-{name})", line)
        for title, group in GROUPS.items()
        for name, line in group.items()
    ]
    parts = [_INTRODUCTION, format_table(("Group", "Command", "Description"), lines)]
    for title, group in GROUPS.items():
        parts.append(f"## {title}")
        for name in group:
            parts += _render_command(f"comity {name}", root.commands[name], "###")
    common = [
        _build_parameter_row(param) for param in root.commands["waiting"].params if _is_common_option(param)
    ]
    statuses = [(str(status), *meaning) for status, meaning in EXIT_STATUS_MEANINGS.items()]
    parts += ["## Common options", format_table(_HEADER, common)]
    parts += ["## Exit status", format_table(("Status", "Meaning", "Examples"), statuses), _OUTPUT]
    parts += [
        "## Environment variables",
        format_table(("Variable", "Description"), sorted(_iter_environment_variables())),
    ]
    parts.append(
        "`comity exec` sets [additional variables](../python.md#run-any-command) for the command it runs."
    )
    return "\n\n".join(parts)


def _render_command(name: str, command: Any, level: str) -> Iterator[str]:
    """Yield the Markdown blocks for a command, or for a command group and its subcommands."""
    yield f"{level} {name}"
    yield from map(_format_help_paragraph, command.help.split("\n\n"))
    if hasattr(command, "commands"):
        for subcommand_name, subcommand in command.commands.items():
            if not subcommand.hidden:
                yield from _render_command(f"{name} {subcommand_name}", subcommand, f"{level}#")
        return
    usage = [
        _format_parameter_usage(param) for param in command.params if param.required or _is_argument(param)
    ]
    yield f"```text\n{' '.join([name, '[OPTIONS]', *usage])}\n```"
    if rows := [_build_parameter_row(param) for param in command.params if not _is_common_option(param)]:
        yield format_table(_HEADER, rows)
    common = ", ".join(f"`{param.opts[0]}`" for param in command.params if _is_common_option(param))
    yield f"[Common options](#common-options): {common}."
    yield "Examples:"
    _, *examples, statuses = command.epilog.split("\n\n")
    yield "\n".join(["```sh", *map(_strip_markup, examples), "```"])
    if statuses != EXIT_STATUS_HELP:
        yield _format_help_paragraph(statuses)


def _is_argument(parameter: Any) -> bool:
    return bool(parameter.param_type_name == "argument")


def _is_common_option(parameter: Any) -> bool:
    return parameter.name in _COMMON and not _is_argument(parameter)


def _format_parameter_usage(parameter: Any) -> str:
    """Format an argument or option as it would be typed on the command line."""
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
    metavar = parameter.metavar or (
        "N" if _describe_range(parameter) else parameter.opts[0].lstrip("-").upper()
    )
    return f"{names} {metavar}"


def _describe_range(parameter: Any) -> str:
    minimum = parameter.min
    maximum = parameter.max
    if minimum is None:
        return ""
    return (
        f"Must be at least {_format_value(minimum)}."
        if maximum is None
        else f"Must be between {_format_value(minimum)} and {_format_value(maximum)}."
    )


def _format_value(value: object) -> str:
    return str(value).removesuffix(".0")


def _build_parameter_row(parameter: Any) -> tuple[str, str]:
    sentences = [_format_options_as_code(parameter.help), _describe_range(parameter)]
    if choices := parameter.type_descriptor.choices:
        sentences.append(f"Possible values: {', '.join(f'`{choice}`' for choice in choices)}.")
    if parameter.required:
        sentences.append("Required.")
    elif (default := parameter.default) and not parameter.is_flag:
        values = default if parameter.multiple else [default]
        sentences.append(f"Defaults to {', '.join(f'`{_format_value(value)}`' for value in values)}.")
    return f"`{_format_parameter_usage(parameter)}`", " ".join(filter(None, sentences))


def _strip_markup(text: str) -> str:
    """Remove the color and bold markup from a help string."""
    return re.sub(r"\[/?(bold|cyan)\]", "", text).replace("\\[", "[")


def _format_options_as_code(text: str) -> str:
    """Strip the markup from a help string, and wrap its options and environment variables in backticks."""
    return _OPTION.sub(lambda match: f"`{match[1]}`" if match[1] else match[0], _strip_markup(text))


def _format_help_paragraph(paragraph: str) -> str:
    return escape_prose(_format_options_as_code(paragraph))


def _iter_environment_variables() -> Iterator[tuple[str, str]]:
    """Yield the name and description of each environment variable that users can set.

    The variables are the `COMITY_*` string constants in the source whose docstrings start with "Environment variable:
    ".
    """
    declared = set[str]()
    described = set[str]()
    for path in (path for package in _PACKAGES for path in (ROOT / package).rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for statement, next_statement in pairwise(ast.parse(source).body) if _VARIABLE.search(source) else ():
            if not isinstance(statement, ast.AnnAssign) or not (
                name := _get_constant_text(statement)
            ).startswith("COMITY_"):
                continue
            declared.add(name)
            if isinstance(next_statement, ast.Expr):
                described.add(name)
                if (
                    text := _get_constant_text(next_statement).removeprefix(_USER_VARIABLE_PREFIX)
                ) != _get_constant_text(next_statement):
                    yield f"`{name}`", text[0].upper() + text[1:]
    if declared != described:
        raise ValueError(
            f"the constants for these environment variables need a docstring: {sorted(declared - described)}"
        )


def _get_constant_text(statement: ast.AnnAssign | ast.Expr) -> str:
    return str(statement.value.value) if isinstance(statement.value, ast.Constant) else ""
