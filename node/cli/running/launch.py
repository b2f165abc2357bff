"""The `comity launch` command, which launches a Dagster run with a ticket signed by a person's or an agent's key."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, cast

import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE
from comity.node.cli.terminal.options import (
    CommonOptions,
    PassphraseOption,
    PersonCredentialOption,
    PersonKeyOption,
    StrictOption,
    declare_argument,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import print_warnings, show_lines
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.launching.dagster_webserver import RunState, Webserver

app = create_command_group()

POLL_INTERVAL_S: Final = 1.0
CONFIG_BYTES_MAX: Final = 1_048_576
HEADERS_VARIABLE: Final = "COMITY_DAGSTER_HEADERS"
"""Environment variable: HTTP headers for `comity launch` to send to the Dagster webserver, with one `NAME: VALUE` pair
per line."""
_PARTITION_TAGS: Final = frozenset({"dagster/partition", "dagster/asset_partition_range_start"})
"""Dagster's partition tags. If `--tag` sets one of these tags, it determines which partitions are materialized."""
_DISPLAYED_TAGS: Final = (
    "comity/outcome",
    "comity/hold",
    "comity/needs",
    "comity/reason",
    "comity/narrowed_to",
)


JobArgument = Annotated[
    str,
    declare_argument(
        "JOB",
        "Job to launch. To materialize assets that are not part of a job, use __ASSET_JOB with --select.",
    ),
]
UrlOption = Annotated[str, declare_option("URL", "URL of the Dagster webserver.", "--url")]
HeaderOption = Annotated[
    list[str] | None,
    declare_option(
        "NAME: VALUE",
        "An HTTP header to send to the webserver, such as an auth token. May be repeated. To keep secrets"
        f" off the command line, put them in the {HEADERS_VARIABLE} environment variable instead, one header"
        " per line.",
        "--header",
    ),
]
SelectOption = Annotated[
    list[str] | None,
    declare_option(
        "ASSET",
        "An asset to materialize from the job, such as `partner_export`. Defaults to all assets in the job."
        " May be repeated.",
        "--select",
    ),
]
AssetOption = Annotated[
    list[str] | None,
    declare_option(
        "PATTERN",
        "Assets that the ticket allows the run to materialize, such as `drafts/**`. Required unless you use"
        " --select. May be repeated.",
        "--asset",
    ),
]
PartitionOption = Annotated[str, declare_option("KEY", "The partition to materialize.", "--partition")]
PurposeOption = Annotated[
    str, declare_option("NAME", "Restrict the ticket to this purpose. Defaults to any purpose.", "--purpose")
]
ConfigOption = Annotated[
    Path | None, declare_option("FILE", "A JSON file containing the run configuration.", "--config")
]
TagOption = Annotated[
    list[str] | None, declare_option("KEY=VALUE", "A tag to add to the run. May be repeated.", "--tag")
]
LocationOption = Annotated[
    str,
    declare_option(
        "NAME",
        "Code location that contains the job. Needed if several locations define a job with this name.",
        "--location",
    ),
]
RepositoryOption = Annotated[
    str,
    declare_option(
        "NAME", "Dagster repository that contains the job, within the job's code location.", "--repository"
    ),
]
MinutesOption = Annotated[
    int,
    declare_number_option(
        1,
        10_080,
        "Number of minutes until the ticket expires. A run that is still waiting for approval at that point"
        " is refused.",
        "--minutes",
    ),
]
WaitOption = Annotated[
    int,
    declare_number_option(
        0, 86_400, "Maximum time to wait for the run to finish.", "--wait", metavar="SECONDS"
    ),
]


@register_command(
    app,
    "launch",
    "comity launch study --key op.pem --credential CREDENTIAL --url http://127.0.0.1:3000",
    "comity launch __ASSET_JOB --select released --key agent.pem --credential credential.bin"
    " --url http://127.0.0.1:3000 --wait 600",
)
def launch(  # each parameter is a CLI option
    at: CommonOptions,
    job: JobArgument,
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    url: UrlOption = "http://127.0.0.1:3000",
    header: HeaderOption = None,
    select: SelectOption = None,
    asset: AssetOption = None,
    partition: PartitionOption = "",
    purpose: PurposeOption = "",
    config: ConfigOption = None,
    tag: TagOption = None,
    location: LocationOption = "",
    repository: RepositoryOption = "",
    minutes: MinutesOption = 10_080,
    wait: WaitOption = 0,
    strict: StrictOption = False,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Launch a Dagster run, authorized by a single-use launch ticket that you sign.

    The launch ticket is stored in the run's tags. Only the first run that presents the ticket can use it, so
    no one can launch another run by copying it. If you pass the credential as a file, the command does not
    need a node.

    With --wait, the command exits with status 1 if the run did not succeed. It exits with status 75 if the
    run did not finish in time, for example because it is paused.
    """
    from comity.node.launching.dagster_webserver import Launch, Webserver, build_ticket_tags
    from comity.node.signing.approvals_and_tickets import (
        TicketOptions,
        find_ticket_scope_problems,
        sign_launch_ticket,
    )
    from comity.node.signing.context import decode_credential_body
    from comity.node.signing.counterparts import load_credentials_for_run, switch_credential

    patterns = tuple(select or asset or ())
    if not patterns:
        raise ConfigError(
            "The ticket must list the assets that the run may materialize. Pass --select ASSET or --asset"
            " PATTERN."
        )
    tags = _parse_tags(tag or [])
    signing = at.load_signing_context(passphrase_file)
    primary_credential, *other_credentials = load_credentials_for_run(signing, credential)
    holder = signing.load_holder_identity(key, primary_credential)
    partitions = (partition,) if partition else ()
    ticket_options = TicketOptions(
        "", job, patterns, partitions, purpose, minutes, signing.read_member_domains()
    )
    warnings = find_ticket_scope_problems(
        decode_credential_body(primary_credential), ticket_options, holder.member
    )
    print_warnings(warnings, strict=strict)
    webserver = Webserver(url, _parse_headers(header or []))
    job_location = webserver.find(job, location, repository)
    if not _PARTITION_TAGS & tags.keys():
        webserver.require_partition(job_location, partition, select or ())
    ticket = sign_launch_ticket(holder, ticket_options)
    additional_tickets = (
        sign_launch_ticket(switch_credential(holder, other), ticket_options) for other in other_credentials
    )
    tags |= build_ticket_tags(b"".join(record.to_bytes() for record in (ticket, *additional_tickets)))
    run = webserver.launch(
        Launch(job_location, tuple(select or ()), partition, _read_run_config(config), tags)
    )
    state = _wait_for_run(webserver, run, wait)
    _print_run_state(state, url, {"ticket": ticket.id.hex(), "warnings": warnings}, as_json=at.as_json)
    if wait and state.status != "SUCCESS":
        raise typer.Exit(NEGATIVE if state.ended else DEFERRED)


def _print_run_state(state: RunState, url: str, extra_fields: dict[str, Any], *, as_json: bool) -> None:
    tags = {name: state.tags[name] for name in _DISPLAYED_TAGS if name in state.tags}
    run_url = f"{url.rstrip('/')}/runs/{state.run}"
    value = {"run": state.run, "url": run_url, "status": state.status, "tags": tags, **extra_fields}
    lines = [f"  {name.removeprefix('comity/')}: {text}" for name, text in tags.items()]
    show_lines(value, as_json, f"Run {state.run} is {state.status}: {run_url}", *lines)


def _wait_for_run(webserver: Webserver, run: str, wait_s: int) -> RunState:
    deadline = time.monotonic() + wait_s
    state = webserver.get_run_state(run)
    while not state.ended and time.monotonic() < deadline:
        time.sleep(min(POLL_INTERVAL_S, max(0.0, deadline - time.monotonic())))
        state = webserver.get_run_state(run)
    return state


def _read_run_config(path: Path | None) -> dict[str, Any]:
    from comity.node.node_dir.private_files import read_file

    if path is None:
        return {}
    try:
        value: Any = json.loads(read_file(path, CONFIG_BYTES_MAX)[0])
    except (ValueError, RecursionError) as exc:
        raise ConfigError(f"{path}: Invalid JSON: {exc}") from exc
    if not isinstance(value, dict):
        raise ConfigError(f"{path}: The run configuration must be a JSON object.")
    return cast("dict[str, Any]", value)


def _parse_headers(texts: list[str]) -> dict[str, str]:
    """Parse the HTTP headers from `COMITY_DAGSTER_HEADERS` and from `--header`.

    A header from the command line overrides one from the environment. Header names are case-insensitive.
    """
    headers: dict[str, str] = {}
    for text in (*os.environ.get(HEADERS_VARIABLE, "").splitlines(), *texts):
        name, separator, value = text.partition(":")
        if not separator and text.strip():
            # The text may contain a secret, so it is omitted from the message.
            raise ConfigError(
                "A webserver header is missing its colon. Use the format NAME: VALUE in --header and"
                f" {HEADERS_VARIABLE}."
            )
        if separator:
            headers[name.strip().title()] = value.strip()
    return headers


def _parse_tags(texts: list[str]) -> dict[str, str]:
    tags: dict[str, str] = {}
    for text in texts:
        name, separator, value = text.partition("=")
        if not separator or not name or name.startswith("comity/"):
            raise ConfigError(
                f"Invalid --tag {text!r}. Use the format KEY=VALUE, where KEY does not start with comity/."
            )
        tags[name] = value
    return tags
