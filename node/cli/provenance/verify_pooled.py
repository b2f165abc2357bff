"""Implements `comity verify` for the proof of a pooled query."""

from __future__ import annotations

from functools import partial

import msgspec

from comity.attestation.bundles.engine_ids import verify_with_pinned_engines
from comity.attestation.bundles.roots import Roots, compute_roots_fingerprint
from comity.attestation.pooling.proofs import PooledReport, verify_pooled_proof
from comity.node.cli.provenance.report_output import LEVEL_MEANINGS, print_membership_changes
from comity.node.cli.terminal.formatting import format_time, shorten_id
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.protocol.pooling.display_tables import (
    DisplayTable,
    build_display_table,
    format_data_cut_dates,
    iter_data_cut_notes,
)
from comity.protocol.pooling.files import decode_pooled_proof

_LIMITATIONS = (
    (
        "The proof does not cover arithmetic on these aggregates, HAVING or ORDER BY clauses, or whether a"
        " site's data is accurate."
    ),
    "Verification does not compare the query's SQL with the plan that the sites signed.",
    "Verification does not check approvals, or whether a response was later withdrawn or replaced.",
)


def verify_pooled_file(data: bytes, pinned_roots: Roots, *, as_json: bool) -> None:
    report = verify_with_pinned_engines(partial(verify_pooled_proof, decode_pooled_proof(data), pinned_roots))
    # Omit the counts of individual bins, which would fill several screens. The JSON output includes them.
    query = report.question
    aggregates = build_display_table(report.terms, report.pooled, detailed=False)
    value = {
        "verified": True,
        "level": report.records.level,
        "fingerprint": compute_roots_fingerprint(pinned_roots).hex(),
        "coalition": report.records.coalition.hex(),
        "coalition_name": pinned_roots.name,
        "question": query.id.hex(),
        "asker": query.member,
        "sql": query.body.sql,
        "purpose": query.body.purpose,
        "asked": list(query.body.sites),
        "sites": list(report.pooled.sites),
        "omitted_sites": list(report.omitted_sites),
        "cuts": format_data_cut_dates(report.cuts),
        "version": report.version.hex(),
        "pooled": msgspec.to_builtins(report.pooled),
        "limitations": list(_LIMITATIONS),
    }
    print_output(value, as_json, lambda out: _print_pooled_report(out, report, pinned_roots, aggregates))


def _print_pooled_report(
    out: Console, report: PooledReport, pinned_roots: Roots, aggregates: DisplayTable
) -> None:
    query = report.question
    pooled = report.pooled
    records = report.records
    out.print(
        f"Verified at level {records.level}. Coalition {pinned_roots.name},"
        f" fingerprint {compute_roots_fingerprint(pinned_roots).hex()}.",
        LEVEL_MEANINGS[records.level],
        *filter(None, [records.why_not_rejudged, *records.notes]),
        f"{query.member} submitted query {shorten_id(query.id.hex())} at {format_time(query.header.at)}, for"
        f" {query.body.purpose}:",
        *(VerbatimText(f"| {line}") for line in query.body.sql.splitlines()),
        "These sites signed their responses, each covered by the site's offer and a permit:"
        f" {', '.join(pooled.sites)}.",
    )
    print_membership_changes(out, records)
    if absent := [site for site in query.body.sites if site not in pooled.sites]:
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
            f" {shorten_id(report.version.hex())}:",
            "",
        )
    rows = ([cell.text for cell in row] for row in aggregates.rows)
    print_table(out, aggregates.headings, rows, "No site released any groups.")
    out.print(
        "",
        *iter_data_cut_notes(report.cuts),
        *aggregates.notes,
        *_LIMITATIONS,
    )
