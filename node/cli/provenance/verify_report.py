"""`comity verify` for a folder of `comity audit` or `comity usage`, with `--after`, `--witness` and `--require`."""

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
from comity.node.audit.continuity import check_log_continuity, open_earlier_report
from comity.node.audit.headline import Headline, build_headline
from comity.node.audit.report_verification import ReportCheckResult, verify_report
from comity.node.audit.rows import OUTCOMES
from comity.node.audit.signed_folder import (
    PROOF,
    build_folder_error,
    read_verified_bundle,
    verify_folder_statement,
)
from comity.node.audit.statement import PAGE
from comity.node.audit.timeline import HeadlineQuestion
from comity.node.audit.usage import read_usage_lines
from comity.node.audit.witnesses import add_witness_confirmation
from comity.node.cli.provenance.report_output import (
    LEVEL_MEANINGS,
    SAID_MAX,
    convert_coverage_to_dict,
    format_row_totals,
    print_coverage,
    print_membership_changes,
    print_verdict,
)
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import format_count, format_time
from comity.node.cli.terminal.output import Console, print_output
from comity.node.cli.terminal.progress import show_progress
from comity.protocol.errors import ConfigError, DecodeError

_UNCHECKED: Final = (
    "The HTML page was not verified, because this report uses a format from an older version of Comity. Do"
    f" not rely on {PAGE} or on the `text` column in the tables. Rows for copies, approvals, and declines"
    " may be missing. Request a new report."
)

_OF_FILE_MANAGERS: Final = re.compile(r"(^|/)(\.DS_Store|\._[^/]*|Thumbs\.db|desktop\.ini)\Z")


@dataclass(frozen=True, slots=True)
class ReportRequirements:
    """The options `--after`, `--witness` and `--require`."""

    after: Path | None
    witnesses: list[Verifier]
    parts: list[str]

    @classmethod
    def from_options(
        cls, after: Path | None, witnesses: Sequence[str], required: Sequence[str]
    ) -> ReportRequirements:
        parts = list(dict.fromkeys(part.strip() for text in required for part in text.split(",")))
        if unknown := [part for part in parts if part not in get_args(HeadlineQuestion)]:
            raise ConfigError(
                f"Invalid --require value {unknown[0]!r:.80}. Valid values are:"
                f" {', '.join(get_args(HeadlineQuestion))}."
            )
        try:
            return cls(after, [parse_verifier(text.strip()) for text in witnesses], parts)
        except DecodeError as exc:
            raise ConfigError(f"Invalid --witness key: {exc}") from exc


def verify_report_directory(
    folder: Path, roots: Roots, demands: ReportRequirements, *, is_pinned: bool, as_json: bool
) -> None:
    """Check a folder, and print the result. With `is_pinned`, the reader knows the roots from elsewhere."""
    with show_progress("checking the files", as_json=as_json) as shown:
        statement, unlisted = verify_folder_statement(folder, roots)
        checked = verify_report(folder, roots, shown.update) if statement.claim == "audit" else None
        lines = read_usage_lines(folder, statement) if checked is None else []
        continues = _check_witnesses_and_continuity(folder, roots, checked, demands, shown.update)
    headline = (
        build_headline(checked.audit, checked.verdict, checked.unproved_row_count)
        if checked and checked.verdict
        else None
    )
    answers = headline.answers if headline and checked and checked.audit.has_frozen_wording else ()
    met = {answer.part for answer in answers if answer.is_yes}
    # A reader could take an added page for a part of the report.
    added = [name for name in unlisted if not _OF_FILE_MANAGERS.search(name)]
    unmet = [part for part in demands.parts if added or part not in met]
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
        "unmet": unmet,
    }
    if checked is not None:
        value |= _convert_report_to_dict(checked) | {
            "continues": continues,
            "headline": headline and headline.to_json(),
        }

    def print_result(out: Console) -> None:
        if checked is not None:
            _print_headline(out, checked, headline)
        out.print(f"Roots: {roots.name}, pinned at epoch {roots.epoch_number}")
        out.print(f"  fingerprint {value['fingerprint']}")
        if not is_pinned:
            out.print(
                "  These roots came from the report itself. Compare the fingerprint with one that you"
                " obtained directly from a member."
            )
        out.print(
            f"Signed by {statement.member} at {format_time(statement.made)}. None of the signed files has been"
            " modified."
        )
        if checked is None:
            out.print(
                f"This is a usage statement with {format_count(len(lines), 'line')}. Members can check it with"
                " `comity usage --compare`."
            )
        else:
            _print_verification_details(out, checked)
        for name in unlisted[:SAID_MAX]:
            out.print(f"Note: {name} is not covered by the signature.")
        if unmet:
            why = (
                " Remove the unsigned files."
                if added
                else ""
                if answers
                else " This option requires a report whose HTML page can be verified."
            )
            out.print(f"--require conditions not met: {', '.join(unmet)}.{why}")

    print_output(value, as_json, print_result)
    if value.get("missing_count") or unmet:
        raise typer.Exit(NEGATIVE)


def _check_witnesses_and_continuity(
    folder: Path,
    roots: Roots,
    checked: ReportCheckResult | None,
    demands: ReportRequirements,
    progress: OnProgress,
) -> bool | None:
    """Apply `--witness` and `--after` to the verdict. Return whether the report continues the earlier report."""
    if checked is None or checked.verdict is None:
        if demands.after or demands.witnesses:
            raise build_folder_error(
                "the directory contains no log, so --after and --witness cannot be checked. Request a new"
                " report"
            )
        return None
    if demands.witnesses:
        add_witness_confirmation(checked.verdict, folder, checked.audit, demands.witnesses)
    with open_earlier_report(demands.after, roots.coalition, checked.audit.member) as earlier:
        if earlier is not None and earlier.audit.question.before < checked.audit.question.since:
            checked.gap = earlier.audit.question.before, checked.audit.question.since
        return (
            check_log_continuity(checked.verdict, folder, checked.audit, earlier, progress)
            if earlier
            else None
        )


def _convert_report_to_dict(checked: ReportCheckResult) -> dict[str, Any]:
    audit, verdict = checked.audit, checked.verdict
    return {
        "level": checked.level,
        "rows": sum(audit.totals.values()),
        "rows_unproved": checked.unproved_row_count,
        "totals": audit.totals,
        "records": checked.records,
        "notes": [*checked.notes, *filter(None, [checked.difference])],
        "votes_rejudged": checked.votes_rejudged,
        "reworded": sorted(checked.reworded),
        "form": audit.v,
        "left_out": checked.left_out,
        "page_checked": checked.is_page_verified,
        "gap": checked.gap,
        "since": audit.question.since,
        "before": audit.question.before,
        "filter": dict(audit.question.list_filters()),
        "members_changed": [asdict(change) for change in checked.proof.report.members_changed],
        **convert_coverage_to_dict(verdict.coverage if verdict else audit.coverage),
        **(verdict.to_json() if verdict else {"enforced": None, "timeline": [], "log": None}),
    }


def _print_headline(out: Console, checked: ReportCheckResult, headline: Headline | None) -> None:
    if checked.difference:
        out.print(f"The report is incorrect: {checked.difference}")
    if not checked.audit.has_frozen_wording:
        derived = {outcome: checked.totals[outcome] for outcome in OUTCOMES if checked.totals[outcome]}
        out.print(_UNCHECKED, f"Totals derived from the records: {format_row_totals(derived)}.")
    if checked.gap is not None:
        out.print(
            f"Neither report covers the period from {format_time(checked.gap[0])} to {format_time(checked.gap[1] - 1)}."
        )
    if checked.verdict is not None and headline is not None:
        print_verdict(out, checked.audit, checked.verdict, headline)


def _print_verification_details(out: Console, checked: ReportCheckResult) -> None:
    print_membership_changes(out, checked.proof.report)
    if checked.is_page_verified:
        out.print(
            "The HTML page and tables match the records, except for items marked as the operator's"
            " unconfirmed claims."
        )
    out.print(
        f"Rows confirmed by the records: {checked.totals.total()} of {format_row_totals(checked.audit.totals)}."
    )
    if checked.unproved_row_count:
        out.print("  The remaining rows have no bundle, so they are the node's unconfirmed claims.")
    if checked.bundles:
        judged = format_count(checked.votes_rejudged, "vote")
        out.print(
            f"Level: {checked.level}, with {format_count(checked.records, 'record')} verified and {judged}"
            " re-evaluated."
        )
        out.print(f"  {LEVEL_MEANINGS[checked.level]}")
    if checked.verdict is None:
        out.print(
            "This report was generated by an older version of Comity. It contains no log, so its"
            " completeness cannot be verified."
        )
    if checked.verdict is None or not (checked.verdict.coverage.missing_count or checked.verdict.has_losses):
        out.print(f"According to {checked.audit.member} (unconfirmed):")
        print_coverage(out, checked.audit, checked.verdict, indent="  ")
    for note in checked.notes:
        out.print(f"Note: {note}.")
    for row in checked.left_out[:SAID_MAX]:
        out.print(f"The report omits or misstates this row, which was derived from its bundles: {row}")
    if len(checked.left_out) > SAID_MAX:
        out.print("Use --json to list more of these rows.")


def find_roots_by_fingerprint(digits: str, folder: Path, roots: Roots) -> Roots:
    """Return the roots of the folder's epoch that has this fingerprint, or else `roots`. Each epoch has new roots."""
    wanted = "".join(digits.split()).lower()
    if compute_roots_fingerprint(roots).hex().startswith(wanted):
        return roots
    for number, epoch in enumerate(read_verified_bundle(folder, PROOF, roots).epochs):
        earlier = Roots(roots.coalition, number, epoch.id, epoch.body.coalition_name, epoch.body.started)
        if compute_roots_fingerprint(earlier).hex().startswith(wanted):
            return earlier
    return roots
