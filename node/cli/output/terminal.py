"""The parts that all commands share: options, output for people and for programs, errors and exit statuses.

This module imports nothing heavy: `comity --help` takes as long as this module and Typer.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, NoReturn, ParamSpec, TypeAlias, cast

import typer
from typer.core import TyperGroup

from comity.node.cli.output import meant
from comity.node.messages.escaping import json_line, named, names_as_written, visible
from comity.protocol.errors import ComityError, ConfigError, DecodeError, StoreError, VerificationError

if TYPE_CHECKING:
    from rich.console import Console

    from comity.node.signing.hand import Hand

P = ParamSpec("P")

OK: Final = 0
NEGATIVE: Final = 1
"""It was refused, or the answer is no."""
USAGE: Final = 2
"""An option, a file or a setting is wrong."""
UNREACHABLE: Final = 3
"""The node does not answer."""

DEFERRED: Final = 75
"""Not decided yet: `sysexits.h` calls 75 a temporary failure."""

STATUSES: Final = (
    "[bold]Exit status:[/bold] 0 done; 1 refused, or the answer is no; 2 an option, a file or a setting is wrong;"
    " 3 the node does not answer."
)
EXTRAS: Final = frozenset(
    {"hypercorn", "libp2p", "multiaddr", "prometheus_client", "starlette", "structlog", "trio"}
)
"""Packages of the extra `node` that Comity alone does not install."""
WIDTH: Final = 1_000
"""Columns if the output is not a terminal, so that `grep` finds each cell of a table whole."""


def counted(number: int, noun: str) -> str:
    """A number of things in words: `1 row`, `2 rows`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def option(metavar: str, text: str, *names: str) -> Any:
    """An option with a value. Without `names` it has the name of its parameter."""
    return typer.Option(*names, metavar=metavar, help=text)


def number(least: float, most: float, text: str, *names: str, metavar: str | None = None) -> Any:
    """An option whose value is a number from `least` to `most`."""
    return typer.Option(*names, min=least, max=most, metavar=metavar, help=text)


def flag(name: str, text: str) -> Any:
    """An option without a value."""
    return typer.Option(name, help=text)


def argument(metavar: str, text: str) -> Any:
    """A value without the name of an option."""
    return typer.Argument(metavar=metavar, help=text)


JsonOption = Annotated[bool, flag("--json", "Print one JSON value for programs, instead of text for people.")]
HomeOption = Annotated[
    Path | None,
    option("DIR", "The home folder of the node. Default: COMITY_HOME, or else ~/.comity.", "--home"),
]
CoalitionOption = Annotated[
    str,
    typer.Option(
        "--coalition",
        metavar="NAME",
        envvar="COMITY_COALITION",
        show_envvar=False,
        help="The coalition that is meant, if the home has several: its name or its id. Default: COMITY_COALITION.",
    ),
]
OrganizationKeyOption = Annotated[
    Path | None,
    option("FILE", "The organization's private key, if it is kept outside the home.", "--organization-key"),
]
PassphraseOption = Annotated[
    Path | None,
    option(
        "FILE",
        "A file with the passphrase of the encrypted key. Without it the command asks for the passphrase.",
        "--passphrase-file",
    ),
]
OutOption = Annotated[
    Path | None, option("FILE", "Write the signed record to this file instead of publishing it.", "--out")
]
StrictOption = Annotated[bool, flag("--strict", "Sign nothing if there is a warning (status 2).")]
ForceOption = Annotated[bool, flag("--force", "Overwrite the output file if it exists already.")]
DaysOption = Annotated[int, number(1, 3_650, "Days for which the record is valid.", "--days")]
NodeDaysOption = Annotated[
    int, number(1, 3_650, "Days for which the certificate of the home's node is valid.", "--days")
]
DraftFileOption = Annotated[Path, option("FILE", "The coalition file to write.", "--out")]
IntentArgument = Annotated[str, argument("INTENT", "The id of the intent, or at least its first 6 digits.")]
VersionArgument = Annotated[
    str,
    argument(
        "ASSET",
        "An asset, or the id of an actuation or at least its first 6 digits. Name a partner's asset with its "
        "member, as in clinic-north.example/released.",
    ),
]
VersionPartitionOption = Annotated[
    str | None, option("KEY", "The partition, if the asset has several.", "--partition")
]
PersonKeyOption = Annotated[
    Path, option("FILE", "The private key that signs: your own, or the agent's.", "--key")
]
PersonCredentialOption = Annotated[
    str,
    option(
        "CREDENTIAL", "The credential to act under: its file, or its id at the local node.", "--credential"
    ),
]
RunCredentialOption = Annotated[
    str,
    option(
        "ID", "The id of the credential to act under. Default: the node's own credential.", "--credential"
    ),
]
TicketOption = Annotated[
    Path | None, option("FILE", "A launch ticket, as `comity ticket` writes it.", "--ticket")
]
DraftPoliciesOption = Annotated[
    list[Path] | None,
    option(
        "FILE",
        "Judge by this policy file (TOML) instead of the policies in force. Name all policies of the draft.",
        "--policy",
    ),
]
DraftTaxonomyOption = Annotated[
    Path | None, option("FILE", "The taxonomy of the draft. Default: the one in force.", "--taxonomy")
]
Json: TypeAlias = Any


def new_app(name: str = "", text: str = "") -> typer.Typer:
    """A group of commands. If it has no name, its commands join the group that it is added to."""
    return typer.Typer(
        name=name,
        help=text,
        no_args_is_help=True,
        rich_markup_mode="rich",
        add_completion=False,
        pretty_exceptions_enable=False,
    )


def command(
    group: typer.Typer, name: str, *examples: str, statuses: str = STATUSES, in_each: bool = False
) -> Callable[[Callable[P, None]], Callable[P, None]]:
    """Add a command to a group. Errors of the command become a message and an exit status.

    Args:
        examples: command lines, for its help.
        statuses: what its exit status says, for its help.
        in_each: whether the command answers people for each coalition, if several could be meant.
    """
    listed = "\n\n".join(f"[cyan]{line}[/cyan]" for line in examples)

    def add(function: Callable[P, None]) -> Callable[P, None]:
        run = _reported(_in_each(function) if in_each else function)
        group.command(name, epilog=f"[bold]Examples[/bold]\n\n{listed}\n\n{statuses}")(run)
        return run

    return add


def hand_of(home: Path | None, passphrase_file: Path | None = None, coalition: str = "") -> Hand:
    """The home that a command works with."""
    from comity.node.signing.hand import Hand

    local = meant.local_home(home)
    hand = replace(Hand.of(local or home, passphrase_file, coalition), resumes=True)
    meant.running().home, meant.running().is_local = hand.home, local is not None
    warn(meant.warnings_of(hand.home), strict=False)
    return hand


@dataclass(frozen=True, slots=True)
class Here:
    """The options of most commands. A command that has them takes them together, as its parameter `at`."""

    home: HomeOption = None
    as_json: JsonOption = False
    coalition: CoalitionOption = ""

    def hand(self, passphrase_file: Path | None = None) -> Hand:
        """The home that the command works with."""
        return hand_of(self.home, passphrase_file, self.coalition)


@dataclass(frozen=True, slots=True)
class Signer(Here):
    """The options of a command that signs with the organization's key."""

    organization_key: OrganizationKeyOption = None
    passphrase_file: PassphraseOption = None

    def hand(self, passphrase_file: Path | None = None) -> Hand:
        """The home that the command works with, and the passphrase of its keys."""
        return hand_of(self.home, passphrase_file or self.passphrase_file, self.coalition)


@dataclass(frozen=True, slots=True)
class Lister(Here):
    """The options of a command that lists entries. `cli/listing.py` applies them."""

    since: Annotated[
        str, option("TIME", "Only entries from this time on, in UTC: 2026-01-31, or 2026-01-31T18:00:00.")
    ] = ""
    before: Annotated[
        str, option("TIME", "Only entries before this time, or before the place that the last page names.")
    ] = ""
    asset: Annotated[str, option("PATTERN", "Only entries about assets that match.")] = ""
    data_class: Annotated[
        str,
        option(
            "CLASS", "Only entries about this data class; of credentials, this class of authority.", "--class"
        ),
    ] = ""
    outcome: Annotated[
        str, option("WORD", "Only entries with this outcome or state, as the list shows it.")
    ] = ""
    person: Annotated[
        str, option("NAME", "Only entries of this person or agent, such as operator/me, also as an approver.")
    ] = ""
    member: Annotated[str, option("DOMAIN", "Only entries of this member.")] = ""
    limit: Annotated[int, number(0, 1_000, "The most entries of one page.")] = 0


_SHARED: Final = {
    each.__name__: (each, dict(inspect.signature(each, eval_str=True).parameters))
    for each in (Here, Signer, Lister)
}
"""The classes that the parameter `at` of a command may have, with their options."""


@contextmanager
def naming(file: Path) -> Generator[None, None, None]:
    """Begin the message of a `ConfigError` with the name of the file."""
    try:
        yield
    except ConfigError as exc:
        raise exc if str(exc).startswith(str(file)) else ConfigError(f"{file}: {exc}") from exc


def require_free(out: Path | None, *others: Path, force: bool) -> None:
    """Check that no file is overwritten by accident. `others` are files that the command changes anyway.

    Raises:
        ConfigError: there is such a file already.
    """
    if out is None or force or out.resolve() in {each.resolve() for each in others}:
        return
    if out.exists():
        raise ConfigError(
            f"{out}: this file exists already, and nothing was written. To replace it, repeat the command with --force;"
            " or name another file with --out"
        )


# Output


def show(value: Json, as_json: bool, people: Callable[[Console], None]) -> None:  # noqa: FBT001  the switch
    """Print a value: as JSON in one line, or in words."""
    if as_json:
        print_json(value)
        return
    people(console())


def print_json(value: Json) -> None:
    """Print one JSON value for programs. Assets have the names that people gave them, which every command takes."""
    sys.stdout.write(json_line(names_as_written(value)) + "\n")
    sys.stdout.flush()


def console() -> Console:
    """The console for lines. A record cannot begin another line or move the cursor, whatever it says.

    Commands in a line get the options that they need in this home.
    """
    from rich.console import Console

    class Lines(Console):
        def print(self, *objects: Any, **options: Any) -> None:
            super().print(
                *(visible(meant.as_typed(o)) if isinstance(o, str) else o for o in objects), **options
            )

    width = None if sys.stdout.isatty() else WIDTH
    return Lines(file=sys.stdout, width=width, highlight=False, markup=False, emoji=False, soft_wrap=True)


def slot_of(asset: str, partition: str) -> str:
    """Return an asset with its partition, as commands take them: `orders@2026-12-01`."""
    return f"{asset}@{named(partition)}" if partition else asset


def warn(warnings: Sequence[str], *, strict: bool) -> None:
    """Print warnings to the error output.

    Raises:
        ConfigError: `strict` is set, and there are warnings.
    """
    if warnings and strict:
        raise ConfigError(f"nothing was signed, because of --strict: {'; '.join(warnings)}")
    for warning in warnings:
        sys.stderr.write(f"comity: warning: {visible(meant.as_typed(warning))}\n")


def table(out: Console, columns: Sequence[str], rows: Iterable[Sequence[object]], empty: str) -> None:
    """Print a table with headings, or a sentence if there are no rows."""
    from comity.node.cli.output.columns import table_lines

    cells = [[visible(str(cell)) for cell in row] for row in rows]
    if not cells:
        out.print(empty)
        return
    for line in table_lines([columns, *cells], out.width):
        out.print(meant.Verbatim(line))


def show_rows(
    rows: Sequence[Json],
    as_json: bool,  # noqa: FBT001  the switch
    columns: Sequence[str],
    cells: Callable[[Json], Sequence[object]],
    empty: str,
) -> None:
    """Print a list: as JSON, or as a table with a row for each entry."""
    show(rows, as_json, lambda out: table(out, columns, map(cells, rows), empty))


def short(record_id: str) -> str:
    """Return the beginning of an id, which is enough to tell records apart."""
    return record_id[:16]


def when(seconds: int) -> str:
    """Return a time for people, in UTC."""
    from comity.protocol.toml_values import date_of

    return date_of(seconds) if seconds else "-"


def minute(seconds: int) -> str:
    """Return a time for a cell of a table, in UTC, without its seconds. `--since` and `--before` take it."""
    return f"{when(seconds)[:16]}Z" if seconds else "-"


def own_name(asset: str, own: str) -> str:
    """Return an asset as commands take it: without the domain if the member `own` writes it, and if that is clear."""
    name = asset.removeprefix(f"{own}/")
    first = visible(name).partition("/")[0]
    return asset if "." in first or "*" in first else name


# Errors


_USAGE_ERROR: Any = typer.BadParameter.__mro__[1]
"""The exception for a wrong option. Its module depends on the release of Typer."""


class Commands(TyperGroup):
    """All commands. With `--json` a wrong option is reported as JSON, like any other error."""

    def invoke(self, ctx: Any) -> Any:
        """Run a command. If an option has a wrong value, say in our own words which values are possible."""
        try:
            return super().invoke(ctx)
        except typer.BadParameter as exc:
            if type(exc) is typer.BadParameter:
                exc.message = _number_wanted(exc.param) or exc.message.removeprefix("Value error, ")
            raise

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command. If only groups have a command of that name, the error names them."""
        try:
            return super().resolve_command(ctx, args)
        except _USAGE_ERROR as exc:
            groups = self.commands.items()
            found = [
                f"comity {group} {args[0]}"
                for group, each in groups
                if args[0] in getattr(each, "commands", ())
            ]
            if found:
                exc.message = f"No such command {args[0]!r}. Did you mean {', '.join(found)}?"
            raise

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = None,
        complete_var: str | None = None,
        standalone_mode: bool = True,  # noqa: FBT001  Typer's own signature
        windows_expand_args: bool = True,  # noqa: FBT001
        **extra: Any,
    ) -> Any:
        words = list(sys.argv[1:] if args is None else args)
        meant.begin(words)
        _flags_take_no_value(self)
        run = functools.partial(super().main, words, prog_name, complete_var)
        if "--json" not in words or not standalone_mode:
            return run(standalone_mode, windows_expand_args, **extra)
        status: Any = OK
        try:
            status = run(False, windows_expand_args, **extra)
        except _USAGE_ERROR as exc:
            message = visible(exc.format_message())
            print_json(
                {"error": {"code": "option_wrong", "message": message, "hint": "--help lists the options"}}
            )
            sys.stderr.write(f"comity: {message}\n  --help lists the options\n")
            sys.exit(USAGE)
        except typer.Abort:
            sys.exit(NEGATIVE)
        sys.exit(status if isinstance(status, int) else OK)


def _number_wanted(parameter: Any) -> str:
    """Say which numbers an option takes; empty if it takes no numbers."""
    # Earlier releases of Typer keep the limits in the parameter's type.
    limits = parameter if hasattr(parameter, "max") else getattr(parameter, "type", None)
    least, most = getattr(limits, "min", None), getattr(limits, "max", None)
    if least is None:
        return ""
    kind = "a whole number" if isinstance(least, int) else "a number"
    return f"write {kind} from {least}" + (f" to {most}" if most is not None else " on")


def _flags_take_no_value(command: Any) -> None:
    """Have help show a flag without the type that its parser gives it."""
    for parameter in command.get_params(typer.Context(command)):
        if getattr(parameter, "is_flag", False) and parameter.metavar is None:
            parameter.metavar = ""
    for each in getattr(command, "commands", {}).values():
        _flags_take_no_value(each)


def _in_each(command: Callable[P, None]) -> Callable[P, None]:
    """Wrap a command that only looks. Programs get one JSON value, so they have to name a coalition."""
    function: Callable[..., None] = command

    @functools.wraps(function)
    def run(at: Here, **given: Any) -> None:
        if at.as_json or at.coalition or given.get("file") or at.hand().home.undecided is None:
            function(at=at, **given)
            return
        from comity.node.cli.output.several import run_in_each

        run_in_each(at.hand().home, lambda one: function(at=replace(at, coalition=one), **given))

    return cast("Callable[P, None]", run)


def _reported(command: Callable[P, None]) -> Callable[P, None]:
    """Wrap a command: its errors become a message and an exit status, and its parameter `at` becomes options."""
    function: Callable[..., None] = command
    none = (None, dict[str, inspect.Parameter]())
    shared, options = _SHARED.get(str(function.__annotations__.get("at")), none)

    @functools.wraps(function)
    def run(**given: Any) -> None:
        as_json = bool(given.get("as_json"))
        if shared is not None:
            given["at"] = shared(**{name: given.pop(name) for name in options})
        try:
            function(**given)
        except ComityError as exc:
            fail(exc, as_json=as_json)
        except ModuleNotFoundError as exc:
            package = (exc.name or "").partition(".")[0]
            if package not in EXTRAS:
                raise
            needed = f"this command needs the packages of a node, and {package} is missing"
            mended = "Install them from where Comity was installed: pip install '/path/to/comity[node]'"
            fail(ConfigError(f"{needed}. {mended}"), as_json=as_json)
        except BrokenPipeError:
            # The program that reads the output has closed it, as `head` does.
            sys.stderr.close()
            raise typer.Exit(OK) from None
        except OSError as exc:
            # Any command may meet a folder of another user or a full disk, wherever it reads or writes.
            said = exc.strerror or str(exc)
            fail(ConfigError(f"{exc.filename}: {said}" if exc.filename else said), as_json=as_json)

    taken: Any = run
    if shared is not None:
        own = inspect.signature(function, eval_str=True).parameters.values()
        parameters = [*(each for each in own if each.name != "at"), *options.values()]
        taken.__signature__ = inspect.Signature(parameters)
        taken.__annotations__ = {each.name: each.annotation for each in parameters}
    # Help breaks lines at the width of the terminal, not as the source does.
    paragraphs = inspect.cleandoc(command.__doc__ or "").split("\n\n")
    taken.__doc__ = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)
    return cast("Callable[P, None]", taken)


def fail(exc: ComityError, *, as_json: bool) -> NoReturn:
    """Print an error to the error output, and for programs also to the output, and end."""
    code, message, hint = described(exc)
    message, hint = meant.as_typed(message), meant.as_typed(hint)
    if as_json:
        print_json({"error": {"code": code, "message": message, "hint": hint}})
    lines = message.split("\n") if exc.of_lines else [message]
    said = "\n".join(map(visible, lines))
    sys.stderr.write(f"comity: {said}\n" + (f"  {visible(hint)}\n" if hint else ""))
    raise typer.Exit(status_of(exc))


def described(exc: ComityError) -> tuple[str, str, str]:
    """Return code, message and hint of an error."""
    from comity.node.client import NodeError
    from comity.node.client.problems import Refused

    if isinstance(exc, NodeError | Refused):
        return exc.code, exc.message, exc.hint
    if isinstance(exc, VerificationError):
        return exc.reason, str(exc), ""
    codes: dict[type[ComityError], str] = {
        ConfigError: "config_wrong",
        DecodeError: "unreadable",
        StoreError: "store_failed",
    }
    return next((code for kind, code in codes.items() if isinstance(exc, kind)), "failed"), str(exc), ""


def status_of(exc: ComityError) -> int:
    """Return the exit status for an error."""
    from comity.node.client import FormInvalidError, NodeUnreachableError, RoleForbiddenError, TokenWrongError
    from comity.node.client.coalition_choice import UNDECIDED, UNKNOWN
    from comity.node.client.dagster_webserver import OrchestratorUnreachableError

    if isinstance(exc, NodeUnreachableError | OrchestratorUnreachableError):
        return UNREACHABLE
    if isinstance(exc, ConfigError | StoreError | TokenWrongError | RoleForbiddenError):
        return USAGE
    if isinstance(exc, FormInvalidError) and exc.code == FormInvalidError.default_code:
        return USAGE
    if described(exc)[0] in (UNDECIDED, UNKNOWN):
        return USAGE
    return NEGATIVE
