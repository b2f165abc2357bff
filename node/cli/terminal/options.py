"""The options and arguments that several commands share, and the home that they choose."""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.node.cli.terminal import invocation
from comity.node.cli.terminal.output import warn
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.hand import Hand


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
    option("DIR", "The node directory. Default: COMITY_HOME, or else ~/.comity.", "--home"),
]
NewHomeArgument = Annotated[
    Path | None, argument("HOME", "The node directory to create. Default: COMITY_HOME, or else ~/.comity.")
]
CoalitionOption = Annotated[
    str,
    typer.Option(
        "--coalition",
        metavar="NAME",
        envvar="COMITY_COALITION",
        show_envvar=False,
        help="The coalition to use, if the node has several: its name or its id. Default: COMITY_COALITION.",
    ),
]
OrganizationKeyOption = Annotated[
    str | None,
    typer.Option(
        "--organization-key",
        metavar="KEY",
        envvar="COMITY_ORGANIZATION_KEY",
        show_envvar=False,
        help="The organization's key: a file, or a pkcs11: or command: address. Default: COMITY_ORGANIZATION_KEY, or"
        " else the key that the node directory holds or remembers.",
    ),
]
NewOrganizationKeyOption = Annotated[
    str | None,
    typer.Option(
        "--organization-key",
        metavar="KEY",
        envvar="COMITY_ORGANIZATION_KEY",
        show_envvar=False,
        help="The organization's key, outside the node directory. A file is made if it does not exist. A pkcs11: or"
        " command: address is remembered (comity key show --help). Default: COMITY_ORGANIZATION_KEY.",
    ),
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
    int, number(1, 3_650, "Days for which the certificate of this node is valid.", "--days")
]
DraftFileOption = Annotated[Path, option("FILE", "The coalition file to write.", "--out")]
ClosedOption = Annotated[
    bool | None,
    flag(
        "--closed/--open",
        "Propose rules under which only listed columns leave, or any column without a personal name. The default is"
        " --closed at a terminal, and --open in a script.",
    ),
]
IntentArgument = Annotated[str, argument("INTENT", "The id of the intent, or at least its first 6 digits.")]
VersionArgument = Annotated[
    str,
    argument(
        "ASSET",
        "An asset, or the id of a materialization record or at least its first 6 digits. Name a partner's asset with"
        " its member, as in clinic-north.example/released.",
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


def hand_of(home: Path | None, passphrase_file: Path | None = None, coalition: str = "") -> Hand:
    """The home that a command works with."""
    from comity.node.signing.hand import Hand

    local = invocation.local_home(home)
    hand = replace(Hand.of(local or home, passphrase_file, coalition), resumes=True)
    invocation.running().home, invocation.running().is_local = hand.home, local is not None
    warn(invocation.warnings_of(hand.home), strict=False)
    return hand


@dataclass(frozen=True, slots=True)
class CommonOptions:
    """The options of most commands. A command that has them takes them together, as its parameter `at`."""

    home: HomeOption = None
    as_json: JsonOption = False
    coalition: CoalitionOption = ""

    @property
    def can_ask(self) -> bool:
        """Whether a person is there to answer a question."""
        return not self.as_json and sys.stdin.isatty()

    def hand(self, passphrase_file: Path | None = None) -> Hand:
        """The home that the command works with."""
        return hand_of(self.home, passphrase_file, self.coalition)


@dataclass(frozen=True, slots=True)
class SigningOptions(CommonOptions):
    """The options of a command that signs with the organization's key."""

    organization_key: OrganizationKeyOption = None
    passphrase_file: PassphraseOption = None

    def hand(self, passphrase_file: Path | None = None) -> Hand:
        """The home that the command works with, and the passphrase of its keys."""
        return hand_of(self.home, passphrase_file or self.passphrase_file, self.coalition)


@dataclass(frozen=True, slots=True)
class ListOptions(CommonOptions):
    """The options of a command that lists entries. `listing.py` applies them."""

    since: Annotated[
        str, option("TIME", "Only entries from this time on, in UTC: 2026-01-31, or 2026-01-31T18:00:00.")
    ] = ""
    before: Annotated[
        str,
        option("TIME", "Only entries before this time, or before the position that the previous page names."),
    ] = ""
    asset: Annotated[str, option("PATTERN", "Only entries about assets that match.")] = ""
    data_class: Annotated[
        str,
        option(
            "CLASS",
            "Only entries about this data class, or credentials with this class of authority. A decision has the"
            " classes that its assets had at that time.",
            "--class",
        ),
    ] = ""
    outcome: Annotated[
        str,
        option(
            "WORD",
            "Only entries with this state, as the list shows it, or this outcome: execute, restrict, defer or refuse."
            " For a partner's undecided intent, the outcome is your organization's vote.",
        ),
    ] = ""
    person: Annotated[
        str, option("NAME", "Only entries of this person or agent, such as operator/me, also as an approver.")
    ] = ""
    member: Annotated[str, option("DOMAIN", "Only entries of this member.")] = ""
    limit: Annotated[int, number(0, 1_000, "The maximum number of entries on one page.")] = 0


def require_free(out: Path | None, *others: Path, force: bool) -> None:
    """Refuse an existing file `out`, except with `force` or among `others`, which the command changes anyway."""
    if out is None or force or out.resolve() in {path.resolve() for path in others}:
        return
    if out.exists():
        raise ConfigError(
            f"{out}: this file exists already, and nothing was written. To replace it, repeat the command with --force;"
            " or name another file with --out"
        )


def wants_closed(closed: bool | None, *, as_json: bool) -> bool:  # noqa: FBT001  # the value of an option
    """Whether to propose a closed policy. A script that names neither has exports that must go on running."""
    if closed is not None:
        return closed
    return not as_json and sys.stdin.isatty()
