"""Implements `comity verify` for a directory written by `comity audit` or `comity usage`.

This includes the `--after`, `--witness`, `--require`, and `--accept` options.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final, get_args

import typer

from comity.attestation.bundles.offline import OnProgress
from comity.attestation.bundles.roots import Roots, compute_roots_fingerprint
from comity.attestation.logs.notes import Verifier, parse_verifier
from comity.libraries.phrases import format_count
from comity.node.audit.continuity import check_log_continuity, open_earlier_report
from comity.node.audit.headline import Headline, build_headline
from comity.node.audit.report_verification import ReportCheckResult, verify_report
from comity.node.audit.rows import OUTCOMES
from comity.node.audit.signed_folder import (
    PROOF_FILE,
    build_folder_error,
    read_verified_bundle,
    verify_folder_statement,
)
from comity.node.audit.statement import HTML_FILE
from comity.node.audit.timeline import HeadlineQuestion
from comity.node.audit.usage import read_usage_lines
from comity.node.audit.witnesses import add_witness_confirmation
from comity.node.cli.provenance.report_output import (
    LEVEL_MEANINGS,
    PRINTED_FINDINGS_MAX,
    convert_coverage_to_dict,
    format_row_totals,
    omits_partner_terms,
    print_coverage,
    print_membership_changes,
    print_status_totals,
    print_verdict,
)
from comity.node.cli.terminal.errors import NEGATIVE, UNMET
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.output import Console, print_output
from comity.node.cli.terminal.progress import show_progress
from comity.protocol.errors import ConfigError, DecodeError

_PAGE_UNVERIFIED_WARNING: Final = (
    "The HTML page was not verified, because this report uses a format from an older version of Comity. Do"
    f" not rely on {HTML_FILE} or on the `text` column in the tables. Rows for copies, approvals, and declines"
    " may be missing. Request a new report."
)

_DEFAULT_PARTS: Final = ("enforced", "whole")
_OS_METADATA_FILES: Final = re.compile(r"(^|/)(\.DS_Store|\._[^/]*|Thumbs\.db|desktop\.ini)\Z")


@dataclass(frozen=True, slots=True)
class ReportRequirements:
    """The options of `comity verify` that add checks on an audit report, or accept the failure of a summary check."""

    after: Path | None
    witnesses: list[Verifier]
    parts: list[str]
    accepted: list[str]

    @classmethod
    def from_options(
        cls, after: Path | None, witnesses: Sequence[str], required: Sequence[str], accepted: Sequence[str]
    ) -> ReportRequirements:
        try:
            verifiers = [parse_verifier(text.strip()) for text in witnesses]
        except DecodeError as exc:
            raise ConfigError(f"Invalid --witness key: {exc}") from exc
        return cls(after, verifiers, _parse_parts("--require", required), _parse_parts("--accept", accepted))


def _parse_parts(option: str, values: Sequence[str]) -> list[str]:
    parts = list(dict.fromkeys(part.strip() for text in values for part in text.split(",")))
    if unknown := [part for part in parts if part not in get_args(HeadlineQuestion)]:
        raise ConfigError(
            f"Invalid {option} value {unknown[0]!r:.80}. Valid values are: {', '.join(get_args(HeadlineQuestion))}."
        )
    return parts


def verify_report_directory(
    folder: Path, roots: Roots, requirements: ReportRequirements, *, is_pinned: bool, as_json: bool
) -> None:
    """Verify the directory of an audit report or a usage report, and print the result.

    `is_pinned` is true if the user obtained the coalition's roots independently, instead of relying on the copy in that
    directory.
    """
    with show_progress("checking the files", as_json=as_json) as progress:
        statement, unlisted = verify_folder_statement(folder, roots)
        checked_report = verify_report(folder, roots, progress.update) if statement.claim == "audit" else None
        lines = read_usage_lines(folder, statement) if checked_report is None else []
        continues = _check_witnesses_and_continuity(
            folder, roots, checked_report, requirements, progress.update
        )
    headline = (
        build_headline(checked_report.audit, checked_report.verdict, checked_report.unproved_row_count)
        if checked_report and checked_report.verdict
        else None
    )
    answers = (
        headline.answers if headline and checked_report and checked_report.audit.has_frozen_wording else ()
    )
    required = {*_DEFAULT_PARTS, *requirements.parts}.difference(requirements.accepted)
    failed = [answer.part for answer in answers if answer.part in required and not answer.is_yes]
    # A reader could mistake an unsigned file for a part of the report.
    unsigned_files = [name for name in unlisted if not _OS_METADATA_FILES.search(name)]
    unverifiable = requirements.parts if unsigned_files or not answers else []
    value: dict[str, Any] = {"verified": True, "claim": statement.claim, "member": statement.member}
    value |= {
        "made": statement.made,
        "fingerprint": compute_roots_fingerprint(roots).hex(),
        "roots_pinned": is_pinned,
    }
    value |= {
        "coalition": roots.coalition.hex(),
        "coalition_name": roots.name,
        "unlisted": unlisted,
        "unmet": list(dict.fromkeys([*unverifiable, *failed])),
    }
    if checked_report is not None:
        value |= _convert_report_to_dict(checked_report) | {
            "continues": continues,
            "headline": headline and headline.to_json(),
        }

    def print_result(out: Console) -> None:
        if checked_report is not None:
            _print_headline(out, checked_report, headline)
        _print_roots(out, roots, value["fingerprint"], is_pinned=is_pinned)
        out.print(
            f"Signed by {statement.member} at {format_time(statement.made)}. None of the signed files has been"
            " modified."
        )
        if checked_report is None:
            out.print(
                f"This is a usage statement with {format_count(len(lines), 'line')}. Members can check it with"
                " `comity usage --compare`."
            )
        else:
            _print_verification_details(out, checked_report)
        for name in unlisted[:PRINTED_FINDINGS_MAX]:
            out.print(f"Note: {name} is not covered by the signature.")
        if unverifiable:
            hint = (
                "Remove the unsigned files."
                if unsigned_files
                else "This option requires a report whose HTML page can be verified."
            )
            out.print(f"--require conditions not met: {', '.join(unverifiable)}. {hint}")
        elif failed and not value.get("missing_count"):
            out.print(
                f"The report is authentic, but these summary checks fail: {', '.join(failed)}. To accept that, run"
                f" the command again with `--accept {','.join(failed)}`."
            )

    print_output(value, as_json, print_result)
    if value.get("missing_count") or unverifiable:
        raise typer.Exit(NEGATIVE)
    if failed:
        raise typer.Exit(UNMET)


def _check_witnesses_and_continuity(
    folder: Path,
    roots: Roots,
    checked_report: ReportCheckResult | None,
    requirements: ReportRequirements,
    progress: OnProgress,
) -> bool | None:
    """Check an audit report against the `--witness` and `--after` options.

    Return whether the report continues the earlier report, or `None` if no earlier report was given.
    """
    if checked_report is None or checked_report.verdict is None:
        if requirements.after or requirements.witnesses:
            raise build_folder_error(
                "the directory contains no log, so --after and --witness cannot be checked. Request a new"
                " report"
            )
        return None
    if requirements.witnesses:
        add_witness_confirmation(checked_report.verdict, folder, checked_report.audit, requirements.witnesses)
    with open_earlier_report(requirements.after, roots.coalition, checked_report.audit.member) as earlier:
        if earlier is not None and earlier.audit.question.before < checked_report.audit.question.since:
            checked_report.gap = earlier.audit.question.before, checked_report.audit.question.since
        return (
            check_log_continuity(checked_report.verdict, folder, checked_report.audit, earlier, progress)
            if earlier
            else None
        )


def _convert_report_to_dict(checked_report: ReportCheckResult) -> dict[str, Any]:
    audit = checked_report.audit
    verdict = checked_report.verdict
    return {
        "level": checked_report.level,
        "rows": sum(audit.totals.values()),
        "rows_unproved": checked_report.unproved_row_count,
        "totals": audit.totals,
        "statuses": checked_report.statuses,
        "records": checked_report.records,
        "notes": [*checked_report.notes, *filter(None, [checked_report.difference])],
        "votes_rejudged": checked_report.votes_rejudged,
        "reworded": sorted(checked_report.reworded),
        "form": audit.v,
        "left_out": checked_report.left_out,
        "page_checked": checked_report.is_page_verified,
        "gap": checked_report.gap,
        "since": audit.question.since,
        "before": audit.question.before,
        "filter": dict(audit.question.list_filters()),
        "members_changed": [asdict(change) for change in checked_report.proof.report.members_changed],
        **convert_coverage_to_dict(verdict.coverage if verdict else audit.coverage),
        **(verdict.to_json() if verdict else {"enforced": None, "timeline": [], "restores": [], "log": None}),
    }


def _print_headline(out: Console, checked_report: ReportCheckResult, headline: Headline | None) -> None:
    if checked_report.difference:
        out.print(f"The report is incorrect: {checked_report.difference}")
    if not checked_report.audit.has_frozen_wording:
        derived = {
            outcome: checked_report.totals[outcome] for outcome in OUTCOMES if checked_report.totals[outcome]
        }
        out.print(_PAGE_UNVERIFIED_WARNING, f"Totals derived from the records: {format_row_totals(derived)}.")
    if checked_report.gap is not None:
        out.print(
            f"Neither report covers the period from {format_time(checked_report.gap[0])} to"
            f" {format_time(checked_report.gap[1] - 1)}."
        )
    if checked_report.verdict is not None and headline is not None:
        print_verdict(out, checked_report.audit, checked_report.verdict, headline)


def _print_roots(out: Console, roots: Roots, fingerprint: str, *, is_pinned: bool) -> None:
    epoch_note = "" if out.is_brief else f", pinned at epoch {roots.epoch_number}"
    out.print(f"Roots: {roots.name}{epoch_note}")
    out.print(f"  fingerprint {fingerprint}")
    if not is_pinned:
        out.print(
            "  These roots came from the report itself. Compare the fingerprint with one that you"
            " obtained directly from a member."
        )


def _print_level(out: Console, checked_report: ReportCheckResult) -> None:
    is_plain = omits_partner_terms(out, checked_report.verdict)
    votes = "" if is_plain else f" and {format_count(checked_report.votes_rejudged, 'vote')} re-evaluated"
    out.print(
        f"Level: {checked_report.level}, with {format_count(checked_report.records, 'record')} verified{votes}."
    )
    # The lower level proves less than the verdict suggests, so it is always explained.
    if not (is_plain and checked_report.level == "re-judged"):
        out.print(f"  {LEVEL_MEANINGS[checked_report.level]}")


def _print_verification_details(out: Console, checked_report: ReportCheckResult) -> None:
    print_membership_changes(out, checked_report.proof.report)
    if checked_report.is_page_verified:
        out.print(
            "The HTML page and tables match the records, except for items marked as the operator's"
            " unconfirmed claims."
        )
    out.print(
        "Rows confirmed by the records:"
        f" {checked_report.totals.total()} of {format_row_totals(checked_report.audit.totals)}."
    )
    if checked_report.unproved_row_count:
        out.print("  The remaining rows have no bundle, so they are the node's unconfirmed claims.")
    print_status_totals(out, checked_report.statuses, checked_report.verdict)
    if checked_report.bundles:
        _print_level(out, checked_report)
    if checked_report.verdict is None:
        out.print(
            "This report was generated by an older version of Comity. It contains no log, so its"
            " completeness cannot be verified."
        )
    if checked_report.verdict is None or not (
        checked_report.verdict.coverage.missing_count or checked_report.verdict.has_losses
    ):
        out.print(f"According to {checked_report.audit.member} (unconfirmed):")
        print_coverage(out, checked_report.audit, checked_report.verdict, indent="  ")
    for note in checked_report.notes:
        out.print(f"Note: {note}.")
    for row in checked_report.left_out[:PRINTED_FINDINGS_MAX]:
        out.print(f"The report omits or misstates this row, which was derived from its bundles: {row}")
    if len(checked_report.left_out) > PRINTED_FINDINGS_MAX:
        out.print("Use --json to list more of these rows.")


def find_roots_by_fingerprint(digits: str, folder: Path, roots: Roots) -> Roots:
    """Find the coalition roots that match a `--fingerprint` value, by searching the epochs in a report.

    Each epoch has its own roots, and therefore its own fingerprint. The caller passes the roots to start from as
    `roots`, and gets them back unchanged if no epoch matches.
    """
    prefix = "".join(digits.split()).lower()
    if compute_roots_fingerprint(roots).hex().startswith(prefix):
        return roots
    for number, epoch in enumerate(read_verified_bundle(folder, PROOF_FILE, roots).epochs):
        earlier = Roots(roots.coalition, number, epoch.id, epoch.body.coalition_name, epoch.body.started)
        if compute_roots_fingerprint(earlier).hex().startswith(prefix):
            return earlier
    return roots
