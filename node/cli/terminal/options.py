"""Declares the options and arguments that several commands share, and loads the node directory they select."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.node.cli.terminal import invocation
from comity.node.cli.terminal.output import print_warnings
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext


def declare_option(metavar: str, text: str, *names: str) -> Any:
    """Declare a CLI option that takes a value.

    The first of `names` is the option's name, which defaults to the parameter's name. The others are hidden aliases.
    """
    return typer.Option(*names, metavar=metavar, help=text)


def declare_number_option(
    minimum: float, maximum: float, text: str, *names: str, metavar: str | None = None
) -> Any:
    """Declare a CLI option whose value is a number between `minimum` and `maximum`."""
    return typer.Option(*names, min=minimum, max=maximum, metavar=metavar, help=text)


def declare_flag(name: str, text: str) -> Any:
    """Declare a CLI option without a value."""
    return typer.Option(name, help=text)


def declare_argument(metavar: str, text: str) -> Any:
    """Declare a positional CLI argument."""
    return typer.Argument(metavar=metavar, help=text)


JsonOption = Annotated[bool, declare_flag("--json", "Print the output as JSON.")]
VerboseOption = Annotated[bool, declare_flag("--verbose", "Also print details and explanations.")]
HomeOption = Annotated[
    Path | None,
    declare_option(
        "DIR", "Path to the node directory. Defaults to COMITY_HOME if set, otherwise ~/.comity.", "--home"
    ),
]
NewHomeArgument = Annotated[
    Path | None,
    declare_argument(
        "NODE_DIR",
        "Path of the node directory to create. Defaults to COMITY_HOME if set, otherwise ~/.comity.",
    ),
]
CoalitionOption = Annotated[
    str,
    typer.Option(
        "--coalition",
        metavar="NAME",
        envvar="COMITY_COALITION",
        show_envvar=False,
        help=(
            "Name or ID of the coalition to use if the node belongs to more than one. Defaults to"
            " COMITY_COALITION."
        ),
    ),
]
OrganizationKeyOption = Annotated[
    str | None,
    typer.Option(
        "--organization-key",
        metavar="KEY",
        envvar="COMITY_ORGANIZATION_KEY",
        show_envvar=False,
        help=(
            "The organization key to sign with. Pass a file path, or a URI that starts with `pkcs11:`"
            " (hardware token) or `command:` (signing program). Defaults to COMITY_ORGANIZATION_KEY if set,"
            " otherwise the key file or URI saved in the node directory. Pass `-` to read the key from"
            " standard input without storing it."
        ),
    ),
]
NewOrganizationKeyOption = Annotated[
    str | None,
    typer.Option(
        "--organization-key",
        metavar="KEY",
        envvar="COMITY_ORGANIZATION_KEY",
        show_envvar=False,
        help=(
            "Use an organization key stored outside the node directory. Pass a file path, or a URI that"
            " starts with `pkcs11:` (hardware token) or `command:` (signing program). If the file does not"
            " exist, a new key is created there. A URI is saved for later commands to use. For the URI"
            " syntax, see `comity key show --help`. Pass `-` to read the key from standard input without"
            " storing it. Defaults to COMITY_ORGANIZATION_KEY."
        ),
    ),
]
PassphraseOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Read the passphrase for an encrypted key from this file instead of prompting for it.",
        "--passphrase-file",
    ),
]
OutOption = Annotated[
    Path | None,
    declare_option(
        "FILE", "Write the signed record to this file instead of submitting it to the node.", "--out"
    ),
]
StrictOption = Annotated[
    bool, declare_flag("--strict", "Treat warnings as errors: exit with status 2 without signing anything.")
]
ForceOption = Annotated[bool, declare_flag("--force", "Overwrite the output file if it already exists.")]
DaysOption = Annotated[
    int, declare_number_option(1, 3_650, "Number of days until the signed statement expires.", "--days")
]
NodeDaysOption = Annotated[
    int, declare_number_option(1, 3_650, "Number of days until the node's certificate expires.", "--days")
]
DraftFileOption = Annotated[Path, declare_option("FILE", "Path of the coalition file to write.", "--out")]
ClosedOption = Annotated[
    bool | None,
    declare_flag(
        "--closed/--open",
        "Generate a closed policy, which exports only allowlisted columns, or an open policy, which exports"
        " any column whose name does not suggest PII. Defaults to --closed.",
    ),
]
IntentArgument = Annotated[
    str, declare_argument("INTENT", "The intent ID, or a prefix of at least 6 characters.")
]
VersionArgument = Annotated[
    str,
    declare_argument(
        "ASSET",
        "An asset name, or the ID of a materialization record (a prefix of at least 6 characters is"
        " enough). For a partner's asset, include the partner's domain, as in"
        " clinic-north.example/partner_export.",
    ),
]
VersionPartitionOption = Annotated[
    str | None,
    declare_option("KEY", "The partition key, if the asset has more than one partition.", "--partition"),
]
PersonKeyOption = Annotated[
    Path, declare_option("FILE", "Private key file of the person or agent who is signing.", "--key")
]
PersonCredentialOption = Annotated[
    str,
    declare_option(
        "CREDENTIAL",
        "The credential to use, as a file path or the ID of a credential stored on the local node.",
        "--credential",
    ),
]
RunCredentialOption = Annotated[
    str,
    declare_option(
        "ID", "ID of the credential to use. Defaults to the node's own credential.", "--credential"
    ),
]
TicketOption = Annotated[
    Path | None, declare_option("FILE", "A launch ticket file created by `comity ticket`.", "--ticket")
]
DraftPoliciesOption = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "Evaluate against this draft policy file (TOML) instead of the active policies. Repeat the option"
        " for every policy in the draft.",
        "--policy",
    ),
]
DraftTaxonomyOption = Annotated[
    Path | None,
    declare_option(
        "FILE", "Taxonomy file to use with the draft policies. Defaults to the active taxonomy.", "--taxonomy"
    ),
]


def load_signing_context(
    home: Path | None, passphrase_file: Path | None = None, coalition: str = ""
) -> SigningContext:
    """Find the running command's node directory, and return a `SigningContext` for signing records with it.

    With a read-only token, the context queries the remote node instead. This function also prints a
    warning for each unavailable coalition.
    """
    from comity.node.signing.context import SigningContext

    running_command = invocation.get_running_command()
    running_command.remote = invocation.connect_to_remote_node(home)
    signing: SigningContext
    if running_command.remote is not None:
        signing = running_command.remote.create_context(coalition)
    else:
        local_directory = invocation.find_local_node_directory(home)
        signing = replace(
            SigningContext.from_directory(local_directory or home, passphrase_file, coalition), resumes=True
        )
        running_command.is_local = local_directory is not None
    running_command.home = signing.home
    print_warnings(invocation.collect_coalition_warnings(signing.home), strict=False)
    return signing


@dataclass(frozen=True, slots=True)
class CommonOptions:
    """The CLI options that most commands share. A command receives them together in its `at` parameter."""

    home: HomeOption = None
    as_json: JsonOption = False
    coalition: CoalitionOption = ""

    @property
    def is_interactive(self) -> bool:
        """Whether the command can prompt the user, which requires a terminal and no `--json`."""
        return not self.as_json and sys.stdin.isatty()

    def load_signing_context(self, passphrase_file: Path | None = None) -> SigningContext:
        """Return the context for signing records, using the node directory and coalition that these options select."""
        return load_signing_context(self.home, passphrase_file, self.coalition)


@dataclass(frozen=True, slots=True)
class SigningOptions(CommonOptions):
    """The CLI options of a command that signs with the organization key."""

    organization_key: OrganizationKeyOption = None
    passphrase_file: PassphraseOption = None

    def load_signing_context(self, passphrase_file: Path | None = None) -> SigningContext:
        """Return the context for signing records, using `--passphrase-file` to unlock the node directory's keys."""
        return load_signing_context(self.home, passphrase_file or self.passphrase_file, self.coalition)


@dataclass(frozen=True, slots=True)
class ListOptions(CommonOptions):
    """The filter and pagination options of a list command, which `node/cli/terminal/listing.py` applies."""

    since: Annotated[
        str,
        declare_option(
            "TIME",
            "Only show entries at or after this time (UTC), such as 2026-01-31 or 2026-01-31T18:00:00.",
        ),
    ] = ""
    before: Annotated[
        str,
        declare_option(
            "TIME",
            "Only show entries before this time. To get the next page of a long list, pass the cursor printed"
            " at the end of the previous page instead of a time.",
        ),
    ] = ""
    asset: Annotated[
        str, declare_option("PATTERN", "Only show entries for assets that match this pattern.")
    ] = ""
    data_class: Annotated[
        str, declare_option("CLASS", "Only show entries for assets with this data class.", "--class")
    ] = ""
    outcome: Annotated[str, declare_option("STATUS", "Only show entries with this status.")] = ""
    person: Annotated[
        str,
        declare_option(
            "NAME",
            "Only show entries that were requested or approved by this person or agent, such as operator/me.",
        ),
    ] = ""
    member: Annotated[str, declare_option("DOMAIN", "Only show entries for this member.")] = ""
    limit: Annotated[int, declare_number_option(0, 1_000, "Maximum number of entries per page.")] = 0


def require_unused_path(out: Path | None, *others: Path, force: bool) -> None:
    """Raise `ConfigError` if a command's output file, `out`, already exists.

    Overwriting is allowed in two cases:

    - `force` is set.
    - `out` is one of `others`, the files that the command modifies anyway.
    """
    if out is None or force or out.resolve() in {path.resolve() for path in others}:
        return
    if out.exists():
        raise ConfigError(
            f"{out} already exists, so nothing was written. Use --force to overwrite it, or --out to choose"
            " a different file."
        )


def find_step_node_directory(home: Path | None) -> Path | None:
    """Return the node directory, or `None` if the environment selects a worker's node or a local node."""
    from comity.node.client.connections import HOME_VARIABLE, WORKER_VARIABLES
    from comity.node.client.local_node import LOCAL_VARIABLE
    from comity.node.node_dir.node_directory import find_node_directory

    is_local = os.environ.get(LOCAL_VARIABLE) == "1" and HOME_VARIABLE not in os.environ
    if home is None and (is_local or any(name in os.environ for name in WORKER_VARIABLES)):
        return None
    return find_node_directory(home, os.environ).path.absolute()
