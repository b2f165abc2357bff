"""Registers CLI commands and groups with Typer, adding their help text, shared options, and error reporting."""

from __future__ import annotations

import copy
import functools
import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Final, cast, get_args

import typer
from typer.core import TyperGroup

from comity.node.cli.terminal import invocation
from comity.node.cli.terminal.command_list import COMMON_COMMANDS, GROUPS, suggest_commands
from comity.node.cli.terminal.errors import EXIT_STATUS_HELP, NEGATIVE, OK, USAGE, exit_with_error
from comity.node.cli.terminal.options import CommonOptions, ListOptions, SigningOptions, VerboseOption
from comity.node.cli.terminal.output import print_json
from comity.node.messages.commands import INSTALL_NODE_COMMAND
from comity.node.messages.escaping import escape_invisible
from comity.protocol.errors import ComityError, ConfigError

HELP_ALL: Final = "comity.help_all"
NODE_EXTRA_PACKAGES: Final = frozenset(
    {"hypercorn", "libp2p", "multiaddr", "prometheus_client", "starlette", "structlog", "trio"}
)
"""The packages that are installed only with the `node` extra."""
_DIRECTORY_COMMANDS: Final = frozenset({"audit-mode", "config check", "node doctor", "node start", "worker"})
"""The commands and groups that open the node directory's files without first checking that it exists."""


def create_command_group(name: str = "", text: str = "") -> typer.Typer:
    """Create a Typer command group. The commands of an unnamed group are merged into its parent group."""
    return typer.Typer(
        name=name,
        help=text,
        no_args_is_help=True,
        rich_markup_mode="rich",
        add_completion=False,
        pretty_exceptions_enable=False,
    )


def register_command[**P](
    group: typer.Typer,
    name: str,
    *examples: str,
    statuses: str = EXIT_STATUS_HELP,
    per_coalition: bool = False,
    option_help: Mapping[str, str] | None = None,
    forwards_arguments: bool = False,
    has_details: bool = False,
) -> Callable[[Callable[P, None]], Callable[P, None]]:
    """Return a decorator that registers a CLI command in `group`.

    The decorator also converts the command's errors to a message and an exit status.

    Args:
        examples: example command lines to show in the help.
        statuses: the help text that explains the command's exit statuses.
        per_coalition: whether to run the command once per coalition if the node has several and the user didn't choose
            one. This is never done with `--json`.
        option_help: command-specific help text for the options that commands share, by field name, such as `coalition`.
        forwards_arguments: whether unknown options, and everything after the first argument, are for another program.
        has_details: whether to add `--verbose`, without which `Console.print_details` prints nothing.
    """
    examples_text = "\n\n".join(f"[cyan]{line}[/cyan]" for line in examples)

    def decorate(function: Callable[P, None]) -> Callable[P, None]:
        run = _wrap_command(
            _wrap_for_each_coalition(function) if per_coalition else function,
            option_help or {},
            has_details=has_details,
        )
        epilog = f"[bold]Examples[/bold]\n\n{examples_text}\n\n{statuses}"
        settings = (
            {"ignore_unknown_options": True, "allow_interspersed_args": False} if forwards_arguments else None
        )
        group.command(name, epilog=epilog, context_settings=settings)(run)
        return run

    return decorate


def stub_unused_commands(group: typer.Typer, argv: Sequence[str]) -> None:
    """Replace the callback of every command that does not appear in `argv` with a stub, keeping its name and help.

    This speeds up startup, because Typer would otherwise build the options of every command on each invocation.
    """
    for command_info in group.registered_commands:
        if command_info.name not in (None, *argv):
            command_info.help = command_info.help or inspect.getdoc(command_info.callback)
            command_info.callback = _fail_if_invoked
    for subgroup in group.registered_groups:
        if subgroup.typer_instance is not None:
            stub_unused_commands(subgroup.typer_instance, argv)


def _fail_if_invoked() -> None:
    raise AssertionError("only a command specified on the command line can run")


_SHARED_OPTIONS: Final = {
    options.__name__: (options, dict(inspect.signature(options, eval_str=True).parameters))
    for options in (CommonOptions, SigningOptions, ListOptions)
}
"""The classes allowed for a command's `at` parameter, each with its options, keyed by class name."""
_VERBOSE_PARAMETER: Final = inspect.Parameter(
    "verbose", inspect.Parameter.KEYWORD_ONLY, default=False, annotation=VerboseOption
)
_USAGE_ERROR: Any = typer.BadParameter.__mro__[1]
"""The exception class for usage errors. It is looked up indirectly because its module depends on the Typer version."""


class RootCommandGroup(TyperGroup):
    """The top-level `comity` command group. With `--json`, it reports usage errors as JSON, like any other error."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        _hide_flag_metavars(self)

    def invoke(self, ctx: Any) -> Any:
        """Run a command, rewording Typer's error for an invalid option value to state the allowed values."""
        try:
            return super().invoke(ctx)
        except typer.BadParameter as exc:
            if type(exc) is typer.BadParameter:
                exc.message = _describe_number_range(exc.param) or exc.message.removeprefix("Value error, ")
            raise

    def list_commands(self, ctx: Any) -> list[str]:
        """Return the command names in the order in which the help groups list them."""
        grouped = [name for group in GROUPS.values() for name in group]
        return list(dict.fromkeys([*grouped, *super().list_commands(ctx)]))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        """Print the help with each command under its group heading. Former command names are not listed."""
        for title, group in GROUPS.items():
            for name, line in group.items():
                subcommand: Any = self.commands[name]
                subcommand.rich_help_panel = title
                subcommand.short_help = line
        shown = (
            {name for group in GROUPS.values() for name in group}
            if ctx.meta.get(HELP_ALL)
            else COMMON_COMMANDS
        )
        others = [subcommand for name, subcommand in self.commands.items() if name not in shown]
        for subcommand in others:
            subcommand.hidden = True
        try:
            super().format_help(ctx, formatter)
        finally:
            for subcommand in others:
                subcommand.hidden = False

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command specified in `args`. If it does not exist, add suggestions to the usage error."""
        try:
            return super().resolve_command(ctx, args)
        except _USAGE_ERROR as exc:
            subcommands = [
                f"{group} {name}"
                for group, subgroup in self.commands.items()
                for name in getattr(subgroup, "commands", ())
            ]
            if suggestions := suggest_commands(args[0], [*self.commands, *subcommands]):
                exc.message = f"No such command {args[0]!r}. Did you mean {', '.join(suggestions)}?"
            raise

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,  # noqa: FBT001  overrides Typer's signature
        windows_expand_args: bool = True,  # noqa: FBT001
        **extra: Any,
    ) -> Any:
        argv = list(sys.argv[1:] if args is None else args)
        invocation.set_running_command(argv)
        run = functools.partial(super().main, argv, prog_name, complete_var)
        if "--json" not in argv or not standalone_mode:
            return run(standalone_mode, windows_expand_args, **extra)
        status: Any = OK
        try:
            status = run(False, windows_expand_args, **extra)
        except _USAGE_ERROR as exc:
            message = escape_invisible(exc.format_message())
            print_json(
                {
                    "error": {
                        "code": "option_wrong",
                        "message": message,
                        "hint": ("Use --help to list the available options."),
                    }
                }
            )
            sys.stderr.write(f"comity: {message}\n  Use --help to list the available options.\n")
            sys.exit(USAGE)
        except typer.Abort:
            sys.exit(NEGATIVE)
        sys.exit(status if isinstance(status, int) else OK)


def _describe_number_range(parameter: Any) -> str:
    """Describe the range of numbers that an option accepts, or return an empty string if it has no lower limit."""
    # Older versions of Typer store the limits on the parameter's type.
    limits = parameter if hasattr(parameter, "max") else getattr(parameter, "type", None)
    minimum = getattr(limits, "min", None)
    maximum = getattr(limits, "max", None)
    if minimum is None:
        return ""
    kind = "an integer" if isinstance(minimum, int) else "a number"
    return f"expected {kind} " + (
        f"of at least {minimum}" if maximum is None else f"between {minimum} and {maximum}"
    )


def _hide_flag_metavars(command: Any) -> None:
    """Hide the value placeholder that help would show next to each flag of a command and its subcommands."""
    for parameter in command.get_params(typer.Context(command)):
        if getattr(parameter, "is_flag", False) and parameter.metavar is None:
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_metavars(subcommand)


def _wrap_for_each_coalition[**P](command: Callable[P, None]) -> Callable[P, None]:
    """Wrap a read-only command to run once per coalition, if the node has several and the user didn't choose one.

    With `--json`, the command is never repeated, so the user must choose a coalition.
    """
    function: Callable[..., None] = command

    @functools.wraps(function)
    def run_per_coalition(at: CommonOptions, **kwargs: Any) -> None:
        if (
            at.as_json
            or at.coalition
            or kwargs.get("file")
            or at.load_signing_context().home.selection_error is None
        ):
            function(at=at, **kwargs)
            return
        from comity.node.cli.terminal.each_coalition import run_for_each_coalition

        run_for_each_coalition(
            at.load_signing_context().home, lambda name: function(at=replace(at, coalition=name), **kwargs)
        )

    return cast("Callable[P, None]", run_per_coalition)


def _replace_help(parameter: inspect.Parameter, text: str) -> inspect.Parameter:
    """Return a copy of a shared option with a different help text."""
    value_type, shared = get_args(parameter.annotation)
    declaration = copy.copy(shared)
    declaration.help = text
    return parameter.replace(annotation=cast("Any", Annotated)[value_type, declaration])


def _require_directory_on_worker(at: CommonOptions | None) -> None:
    """In a worker's environment, tell the user where to run a command that needs the missing node directory."""
    needs_directory = not invocation.get_running_command().names.isdisjoint(_DIRECTORY_COMMANDS)
    if needs_directory and at is not None and at.home is None and invocation.has_worker_environment():
        at.load_signing_context().require_node_directory()


def _wrap_command[**P](
    command: Callable[P, None], option_help: Mapping[str, str], *, has_details: bool
) -> Callable[P, None]:
    """Wrap a command function to add the shared CLI options, and to report errors with an exit status.

    The function receives the shared options, such as `--json`, as a single object in its `at` parameter.
    """
    function: Callable[..., None] = command
    no_shared_options = (None, dict[str, inspect.Parameter]())
    options_class, options = _SHARED_OPTIONS.get(str(function.__annotations__.get("at")), no_shared_options)
    options = options | {name: _replace_help(options[name], text) for name, text in option_help.items()}

    @functools.wraps(function)
    def run_command(**kwargs: Any) -> None:
        as_json = bool(kwargs.get("as_json"))
        is_verbose = kwargs.pop(_VERBOSE_PARAMETER.name, False)
        invocation.get_running_command().is_brief = has_details and not (is_verbose or as_json)
        if options_class is not None:
            kwargs["at"] = options_class(**{name: kwargs.pop(name) for name in options})
        try:
            _require_directory_on_worker(kwargs.get("at"))
            function(**kwargs)
        except ComityError as exc:
            exit_with_error(exc, as_json=as_json)
        except ModuleNotFoundError as exc:
            package = (exc.name or "").partition(".")[0]
            if package not in NODE_EXTRA_PACKAGES:
                raise
            problem = f"This command requires the `node` extra (the {package} package is missing)"
            remedy = "Install it from the same source as Comity:"
            exit_with_error(
                ConfigError(f"{problem}. {remedy}", command=INSTALL_NODE_COMMAND), as_json=as_json
            )
        except BrokenPipeError:
            # The program reading the output has closed the pipe, as `head` does.
            sys.stderr.close()
            raise typer.Exit(OK) from None
        except OSError as exc:
            # Any read or write in any command can hit another user's directory or a full disk.
            reason = exc.strerror or str(exc)
            exit_with_error(
                ConfigError(f"{exc.filename}: {reason}" if exc.filename else reason), as_json=as_json
            )
        finally:
            invocation.get_running_command().is_brief = False

    wrapper: Any = run_command
    if options_class is not None or has_details:
        declared = inspect.signature(function, eval_str=True).parameters.values()
        parameters = [*(option for option in declared if option.name != "at"), *options.values()]
        if has_details:
            parameters.append(_VERBOSE_PARAMETER)
        wrapper.__signature__ = inspect.Signature(parameters)
        wrapper.__annotations__ = {option.name: option.annotation for option in parameters}
    # Unwrap the paragraphs so that help is wrapped to the terminal width instead of at the source's line breaks.
    paragraphs = inspect.cleandoc(command.__doc__ or "").split("\n\n")
    wrapper.__doc__ = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)
    return cast("Callable[P, None]", wrapper)
