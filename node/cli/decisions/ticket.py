"""Implements `comity ticket`, with which a person or an agent signs a launch ticket using their own key.

The ticket either resumes a paused run or is written to a file.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    PassphraseOption,
    PersonCredentialOption,
    PersonKeyOption,
    StrictOption,
    declare_number_option,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import print_warnings, show_lines
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group()

OutOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "Write the ticket to this file. If omitted, the ticket is sent to the node and the paused run"
        " resumes.",
        "--out",
    ),
]
AssetOption = Annotated[
    list[str],
    declare_option(
        "PATTERN",
        "An asset or pattern that the run may write, such as `partner_export` or `drafts/**`. May be"
        " repeated.",
    ),
]
RunOption = Annotated[
    str,
    declare_option(
        "ID",
        "ID of the run to authorize, such as a Dagster run ID. If omitted, the ticket is valid only for the"
        " first run that uses it.",
    ),
]
PartitionOption = Annotated[
    list[str] | None,
    declare_option("KEY", "A partition that the run may write. Defaults to any partition. May be repeated."),
]
MinutesOption = Annotated[
    int,
    declare_number_option(
        1,
        10_080,
        "Number of minutes until the ticket expires, including any time the run spends waiting.",
    ),
]


@register_command(
    app,
    "ticket",
    "comity ticket --key op.pem --credential CREDENTIAL --run RUN --job study --asset partner_export",
    "comity ticket --key agent.pem --credential credential.bin --run RUN --job study --asset 'drafts/**'"
    " --out t.bin",
)
def ticket(
    at: CommonOptions,
    key: PersonKeyOption,
    credential: PersonCredentialOption,
    job: Annotated[str, declare_option("NAME", "Job that the run executes.")],
    asset: AssetOption,
    out: OutOption = None,
    run: RunOption = "",
    partition: PartitionOption = None,
    purpose: Annotated[
        str, declare_option("NAME", "Restrict the ticket to this purpose. Defaults to any purpose.")
    ] = "",
    minutes: MinutesOption = 10_080,
    strict: StrictOption = False,
    force: ForceOption = False,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Authorize a run by signing a launch ticket with your own key.

    To authorize a run that is paused because no one has authorized it yet, pass its ID with --run and omit
    --out. The command sends the ticket to the node, and the run resumes under your credential.

    With --out, the ticket is written to a file, which your pipeline can present to the node when it requests
    permits for the run's steps. If you also pass the credential as a file, the command does not need a node.
    """
    from comity.node.signing.approvals_and_tickets import (
        TicketOptions,
        find_ticket_scope_problems,
        sign_launch_ticket,
    )
    from comity.node.signing.context import decode_credential_body
    from comity.node.signing.counterparts import load_credentials_for_run, switch_credential

    signing = at.load_signing_context(passphrase_file)
    credential_record, *others = load_credentials_for_run(signing, credential)
    holder = signing.load_holder_identity(key, credential_record)
    ticket_options = TicketOptions(
        run=run,
        job=job,
        assets=tuple(asset),
        partitions=tuple(partition or ()),
        purpose=purpose,
        minutes=minutes,
        domains=signing.read_member_domains(),
    )
    warnings = find_ticket_scope_problems(
        decode_credential_body(credential_record), ticket_options, holder.member
    )
    print_warnings(warnings, strict=strict)
    require_unused_path(out, force=force)
    if out is None and not _is_run_paused(signing, run):
        raise ConfigError(
            "No matching paused run was found. Specify the ID of a paused run with --run, or write the"
            " ticket to a file with --out."
        )
    record = sign_launch_ticket(holder, ticket_options)
    other_tickets = [sign_launch_ticket(switch_credential(holder, other), ticket_options) for other in others]
    _deliver_tickets(signing, [record, *other_tickets], out, force=force)
    which = f"run {run}" if run else "a single run"
    where = f"written to {out}" if out else "which will now resume"
    file = str(out) if out else ""
    value = {
        "ticket": record.id.hex(),
        "file": file,
        "credential": credential_record.id.hex(),
        "warnings": warnings,
    }
    show_lines(value, at.as_json, f"Signed ticket {record.id.hex()} for {which}, {where}")


def _deliver_tickets(
    signing: SigningContext, tickets: list[SignedRecord], out: Path | None, *, force: bool
) -> None:
    """Send a run's launch tickets (one for each coalition) to the node, or write them to the file `out`."""
    from comity.node.node_dir.private_files import write_file

    if out is not None:
        write_file(out, b"".join(record.to_bytes() for record in tickets), replace=force)
    if out is None:
        for ticket in tickets:
            signing.deliver(ticket, None)


def _is_run_paused(signing: SigningContext, run: str) -> bool:
    """Check whether a run is paused, waiting to be authorized or permitted.

    A run does not count as paused if it has finished and only its results are waiting to be copied to partners.
    """
    from comity.node.signing.counterparts import list_coalition_contexts

    rows = (
        [
            row
            for coalition in list_coalition_contexts(signing)
            for row in coalition.create_reader_client().list_waiting_intents()
        ]
        if run
        else []
    )
    return any(step["run"] == run and (step["intent"] or step["standing"] == "unasked") for step in rows)
