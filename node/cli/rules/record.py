"""The `comity record` commands, which submit and show signed records.

Other commands use `deliver_and_report` to publish the records that they sign.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import CommonOptions, declare_argument, declare_option
from comity.node.cli.terminal.output import show_lines
from comity.node.messages.escaping import format_safe_json

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext
    from comity.protocol.serialization.envelope import SignedRecord

app = create_command_group("record", "Submit and inspect signed records.")

RecordArgument = Annotated[
    str,
    declare_argument(
        "RECORD",
        "A record file, or the ID of a record on the local node (a prefix of at least 6 characters is enough).",
    ),
]


def deliver_and_report(
    signing: SigningContext,
    signed: SignedRecord,
    out: Path | None,
    message: str,
    *,
    as_json: bool,
    warnings: Sequence[str] = (),
) -> None:
    result = signing.deliver(signed, out, publish=out is None) | {"warnings": list(warnings)}

    show_lines(
        result,
        as_json,
        f"{message} Record {signed.id.hex()}",
        f"  written to {out}" if out is not None else "  published to all members",
    )


@register_command(app, "submit", "comity record submit approval.bin")
def submit(
    at: CommonOptions,
    file: Annotated[
        Path, declare_argument("FILE", "A signed record file, as written by another command's --out option.")
    ],
) -> None:
    """Submit a signed record to the local node, which forwards it to the relevant members."""
    signing = at.load_signing_context()
    result = signing.deliver(signing.load_record(str(file)), None)
    show_lines(result, at.as_json, f"The node accepted {result['kind']} {result['record']}.")


@register_command(app, "show", "comity record show RECORD", "comity record show credential.bin")
def show_record(
    at: CommonOptions,
    named: RecordArgument,
    out: Annotated[
        Path | None, declare_option("FILE", "Also write the raw record to this file.", "--out")
    ] = None,
) -> None:
    """Show a record's header, body, and signatures exactly as they were signed.

    Records that are read from a file are not verified.
    """
    from comity.node.signing.context import write_record
    from comity.node.signing.owner_records import convert_record_to_dict

    signed = at.load_signing_context().load_record(named)
    if out is not None:
        write_record(out, signed)
    value = convert_record_to_dict(signed)
    show_lines(value, at.as_json, *format_safe_json(value, indent=2).split("\n"))
