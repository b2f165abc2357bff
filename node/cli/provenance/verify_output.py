"""Prints the result of `comity verify` for a bundle: the verdict first, then what was and wasn't checked."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from comity.libraries.phrases import format_count
from comity.node.cli.provenance.report_output import LEVEL_MEANINGS, print_membership_changes
from comity.node.cli.terminal.formatting import format_asset_partition, shorten_id
from comity.node.cli.terminal.output import Console
from comity.node.client.problems import format_truncated_list
from comity.node.messages.version_states import format_version_state
from comity.node.messages.vouchers import build_voucher_rows, describe_voucher
from comity.node.messages.workloads import describe_workload

if TYPE_CHECKING:
    from comity.attestation.bundles.offline import BundleReport
    from comity.attestation.bundles.roots import Roots
    from comity.node.cli.provenance.verify_table import DataReport

_KIND_LABELS: Final = {
    "actuation": "materialization record",
    "address": "address record",
    "acknowledgement": "acknowledgment",
    "ask": "vote request",
    "commit": "ballot commit vote",
    "erased": "erased record",
    "misbehaviour": "misbehavior proof",
    "prepare": "ballot prepare vote",
    "question": "pooled query",
    "recognised_epoch": "recognized epoch",
    "reference_values": "reference value record",
    "share_release": "release record",
    "start": "start record",
}
"""Display names for the record kinds whose own names aren't self-explanatory. JSON output uses the keys."""

WRITER_CLAIMS = {
    "seen": "According to the writer: {} A bundle cannot show that the table is unchanged.",
    "sha256": "According to the writer, the file's SHA-256 digest is {}.",
    "columns": "According to the writer, the columns are: {}.",
    "withheld": "According to the writer, Comity withheld {}.",
}
"""Message templates for the fields that come from a version's materialization record, which only the writer signs."""
_WRITER_NOTE = (
    "The coalition signed each version's permit. Only the writer signed the record of what the version"
    " contains and that it was committed. The voters did not inspect the data."
)
_UPSTREAM_RESTRICTIONS_NOTE = (
    "This list may omit columns that were masked, pseudonymized, generalized, or dropped upstream."
    " An inherited row filter covers only the rows of the input that had it."
)
"""A version doesn't inherit the obligations that replace values (docs/spec/lineage.md section 1)."""
_TARGET_FIELD_MESSAGES = {
    "adopted": "{}",
    **WRITER_CLAIMS,
    "restrictions": "Restrictions required by this version's permit or inherited from its inputs: {}.",
    "authors": "Its code was written by {}.",
    "reviewers": "Its code was reviewed by {}.",
    "forge_reviews": "According to CI ({}), the code host recorded a review of its code.",
}
_CHECK_LABELS: Final = {
    "sha256": "digest",
    "columns": "columns",
    "rows": "row count",
    "masks": "masks",
    "filters": "row filters",
    "lists": "opt-outs",
    "other_filters": "filters on withheld columns or on people",
    "pseudonym_key": "the pseudonyms' key",
    "values": "whether the values are true or contain PII",
    "metadata": "Parquet metadata",
    "gzip": "the gzip header",
    "current": "later changes",
}
"""The short name of each check of a file, by its code. A check without a short name is always described in full."""


def print_bundle_report(
    out: Console, report: BundleReport, roots: Roots, checks: DataReport | None, *, has_fingerprint: bool
) -> None:
    """Print the result for a bundle that passed verification.

    Args:
        checks: the result of `--data`, if the user passed it.
        has_fingerprint: whether the user passed the fingerprint, and so has nothing left to compare.
    """
    if checks is None:
        out.print(f"Verified: the bundle has authentic records from {roots.name}.")
    else:
        versions = (target for target in report.targets if target["kind"] == "actuation")
        version = next(versions)
        name = format_asset_partition(version["asset"], version.get("partition", ""))
        out.print(f"Verified: {checks.file} is the file that was recorded for {name}.")
    if not (out.is_brief and has_fingerprint):
        _print_roots(out, roots)
    _print_level(out, report)
    print_membership_changes(out, report)
    _print_targets(out, report, checks)
    _print_workloads(out, report)
    _print_notes(out, report)
    if not out.is_brief:
        _print_all_checks(out, report, checks)
    elif checks is not None:
        _print_check_summary(out, "Checked", ["signatures"], checks.checked)
        _print_check_summary(out, "Not checked", [], checks.not_checked)
    elif any(target["kind"] == "actuation" for target in report.targets):
        out.print(
            "Not checked: the data, which only its writer has described. To check a file, add --data FILE."
        )


def _print_roots(out: Console, roots: Roots) -> None:
    from comity.attestation.bundles.roots import compute_roots_fingerprint

    out.print_details(f"Roots: {roots.name}, pinned at epoch {roots.epoch_number}")
    out.print(
        f"  fingerprint {compute_roots_fingerprint(roots).hex()}",
        f"  Compare this fingerprint with one that you obtained directly from {roots.name}.",
    )


def _print_level(out: Console, report: BundleReport) -> None:
    # The lower level proves less than the verdict suggests, so it is always shown.
    print_level = out.print_details if report.level == "re-judged" else out.print
    print_level(
        f"Level: {report.level}" + (f" ({report.why_not_rejudged})" if report.why_not_rejudged else ""),
        f"  {LEVEL_MEANINGS[report.level]}",
    )
    if not report.cosigned:
        out.print_details(
            "Not cosigned: the bundle cannot prove that its authors did not also sign other records."
        )
    out.print_details(
        f"Verified: {format_count(report.records, 'record')}, up to epoch {report.epoch_number},"
        f" {format_count(report.votes_rejudged, 'vote')} re-evaluated",
        *(f"  {_format_record_count(kind, count)}" for kind, count in report.kinds.items()),
    )


def _print_targets(out: Console, report: BundleReport, checks: DataReport | None) -> None:
    checked = checks.checked if checks is not None else {}
    for target in report.targets:
        outcome = target.get("outcome", "")
        kind = target["kind"]
        if kind == "actuation":
            if out.is_brief and checks is not None and "adopted" not in target:
                # The verdict has already named this version.
                continue
            outcome = format_version_state(outcome)
            kind = "version"
        description = " ".join((outcome, kind, target.get("asset", ""), target.get("partition", "")))
        has_epoch = "epoch" in target and not out.is_brief
        epoch_note = f", decided under epoch {target['epoch']}" if has_epoch else ""
        out.print(
            f"Target: {' '.join(description.split())} by {target['member']} ({shorten_id(target['id'])}){epoch_note}"
        )
        _print_target_details(out, {name: text for name, text in target.items() if name not in checked})


def _print_notes(out: Console, report: BundleReport) -> None:
    for row in build_voucher_rows(report.vouched):
        out.print(f"Voucher from a recognized coalition: {describe_voucher(row)}.")
    for asset in report.crossed_into:
        out.print(
            f"{asset} is also derived from data outside this coalition. Only the asset's writer vouches for"
            " that data."
        )
    for note in report.notes:
        out.print(f"Note: {note}.")
        out.print(
            "  The members may have signed that epoch several days after it was drafted. If not, ask them"
            " who had access to the old keys."
        )


def _print_all_checks(out: Console, report: BundleReport, checks: DataReport | None) -> None:
    if any(target["kind"] == "actuation" for target in report.targets):
        out.print(_WRITER_NOTE)
    if checks is not None:
        out.print(f"Checked in {checks.file}:", *(f"  {line}" for line in checks.checked.values()))
        out.print("Not checked:", *(f"  {line}" for line in checks.not_checked.values()))


def _print_check_summary(out: Console, heading: str, others: list[str], checks: dict[str, str]) -> None:
    labels = [*others, *(_CHECK_LABELS[code] for code in checks if code in _CHECK_LABELS)]
    out.print(
        f"{heading}: {', '.join(labels)}.",
        *(f"  {text}" for code, text in checks.items() if code not in _CHECK_LABELS),
    )


def _format_record_count(kind: str, count: int) -> str:
    """Format the number of records of one kind, such as `2 vote requests`."""
    label = _KIND_LABELS.get(kind, kind.replace("_", " "))
    if count != 1 and label.endswith("y"):
        return f"{count} {label.removesuffix('y')}ies"
    return format_count(count, label)


def _print_workloads(out: Console, report: BundleReport) -> None:
    """Print one line for each asset and workload, starting with the bundle's targets."""
    targets = {target["id"] for target in report.targets}
    labels: dict[tuple[bool, str, str], list[str]] = {}
    for version, workload in report.workloads:
        body = version.body
        message = describe_workload(workload, version.member)["message"]
        label = f"{format_asset_partition(body.asset, body.partition)} ({shorten_id(version.id.hex())})"
        labels.setdefault((version.id.hex() not in targets, body.asset, message), []).append(label)
    for (is_upstream, _, message), names in sorted(labels.items()):
        out.print(f"Workload for {'upstream ' if is_upstream else ''}{format_truncated_list(sorted(names))}:")
        out.print(f"  {message}")


def _print_target_details(out: Console, target: dict[str, str]) -> None:
    if "tier" in target:
        is_signed = target["tier"] > "1" and target["outcome"] == "promoted"
        signature_note = ", and signed by the attested execution context" if is_signed else ""
        verb = "adopted" if "adopted" in target else "written"
        # Nearly every step has tier 1, so only another tier is news.
        print_tier = out.print_details if target["tier"] == "1" else out.print
        print_tier(f"  It was {verb} at trust tier {target['tier']}{signature_note}.")
    for name in filter(target.get, _TARGET_FIELD_MESSAGES):
        out.print(f"  {_TARGET_FIELD_MESSAGES[name].format(target[name])}")
        if name == "restrictions":
            out.print(f"    {_UPSTREAM_RESTRICTIONS_NOTE}")
    if target.get("accused"):
        out.print(f"  This proves that {target['accused']} signed conflicting records: {target['rule']}.")
    elif "rule" in target:
        out.print("  This does not prove misbehavior by any member.")
