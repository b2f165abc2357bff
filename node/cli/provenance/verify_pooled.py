"""`comity verify` for the proof of a pooled query."""

from __future__ import annotations

import msgspec

from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.bundles.roots import Roots, fingerprint
from comity.attestation.pooling.proofs import PooledReport, verify_proof
from comity.node.cli.provenance.report_output import LEVEL_MEANINGS, say_members_changed
from comity.node.cli.terminal.formatting import short, when
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.output import Console, show, table
from comity.protocol.pooling.display_tables import DisplayTable, cut_dates, cut_notes, figure_table
from comity.protocol.pooling.files import read_proof

_LIMITATIONS = (
    (
        "The proof does not cover arithmetic on these aggregates, HAVING or ORDER BY clauses, or whether a"
        " site's data is accurate."
    ),
    "Verification does not compare the query's SQL with the plan that the sites signed.",
    "Verification does not check approvals, or whether a response was later withdrawn or replaced.",
)


def verify_pooled(data: bytes, pinned: Roots, *, as_json: bool) -> None:
    report = verify_proof(read_proof(data), pinned, ENGINES)
    # The counts of all bins fill screens. They are in the JSON.
    question, figures = report.question, figure_table(report.terms, report.pooled, in_full=False)
    value = {
        "verified": True,
        "level": report.records.level,
        "fingerprint": fingerprint(pinned).hex(),
        "coalition": report.records.coalition.hex(),
        "coalition_name": pinned.name,
        "question": question.id.hex(),
        "asker": question.member,
        "sql": question.body.sql,
        "purpose": question.body.purpose,
        "asked": list(question.body.sites),
        "sites": list(report.pooled.sites),
        "omitted_sites": list(report.omitted_sites),
        "cuts": cut_dates(report.cuts),
        "version": report.version.hex(),
        "pooled": msgspec.to_builtins(report.pooled),
        "limitations": list(_LIMITATIONS),
    }
    show(value, as_json, lambda out: _say(out, report, pinned, figures))


def _say(out: Console, report: PooledReport, pinned: Roots, figures: DisplayTable) -> None:
    question, pooled, records = report.question, report.pooled, report.records
    out.print(
        f"Verified at level {records.level}. Coalition {pinned.name}, fingerprint {fingerprint(pinned).hex()}.",
        LEVEL_MEANINGS[records.level],
        *filter(None, [records.why_not_rejudged, *records.notes]),
        f"{question.member} submitted query {short(question.id.hex())} at {when(question.header.at)}, for"
        f" {question.body.purpose}:",
        *(VerbatimText(f"| {line}") for line in question.body.sql.splitlines()),
        "These sites signed their responses, each covered by the site's offer and a permit:"
        f" {', '.join(pooled.sites)}.",
    )
    say_members_changed(out, records)
    if absent := [site for site in question.body.sites if site not in pooled.sites]:
        out.print(f"These sites were queried but are not included in the result: {', '.join(absent)}.")
    if pooled.plan.where:
        out.print(VerbatimText(f"The sites counted only the rows where {pooled.plan.where}."))
    if report.omitted_sites:
        out.print(
            f"The requester's recorded result does not list {', '.join(report.omitted_sites)} as missing."
            " Either the requester used --sites with Comity 0.5 or earlier, or the result was altered. For"
            " an exact result, request a new proof from an upgraded node.",
            "Taking every queried site into account, the responses support only these aggregates:",
            "",
        )
    else:
        out.print(
            "Pooling the responses again reproduces the aggregates in version"
            f" {short(report.version.hex())}:",
            "",
        )
    rows = ([cell.text for cell in row] for row in figures.rows)
    table(out, figures.headings, rows, "No site released any groups.")
    out.print(
        "",
        *cut_notes(report.cuts),
        *figures.notes,
        *_LIMITATIONS,
    )
