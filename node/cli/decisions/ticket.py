"""`comity ticket`: a person or an agent signs a launch ticket with its own key, for a held run or into a file."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    PassphraseOption,
    PersonCredentialOption,
    PersonKeyOption,
    StrictOption,
    number,
    option,
    require_free,
)
from comity.node.cli.terminal.output import show_lines, warn
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = new_app()

OutOption = Annotated[
    Path | None,
    option(
        "FILE",
        "Write the ticket to this file. If omitted, the ticket is sent to the node and the paused run"
        " resumes.",
        "--out",
    ),
]
AssetOption = Annotated[
    list[str],
    option(
        "PATTERN",
        "An asset or pattern that the run may write, such as `partner_export` or `drafts/**`. May be"
        " repeated.",
    ),
]
RunOption = Annotated[
    str,
    option(
        "ID",
        "ID of the run to authorize, such as a Dagster run ID. If omitted, the ticket is valid only for the"
        " first run that uses it.",
    ),
]


@command(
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
    job: Annotated[str, option("NAME", "Job that the run executes.")],
    asset: AssetOption,
    out: OutOption = None,
    run: RunOption = "",
    partition: Annotated[
        list[str] | None,
        option("KEY", "A partition that the run may write. Defaults to any partition. May be repeated."),
    ] = None,
    purpose: Annotated[
        str, option("NAME", "Restrict the ticket to this purpose. Defaults to any purpose.")
    ] = "",
    minutes: Annotated[
        int,
        number(
            1,
            10_080,
            "Number of minutes until the ticket expires, including any time the run spends waiting.",
        ),
    ] = 10_080,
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
    from comity.node.signing.approvals_and_tickets import TicketOptions, beyond_credential, launch_ticket
    from comity.node.signing.context import credential_body
    from comity.node.signing.counterparts import credentials_for_run, holder_under

    hand = at.hand(passphrase_file)
    held, *others = credentials_for_run(hand, credential)
    holder = hand.holder(key, held)
    words = TicketOptions(
        run=run,
        job=job,
        assets=tuple(asset),
        partitions=tuple(partition or ()),
        purpose=purpose,
        minutes=minutes,
        domains=hand.domains(),
    )
    warnings = beyond_credential(credential_body(held), words, holder.member)
    warn(warnings, strict=strict)
    require_free(out, force=force)
    if out is None and not _is_held(hand, run):
        raise ConfigError(
            "No matching paused run was found. Specify the ID of a paused run with --run, or write the"
            " ticket to a file with --out."
        )
    record = launch_ticket(holder, words)
    further = [launch_ticket(holder_under(holder, other), words) for other in others]
    _deliver_tickets(hand, [record, *further], out, force=force)
    which, where = (
        f"run {run}" if run else "a single run",
        f"written to {out}" if out else "which will now resume",
    )
    file = str(out) if out else ""
    value = {"ticket": record.id.hex(), "file": file, "credential": held.id.hex(), "warnings": warnings}
    show_lines(value, at.as_json, f"Signed ticket {record.id.hex()} for {which}, {where}")


def _deliver_tickets(
    hand: SigningContext, tickets: list[SignedRecord], out: Path | None, *, force: bool
) -> None:
    """Give the tickets of a run, one for each coalition, to the node or to a file."""
    from comity.node.node_dir.private_files import write_file

    if out is not None:
        write_file(out, b"".join(record.encoded() for record in tickets), replace=force)
    if out is None:
        for ticket in tickets:
            hand.deliver(ticket, None)


def _is_held(hand: SigningContext, run: str) -> bool:
    """Whether a run waits. A run whose results wait to be copied for partners is over."""
    from comity.node.signing.counterparts import hands_of

    rows = [row for coalition in hands_of(hand) for row in coalition.reader().waiting()] if run else []
    return any(step["run"] == run and (step["intent"] or step["standing"] == "unasked") for step in rows)
