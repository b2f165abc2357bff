"""The `comity verification` commands: `publish`, `list`, and `withdraw`.

They confirm or invalidate an asset version, optionally by comparing a data file (`--file`) with its record.
"""

from __future__ import annotations

import contextlib
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from comity.libraries.os_utils.local_files import compute_digest_and_size
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_asset_partition, format_time, shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    SigningOptions,
    VersionArgument,
    VersionPartitionOption,
    declare_argument,
    declare_flag,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_table, show_lines
from comity.node.messages.escaping import quote_if_needed
from comity.node.messages.version_states import describe_generation_jump, format_version_state
from comity.protocol.bodies.engine_media_types import ENGINE_TABLE
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import compute_salted_digest

if TYPE_CHECKING:
    from comity.node.client import CodedReason, NodeClient
    from comity.node.client.version_responses import VersionReport

app = create_command_group(
    "verification", "Publish, list, and withdraw reports that confirm or invalidate an asset version."
)

TABLE_MEDIA_TYPES: Final = (
    "application/vnd.comity.table.v1",
    "application/vnd.comity.table.v2",
    ENGINE_TABLE,
)
"""The media types of outputs whose records contain a table digest instead of a file digest (docs/spec/table.md)."""
REPORT_KINDS: Final = ("verification", "observation")
"""The kinds of record that report on a version. The result of an asset check is an observation."""

CheckOption = Annotated[
    list[str] | None,
    declare_option(
        "CODE",
        "A short identifier for the check that you ran, using lowercase letters, digits, and underscores."
        " May be repeated.",
    ),
]
FileOption = Annotated[
    Path | None,
    declare_option(
        "FILE", "The version's data file. Its digest and size are compared with the signed record."
    ),
]


@register_command(
    app,
    "publish",
    "comity verification publish clinic.example/partner_export --file partner_export.parquet",
    "comity verification publish VERSION --passed --check reviewed_by_hand",
)
def publish(
    at: CommonOptions,
    name: VersionArgument,
    failed: Annotated[bool, declare_flag("--failed", "Report that the version failed verification.")] = False,
    passed: Annotated[bool, declare_flag("--passed", "Report that the version passed verification.")] = False,
    check: CheckOption = None,
    file: FileOption = None,
    partition: VersionPartitionOption = None,
) -> None:
    """Confirm or invalidate a version on behalf of your organization.

    The node signs a verification report and sends it to every member.

    With --file, the command compares a data file with the version's materialization record. If they match, it
    publishes a successful verification. If they differ, it publishes nothing and exits with status 1, because
    the file might simply belong to a different version. If you also pass --failed, the command publishes a
    failed verification in either case.

    A report of a failed verification takes effect if it comes from the version's writer, one of its owners,
    or a member that a policy authorizes to report on others' data (an observer). The version can then no
    longer be used, the writer's node rolls it back or quarantines it, and all versions derived from it are
    tainted. A failed verification from any other member is stored but has no effect.
    """
    from comity.node.client import CodedReason, VerificationRequest

    if failed and passed:
        raise ConfigError("--failed and --passed cannot be used together.")
    if not (failed or passed or file):
        raise ConfigError("Specify --failed or --passed, or pass the version's data file with --file.")
    signing = at.load_signing_context()
    checks = [CodedReason(code) for code in check or ()]
    if file is not None:
        name, differences = _compare_file_with_record(signing.create_reader_client(), name, partition, file)
        partition = None
        checks += differences
        if differences and not failed:
            failed_checks = [asdict(differences[0])]
            show_lines(
                {"actuation": name, "outcome": "differs", "published": False, "checks": failed_checks},
                at.as_json,
                f"{differences[0].message}. Nothing was published.",
                "If this is the right file for that version and it has been modified, report the change"
                " with --failed.",
            )
            raise typer.Exit(NEGATIVE)
    request = VerificationRequest(name, "failed" if failed else "passed", partition, checks)
    report = signing.create_operator_client().publish_verification(request)

    def print_result(out: Console) -> None:
        slot = format_asset_partition(report.asset, report.partition)
        action = "Invalidated" if report.counts else "Reported a problem with"
        out.print(
            f"{action if report.outcome == 'failed' else 'Confirmed'} {slot}, version {shorten_id(report.actuation)}."
            f" Verification record: {report.verification}"
        )
        for check_name in checks:
            out.print(f"  {check_name.code}" + (f": {check_name.message}" if check_name.message else ""))
        if report.outcome == "failed":
            out.print(
                "  The version is invalidated. No one may use it, and the writer's node will roll it"
                " back or quarantine it."
                if report.counts
                else "  This report has no effect. Only the writer, an owner, or an observer listed in the"
                " policy can invalidate the version."
            )

    print_output(asdict(report), at.as_json, print_result)
    if file is not None and failed:
        raise typer.Exit(NEGATIVE)


def _compare_file_with_record(
    reader: NodeClient, name: str, partition: str | None, file: Path
) -> tuple[str, list[CodedReason]]:
    """Compare a data file with a version's materialization record, and return the version's ID and any differences."""
    from comity.node.client import CodedReason

    try:
        with file.open("rb") as stream:
            digest, size = compute_digest_and_size(stream)
    except OSError as exc:
        raise ConfigError(f"{file}: {exc.strerror}") from exc
    lineage = reader.get_lineage(name, partition)
    if "partitions" in lineage:
        raise ConfigError(
            f"{lineage['asset']} has {len(lineage['partitions'])} partitions. Specify one with --partition."
        )
    version = next(row for row in lineage["actuations"] if row["actuation"] == lineage["target"])
    if version["bound"] and version["media_type"].partition(";")[0] in TABLE_MEDIA_TYPES:
        raise ConfigError(
            f"{version['asset']} is a database table. Its record contains a table digest, which cannot be"
            " compared with a file."
        )
    if not version["bound"]:
        raise ConfigError(f"{version['asset']} has no content hash, so it cannot be compared with a file.")
    if version.get("salted"):
        digest = compute_salted_digest(digest, _read_sidecar_salt(file, version["asset"]))
    if (version["digest"], version["size"]) == (digest, size):
        return lineage["target"], []
    message = (
        f"{file} is {size} bytes with digest {digest[:16]}, but generation {version['generation']} of"
        f" {version['asset']} is {version['size']} bytes with digest {version['digest'][:16]}"
    )
    return lineage["target"], [CodedReason("content_changed", {"asset": version["asset"]}, message=message)]


def _read_sidecar_salt(file: Path, asset: str) -> bytes:
    """Read the salt for a data file's digest from the `.comity` metadata file next to the data file.

    A missing salt is an error. Without the salt, the digest can't be recomputed, so there is no way to tell whether the
    data file was modified.
    """
    from comity.protocol.exchange.sidecar import SIDECAR_BYTES_MAX, read_sidecar_salt

    sidecar = Path(f"{file}.comity")
    with contextlib.suppress(OSError), sidecar.open("rb") as stream:
        if salt := read_sidecar_salt(stream.read(SIDECAR_BYTES_MAX)):
            return salt
    raise ConfigError(
        f"{asset} has a salted digest, but no salt was found in {sidecar}. Specify an unencrypted file that"
        " has its sidecar file next to it."
    )


@register_command(
    app, "list", "comity verification list released", "comity verification list released --json"
)
def list_reports(at: CommonOptions, name: VersionArgument, partition: VersionPartitionOption = None) -> None:
    """List the verification reports for a version, and whether each one has taken effect."""
    version = at.load_signing_context().create_reader_client().list_version_reports(name, partition)

    def print_result(out: Console) -> None:
        slot = format_asset_partition(version["asset"], version["partition"])
        state = format_version_state(version["state"])
        out.print(f"{slot}, generation {version['generation']}, {shorten_id(version['actuation'])}: {state}")
        for line in describe_generation_jump(version["generation"]):
            out.print(line)
        print_table(
            out,
            ("SUBJECT", "OUTCOME", "MEMBER", "TIME", "IN EFFECT", "KIND", "RECORD"),
            (
                (
                    _format_report_subject(report),
                    report["outcome"],
                    report["member"],
                    format_time(report["at"]),
                    "withdrawn" if report["withdrawn"] else "yes" if report["counts"] else "no",
                    report["kind"],
                    shorten_id(report["record"]),
                )
                for report in version["said"]
            ),
            "No reports.",
        )

    print_output(version, at.as_json, print_result)


def _format_report_subject(report: VersionReport) -> str:
    """Describe what a verification report says about an asset version, for display.

    A report usually has a statement type, in its `claim` field. The text is then that type, followed by the name of the
    check or the cause, if there is one. For a report without a statement type, the text lists the codes of the report's
    checks.
    """
    if report["check"]:
        return f"{report['claim']} {quote_if_needed(report['check'])}"
    if report["claim"] and report["cause"]:
        return f"{report['claim']} {report['cause']}"
    return report["claim"] or ", ".join(check["code"] for check in report["checks"]) or "-"


@register_command(
    app,
    "withdraw",
    "comity verification withdraw RECORD",
    "comity verification withdraw RECORD --organization-key FILE",
)
def withdraw(
    at: SigningOptions,
    record: Annotated[
        str, declare_argument("RECORD", "ID of the report, or a prefix of at least 6 characters.")
    ],
) -> None:
    """Withdraw a verification report or a check result that your organization published about a version.

    The node can withdraw only the reports that it signed with its current key. To withdraw a report from
    before a key replacement or a restore, or from another of your nodes, pass --organization-key.

    If the node that wrote the version has not acted on the report yet, withdrawing the report cancels all of
    its effects. If that node has already rolled back or quarantined the version, withdrawing the report does
    not undo this, and downstream versions remain tainted.
    """
    from comity.node.client import NodeError, WithdrawalRequest, WithdrawalResponse
    from comity.node.client.verification_withdrawals import WITHDRAWAL_REASON
    from comity.node.signing.credentials import sign_revocation

    signing = at.load_signing_context()
    record_id = signing.resolve_record_id(record, *REPORT_KINDS)
    try:
        response = signing.create_operator_client().withdraw_verification(WithdrawalRequest(record_id))
    except NodeError as exc:
        if exc.code != "not_its_author" or at.organization_key is None:
            raise
        signing = signing.with_record_coalition(record_id)
        revocation = sign_revocation(
            signing, record_id, WITHDRAWAL_REASON, organization_key=at.organization_key, kinds=REPORT_KINDS
        )
        signing.deliver(revocation, None)
        response = WithdrawalResponse(revocation=revocation.id.hex(), record=record_id)
    show_lines(
        asdict(response),
        at.as_json,
        f"Withdrew the report (revocation {response.revocation}). All members will be notified.",
    )
