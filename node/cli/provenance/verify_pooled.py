"""`comity verify` for the proof of a pooled query."""

from __future__ import annotations

import msgspec

from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.bundles.pooled import PooledReport, verify_proof
from comity.attestation.bundles.roots import Roots, fingerprint
from comity.node.cli.provenance.report_words import say_members_changed
from comity.node.cli.terminal.invocation import Verbatim
from comity.node.cli.terminal.output import Console, show, table
from comity.node.cli.terminal.words import short, when
from comity.protocol.pooling.figure_tables import FigureTable, cut_dates, cut_notes, figure_table
from comity.protocol.pooling.files import read_proof

_LIMITATIONS = (
    "The proof does not cover arithmetic on these figures, HAVING and ORDER BY, or whether a site's data are true.",
    "Verification does not compare the question's SQL with the plan that the sites signed.",
    "It does not check approvals, or whether an answer was later withdrawn or replaced.",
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


def _say(out: Console, report: PooledReport, pinned: Roots, figures: FigureTable) -> None:
    question, pooled, records = report.question, report.pooled, report.records
    out.print(
        f"Verified: {records.level}. Coalition {pinned.name}, fingerprint {fingerprint(pinned).hex()}.",
        *filter(None, [records.why_not_rejudged, *records.notes]),
        f"{question.member} asked question {short(question.id.hex())} at {when(question.header.at)},"
        f" for {question.body.purpose}:",
        *(Verbatim(f"| {line}") for line in question.body.sql.splitlines()),
        f"These sites signed their answers, each under its offer and a permit: {', '.join(pooled.sites)}.",
    )
    say_members_changed(out, records)
    if absent := [site for site in question.body.sites if site not in pooled.sites]:
        out.print(f"These sites were asked, and are not in the result: {', '.join(absent)}.")
    if pooled.plan.where:
        out.print(Verbatim(f"They counted the rows with {pooled.plan.where}."))
    if report.omitted_sites:
        out.print(
            f"The asker's recorded result does not count {', '.join(report.omitted_sites)} as missing. Either the asker"
            " used --sites with Comity 0.5 or earlier, or the result was altered. For an exact result, request a new"
            " proof from an upgraded node.",
            "With every asked site taken into account, the answers support only these figures:",
            "",
        )
    else:
        out.print(
            f"Pooled again, their answers give the figures of version {short(report.version.hex())}:", ""
        )
    rows = ([cell.text for cell in row] for row in figures.rows)
    table(out, figures.headings, rows, "No group has left any site.")
    out.print(
        "",
        *cut_notes(report.cuts),
        *figures.notes,
        *_LIMITATIONS,
    )
