"""Renders an audit report's `report.html`: a single script-free file, with totals, a chart, and tables.

The page is meant to be read or printed. `comity verify` renders the page again and compares the bytes, so the markup
must never change. For the same reason, all text comes from the fixed phrases in `comity.node.audit.wording`.
"""

from __future__ import annotations

import html
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, timedelta
from importlib.resources import files
from typing import Final

from comity.node.audit.csv_escaping import format_csv_cell
from comity.node.audit.headline import (
    Headline,
    build_headline,
    describe_filters,
    describe_limitations,
    describe_log_evidence,
    label_if_operator_claim,
    list_witness_notes,
)
from comity.node.audit.log_verdict import LogVerdict
from comity.node.audit.recipient_counts import RecipientTally
from comity.node.audit.row_counts import DEFAULT_GROUPINGS, DELIVERY_GROUPING, RowTally
from comity.node.audit.rows import (
    DELIVERY_OUTCOME,
    OUTCOMES,
    STATUSES,
    UPLOAD_OUTCOMES,
    ReportRow,
    format_truncated_list,
)
from comity.node.audit.statement import ReportStatement
from comity.node.audit.templates import Requirement
from comity.node.audit.unicode_escapes import escape_invisible_characters
from comity.node.audit.wording import Wording
from comity.protocol.serialization.toml_values import format_utc_timestamp

GROUPS_MAX: Final = 50
"""The maximum number of lines in a table of row counts."""
DAYS_MAX: Final = 93
"""The maximum number of days that the chart shows individually. Longer spans are shown by month."""
_COLOR_ALIASES: Final = {
    "result_waits": "defer",
    "deleted": "withdrawn",
    "looked": "voted",
    "may_fetch": "copy_approved",
    "result_approved": "approved",
    "result_declined": "declined",
    "written": "execute",
    "partly written": "approved",
    "adopted": "restrict",
    "blocked": "refuse",
    "failed": "declined",
    "discarded": "withdrawn",
    "never reported": "defer",
    "served": "approved",
    "key_sent": "copied",
    "waived": "copy_approved",
    "certified": "approved",
    "": "voted",
}
"""Maps an outcome or a status to the outcome whose color it shares."""
_CONTENT_SECURITY_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"
_TONE_CSS_CLASSES: Final = {"green": "verdict", "calm": "verdict calm", "warning": "verdict open"}


def _escape(value: object) -> str:
    return html.escape(escape_invisible_characters(str(value)))


def _render_time(at: str) -> str:
    return f"<time>{_escape(at.replace('T', ' ').removesuffix('Z'))}</time>"


def _render_table(headings: Sequence[str], rows: Iterable[Sequence[str]], style: str = "") -> str:
    """Render an HTML table. The cells in `rows` must already be HTML, and are not escaped."""
    head = "".join(f"<th>{_escape(title)}</th>" for title in headings)
    body = "\n".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    return f'<table class="{style}"><thead><tr>{head}</tr></thead><tbody>\n{body}</tbody></table>'


def _render_list(texts: Iterable[str]) -> str:
    items = "\n".join(f"<li>{_escape(text)}</li>" for text in texts)
    return f"<ul>{items}</ul>" if items else ""


def _render_section(heading: str, introduction: str) -> str:
    return f"<h2>{heading}</h2><p>{introduction}</p>"


def _render_outcome(outcome: str) -> str:
    return (
        f'<span class="word"><span class="key {_COLOR_ALIASES.get(outcome, outcome)}"></span>{outcome}</span>'
    )


def _render_status(status: str, wording: Wording) -> str:
    name = f"<b>{status}</b>" if status else wording("totals.no_status")
    return f'<span class="word"><span class="key {_COLOR_ALIASES[status]}"></span>{name}</span>'


def render_html_report(audit: ReportStatement, tally: RowTally, verdict: LogVerdict) -> bytes:
    """Render an audit report's `report.html` as UTF-8 bytes.

    `verdict` is the result of checking the report's log. When computing `verdict`, the caller must trust only the
    witnesses that are coalition members.
    """
    style = files("comity.node.audit").joinpath("page.css").read_text(encoding="utf-8")
    style += "\n".join(audit.wording.sections.get("style", {}).values())
    title = _escape(tally.template.title if tally.template is not None else audit.wording("page.title"))
    headline = build_headline(audit, verdict, tally.unproved)
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        f'<meta http-equiv="Content-Security-Policy" content="{_CONTENT_SECURITY_POLICY}">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{title}</title><style>\n{style}</style></head><body><header><h1>{title}</h1>",
        *_render_summary(audit, verdict, headline),
        "</header>",
        *_render_reasons_and_findings(audit, verdict, headline),
        *_render_totals(audit, tally, verdict),
        *_render_template_requirements(tally),
        *_render_log_sections(audit, verdict),
        *_render_policies(audit, tally),
        *_render_operator_claims(audit, verdict),
        *_render_decisions(tally),
        "</body></html>\n",
    ]
    return "\n".join(parts).encode()


def _render_summary(audit: ReportStatement, verdict: LogVerdict, headline: Headline) -> Iterator[str]:
    question = audit.question
    wording = audit.wording
    member = _escape(audit.member)
    coalition = _escape(audit.coalition)
    signed = wording(
        "page.signed", member=member, at=_render_time(format_utc_timestamp(audit.made)), coalition=coalition
    )
    yield f'<p class="by">{signed}</p>'
    since = _render_time(format_utc_timestamp(question.since))
    until = _render_time(format_utc_timestamp(question.before - 1))
    yield f"<p>{wording('page.period' if question.since else 'page.open_period', since=since, until=until)}</p>"
    yield _render_list(describe_filters(audit))
    yield f'<p class="{_TONE_CSS_CLASSES[headline.tone]}">'
    for answer in headline.answers:
        first, *others = answer.reasons
        more = f" {wording('page.more_reasons_follow')}" if others else ""
        yield f'<span class="answer"><b>{_escape(answer.describe())}</b> {_escape(first)}{more}</span>'
    source = wording("page.from_member" if verdict.confirmation.members else "page.from_operator")
    yield f"</p><p>{wording('page.verify', source=source)}</p>"
    yield f"<h2>{wording('page.not_covered')}</h2>{_render_list(describe_limitations(audit, verdict))}"


def _render_reasons_and_findings(
    audit: ReportStatement, verdict: LogVerdict, headline: Headline
) -> Iterator[str]:
    coverage = verdict.coverage
    wording = audit.wording
    if more := dict.fromkeys(reason for answer in headline.answers for reason in answer.reasons[1:]):
        yield f"<h2>{wording('page.more_reasons')}</h2>{_render_list(more)}"
    if coverage.missing_count:
        findings = (label_if_operator_claim(finding, audit) for finding in coverage.missing)
        yield f"<h2>{wording('page.findings')}</h2>{_render_list(findings)}"
    if unlisted_count := coverage.missing_count - len(coverage.missing):
        yield f"<p>{wording('page.more_findings', count=unlisted_count)}</p>"


def _render_log_sections(audit: ReportStatement, verdict: LogVerdict) -> Iterator[str]:
    wording = audit.wording
    events = [
        (
            _render_time(format_utc_timestamp(event.at)),
            _escape(event.text),
            f'<span class="word">{event.record[:16]}</span>',
        )
        for event in verdict.timeline
    ]
    yield _render_section(wording("page.controls"), wording("page.controls_intro"))
    headings = (wording("page.time"), wording("page.change"), wording("page.record"))
    yield _render_table(headings, events, "wide") if events else f"<p>{verdict.describe_empty_timeline()}</p>"
    yield _render_section(wording("page.log"), wording("page.log_intro"))
    yield _render_list(describe_log_evidence(audit, verdict))


def _render_totals(audit: ReportStatement, tally: RowTally, verdict: LogVerdict) -> Iterator[str]:
    wording = audit.wording
    yield f"<h2>{wording('page.totals')}</h2>"
    if tally.has_statuses:
        yield f"<p>{wording('totals.scope')}</p>"
    if not tally.rows:
        yield f"<p>{wording('page.no_rows')}</p>"
        if tally.recipients is not None:
            yield from _render_uploads(audit, tally.recipients, verdict)
        return
    yield f"<p>{wording('page.totals_intro', copies=audit.totals.get('copied', 0))}</p>"
    yield from _render_status_totals(tally) if tally.has_statuses else _render_outcome_totals(audit, tally)
    if tally.unproved:
        yield f"<p>{wording('page.unproved', count=tally.unproved)}</p>"
    if tally.outside:
        yield f"<p>{wording('page.outside', count=tally.outside)}</p>"
    if tally.with_findings:
        yield '<p class="verdict open">'
        yield f"{wording('page.with_findings', count=tally.with_findings)}</p>"
    if tally.unconfirmed_deliveries:
        notice = wording("delivery.unconfirmed_rows", count=tally.unconfirmed_deliveries)
        yield f'<p class="verdict open">{notice}</p>'
    if tally.recipients is not None:
        yield from _render_uploads(audit, tally.recipients, verdict)
    elif DELIVERY_OUTCOME in audit.totals:
        yield _render_section(wording("delivery.heading"), wording("delivery.intro"))
        yield _render_count_table(tally, DELIVERY_GROUPING)
    if out_of_date := tally.out_of_date.build_table():
        headings = [
            wording(f"out_of_date.{name}") for name in ("asset", "versions", "holders", "copies", "files")
        ]
        yield _render_section(wording("page.out_of_date"), wording("page.out_of_date_intro"))
        yield _render_table(headings, ([_escape(cell) for cell in line] for line in out_of_date))
    yield f"<h2>{wording('page.chart')}</h2>"
    yield from _render_chart(tally)
    yield f"<h2>{wording('page.requesters')}</h2>"
    yield from (_render_count_table(tally, total) for total in DEFAULT_GROUPINGS)


def _render_uploads(audit: ReportStatement, recipients: RecipientTally, verdict: LogVerdict) -> Iterator[str]:
    """Yield the uploads of `comity export` by recipient, and the periods whose uploads a restore has lost."""
    wording = audit.wording
    uploads = recipients.count_uploads()
    restores = [
        restore
        for restore in verdict.signed_restores
        if audit.question.since <= restore.restored and restore.backup < audit.question.before
    ]
    if uploads or restores:
        yield _render_section(wording("upload.heading"), wording("upload.intro"))
    for restore in restores:
        start = _render_time(format_utc_timestamp(restore.backup))
        end = _render_time(format_utc_timestamp(restore.restored))
        yield f'<p class="verdict open">{wording("upload.unknown", start=start, end=end)}</p>'
    if uploads:
        yield f"<p>{wording('upload.recipients', count=recipients.count_recipients())}</p>"
        headings = [wording(f"upload_heading.{name}") for name in ("recipient", *UPLOAD_OUTCOMES)]
        lines = (
            (_escape(name), *(f"{counts[outcome]:,}" for outcome in UPLOAD_OUTCOMES))
            for name, counts in uploads.items()
        )
        yield _render_table(headings, lines)


def _render_outcome_totals(audit: ReportStatement, tally: RowTally) -> Iterator[str]:
    wording = audit.wording
    lines = [
        (_render_outcome(name), wording(f"outcome.{name}"), f"{count:,}")
        for name, count in audit.totals.items()
    ]
    total = (f"<b>{wording('page.all')}</b>", "", f"<b>{tally.rows:,}</b>")
    yield _render_table(
        (wording("page.outcome"), wording("page.meaning"), wording("page.rows")), [*lines, total]
    )


def _render_status_totals(tally: RowTally) -> Iterator[str]:
    """Yield the totals by status, and then by outcome and status, so that no blocked row counts as just permitted."""
    wording = tally.wording
    counts = tally.count_by_status() or {}
    heading = wording("totals.status")
    meaning = wording("page.meaning")
    rows = wording("page.rows")
    lines = [
        (_render_status(name, wording), wording(f"status.{name}"), f"{count:,}")
        for name, count in counts.items()
    ]
    if others := tally.rows - sum(counts.values()):
        lines.append((_render_status("", wording), wording("totals.no_status_meaning"), f"{others:,}"))
    total = (f"<b>{wording('page.all')}</b>", "", f"<b>{tally.rows:,}</b>")
    yield _render_table((heading, meaning, rows), [*lines, total])
    yield f"<p>{wording('totals.outcomes')}</p>"
    pairs = (
        (
            name,
            wording(f"outcome.{name}"),
            _render_status(status, wording),
            f"{count:,}",
        )
        for name in OUTCOMES
        for status in (*STATUSES, "")
        if (count := tally.by_outcome_and_status[name, status])
    )
    yield _render_table((wording("page.outcome"), meaning, heading, rows), pairs)


def _render_count_table(tally: RowTally, requirement: Requirement) -> str:
    counts = tally.groups[requirement.by, requirement.outcomes]
    wording = tally.wording
    if not counts:
        return f"<p>{wording('page.no_such_rows')}</p>"
    largest_groups = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))[:GROUPS_MAX]
    lines = [
        (*(_escape(value or wording("page.none")) for value in values), f"{count:,}")
        for values, count in sorted(largest_groups)
    ]
    omitted_count = len(counts) - len(largest_groups)
    more = f"<small>{wording('page.more_groups', count=omitted_count)}</small>" if omitted_count else ""
    count_heading = wording(
        "page.rows_with" if requirement.outcomes else "page.rows", outcomes=", ".join(requirement.outcomes)
    )
    return (
        _render_table(
            (*(wording.format_name("column", name) for name in requirement.by), count_heading), lines
        )
        + more
    )


def _render_chart(tally: RowTally) -> Iterator[str]:
    """Yield an SVG bar chart of row counts by day, from the first row to the last, or by month for a long span."""
    try:
        first, last = (date.fromisoformat(pick(day for day, _ in tally.days)) for pick in (min, max))
    except ValueError:
        return
    length = 10 if (last - first).days < DAYS_MAX else 7
    days = (str(first + timedelta(days))[:length] for days in range((last - first).days + 1))
    bars = {name: Counter[str]() for name in days}
    for (day, series), count in tally.days.items():
        bars.setdefault(day[:length], Counter())[series] += count
    largest_total = max(bar.total() for bar in bars.values())
    width = 840 / max(len(bars), 14)
    yield f'<svg viewBox="0 0 900 190" role="img" aria-label="{tally.wording("page.chart_label")}">'
    yield (
        f'<text x="46" y="18" text-anchor="end">{largest_total:,}</text><text x="46" y="170"'
        ' text-anchor="end">0</text>'
    )
    for number, (name, bar) in enumerate(bars.items()):
        x = 54 + number * width
        y = 170.0
        for series in (series for series in (*OUTCOMES, *STATUSES, "") if bar[series]):
            label = series or tally.wording("totals.no_status")
            height = 160 * bar[series] / largest_total
            y -= height
            yield (
                f'<rect class="{_COLOR_ALIASES.get(series, series)}" x="{x:.1f}" y="{y:.1f}"'
                f' width="{width * 0.85:.1f}"'
                f' height="{height:.1f}">'
                f"<title>{_escape(name)}: {bar[series]:,} {label}</title></rect>"
            )
        if number % int(1 + 80 // width) == 0 and x < 840:  # noqa: PLR2004  the last label needs room
            yield f'<text x="{x:.1f}" y="185">{_escape(name)}</text>'
    yield "</svg>"


def _render_template_requirements(tally: RowTally) -> Iterator[str]:
    template = tally.template
    wording = tally.wording
    if template is None:
        return
    yield _render_section(
        wording("page.demands"), wording("page.demands_intro", source=_escape(template.source))
    )
    applies = _escape(template.applies)
    omitted = _escape(template.leaves_out)
    yield f"<p>{wording('page.leaves_out', applies=applies, omitted=omitted)}</p>"
    lines = (
        (
            f"<b>{_escape(entry.at)}</b><br>{_escape(entry.demand)}",
            (
                f"<p>{_escape(entry.answer or wording('page.no_answer'))}</p>"
                f"{_render_count_table(tally, entry) if entry.by else ''}"
            ),
            _escape(entry.cannot),
        )
        for entry in template.demands
    )
    yield _render_table(
        (wording("page.demand"), wording("page.shown"), wording("page.not_shown")), lines, "wide"
    )


def _render_policies(audit: ReportStatement, tally: RowTally) -> Iterator[str]:
    wording = audit.wording
    yield f"<h2>{wording('page.policies')}</h2>"
    yield _render_list(
        wording("page.epoch", epoch=number, files=", ".join(names)) for number, names in audit.epochs.items()
    )
    yield f"<p>{wording('page.policies_intro')}</p>"
    if tally.unproved:
        yield f"<p>{wording('page.policies_unproved')}</p>"


def _render_operator_claims(audit: ReportStatement, verdict: LogVerdict) -> Iterator[str]:
    coverage = audit.coverage
    wording = audit.wording
    yield _render_section(wording("page.claims"), wording("page.claims_intro"))
    notes = (
        *coverage.uncovered,
        *(wording("page.votes_compared", member=name, count=count) for name, count in coverage.votes.items()),
        *(wording("page.votes_not_compared", member=name, why=why) for name, why in coverage.unasked.items()),
        *list_witness_notes(verdict),
    )
    yield f'<div class="word-of">{_render_list(notes)}</div>'


def _render_decisions(tally: RowTally) -> Iterator[str]:
    shown = tally.select_displayed_rows()
    wording = tally.wording
    yield f"<h2>{wording('page.decisions')}</h2>"
    if len(shown) < tally.rows:
        yield f"<p>{wording('page.decisions_cut', shown=len(shown), total=tally.rows)}</p>"
    status = [wording("totals.status")] if tally.has_statuses else []
    headings = (wording("page.time"), *status, wording("page.outcome"), wording("page.decision"))
    yield _render_table(headings, (_render_decision_cells(row, tally) for row in shown), "wide")


def _render_decision_cells(row: ReportRow, tally: RowTally) -> tuple[str, ...]:
    wording = tally.wording
    facts = {
        wording("page.classes"): ", ".join(row.classes),
        wording("page.classes_left"): ", ".join(row.classes_left),
        wording("page.input_classes"): ", ".join(row.input_classes),
        wording("page.votes"): ", ".join(row.votes),
        wording("page.rows_withheld"): row.rows_withheld or "",
        wording("page.row_epoch"): format_csv_cell(row.epoch),
        wording("page.row_record"): row.record[:16],
    }
    if tally.has_statuses:
        facts[wording("use.written_by")] = format_truncated_list(row.written_by, wording)
        if row.epoch is not None:
            facts[wording("page.row_epoch")] = wording(
                "policy.epoch", epoch=row.epoch, at=row.epoch_drafted_at, signers=", ".join(row.epoch_signers)
            )
    details = " ".join(f"{name}: {value}." for name, value in facts.items() if value)
    own = f"<small><b>{_escape(row.own_word)}</b></small>" if row.own_word else ""
    mark = "" if row.bundle else f"<b>{wording('page.unproved_row')}</b> "
    return (
        _render_time(row.at),
        *(
            [_render_status(row.status, wording), row.outcome]
            if tally.has_statuses
            else [_render_outcome(row.outcome)]
        ),
        f"{mark}{_escape(row.text)}<small>{_escape(details)}</small>{own}",
    )
