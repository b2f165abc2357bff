"""Writes `report.html` with its totals, chart and tables: one file without scripts, to read and to print.

`comity verify` writes it again, and compares the bytes. So its wording is frozen (`statement.FORM`).
"""

from __future__ import annotations

import html
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, timedelta
from importlib.resources import files
from typing import Final

from comity.node.audit.csv_escaping import cell_of
from comity.node.audit.headline import (
    Headline,
    attributed,
    headline_of,
    not_covered,
    notes_on_witnesses,
    proofs,
)
from comity.node.audit.log_verdict import Verdict
from comity.node.audit.row_counts import TOTALS, Tally
from comity.node.audit.rows import OUTCOMES, Row
from comity.node.audit.statement import Audit
from comity.node.audit.templates import Demand
from comity.node.audit.unicode_escapes import visible_on_page
from comity.node.messages.version_states import NOT_REACHED
from comity.protocol.writing.toml_values import date_of

GROUPS_MAX: Final = 50
"""Lines of a table that counts rows."""
DAYS_MAX: Final = 93
"""A longer time is drawn by months."""
_COLOURS: Final = {
    "result_waits": "defer",
    "deleted": "withdrawn",
    "looked": "voted",
    "may_fetch": "copy_approved",
    "result_approved": "approved",
    "result_declined": "declined",
}
"""Outcomes that have the colour of another."""
_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"
_TONES: Final = {"green": "verdict", "calm": "verdict calm", "warning": "verdict open"}


def _escape(value: object) -> str:
    return html.escape(visible_on_page(str(value)))


def _time(at: str) -> str:
    return f"<time>{_escape(at.replace('T', ' ').removesuffix('Z'))}</time>"


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]], style: str = "") -> str:
    """A table whose cells are HTML already."""
    head = "".join(f"<th>{_escape(title)}</th>" for title in heads)
    body = "\n".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    return f'<table class="{style}"><thead><tr>{head}</tr></thead><tbody>\n{body}</tbody></table>'


def _list(texts: Iterable[str]) -> str:
    items = "\n".join(f"<li>{_escape(text)}</li>" for text in texts)
    return f"<ul>{items}</ul>" if items else ""


def _outcome(outcome: str) -> str:
    return f'<span class="word"><span class="key {_COLOURS.get(outcome, outcome)}"></span>{outcome}</span>'


def page_of(audit: Audit, tally: Tally, verdict: Verdict) -> bytes:
    """The page. The verdict knows only the witnesses that are members."""
    style = files("comity.node.audit").joinpath("page.css").read_text(encoding="utf-8")
    title = _escape(tally.template.title if tally.template is not None else "Decisions about data")
    headline = headline_of(audit, verdict, tally.unproved)
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{title}</title><style>\n{style}</style></head><body><header><h1>{title}</h1>",
        *_first_screen(audit, verdict, headline),
        "</header>",
        *_reasons(audit, verdict, headline),
        *_totals(audit, tally),
        *_demands(tally),
        *_log_sections(audit, verdict),
        *_policies(audit, tally),
        *_operators_word(audit, verdict),
        *_decisions(tally),
        "</body></html>\n",
    ]
    return "\n".join(parts).encode()


def _first_screen(audit: Audit, verdict: Verdict, headline: Headline) -> Iterator[str]:
    question = audit.question
    begin = f"from {_time(date_of(question.since))}" if question.since else "from the beginning"
    yield f'<p class="by">The operator, {_escape(audit.member)}, signed this report at {_time(date_of(audit.made))}, in'
    yield f"the coalition <i>{_escape(audit.coalition)}</i>. All times are UTC.</p>"
    yield f"<p>The period: requests to make or copy data {begin} to {_time(date_of(question.before - 1))}.</p>"
    yield _list(
        f"The operator's filter: only with the {name}: {values}" for name, values in question.conditions()
    )
    yield f'<p class="{_TONES[headline.tone]}">'
    for answer in headline.answers:
        first, *others = answer.reasons
        more = " More reasons follow below." if others else ""
        yield f'<span class="answer"><b>{_escape(answer.in_words())}</b> {_escape(first)}{more}</span>'
    yield "</p><p>Rely on this page only after <code>comity verify FOLDER --fingerprint FINGERPRINT</code> has checked"
    source = "a member other than the operator" if verdict.confirmation.members else "the operator beforehand"
    yield f"its folder, and printed the same answers. Get the coalition's fingerprint from {source}.</p>"
    yield f"<h2>Not covered</h2>{_list(not_covered(audit, verdict))}"


def _reasons(audit: Audit, verdict: Verdict, headline: Headline) -> Iterator[str]:
    if more := dict.fromkeys(reason for answer in headline.answers for reason in answer.reasons[1:]):
        yield f"<h2>More reasons for a no</h2>{_list(more)}"
    coverage = verdict.coverage
    if coverage.missing_count:
        yield f"<h2>Findings</h2>{_list(attributed(finding, audit) for finding in coverage.missing)}"
    if unnamed := coverage.missing_count - len(coverage.missing):
        yield f"<p>{unnamed:,} further findings are not named.</p>"


def _log_sections(audit: Audit, verdict: Verdict) -> Iterator[str]:
    events = [
        (_time(date_of(event.at)), _escape(event.text), f'<span class="word">{event.record[:16]}</span>')
        for event in verdict.timeline
    ]
    yield "<h2>Changes of control</h2><p>These are changes of rules, members, keys, enforcement and the log.</p>"
    yield _table(("time", "change", "record"), events, "wide") if events else f"<p>{verdict.no_events()}</p>"
    yield "<h2>Log and witnesses</h2><p>The operator's node logs each record that it signs. A witness cosigns that log,"
    yield "so that nobody can change it later. A witness does not check that the records are true.</p>"
    yield _list(proofs(audit, verdict))


def _totals(audit: Audit, tally: Tally) -> Iterator[str]:
    yield "<h2>Totals</h2>"
    if not tally.rows:
        yield "<p>No request and no copy answers this question.</p>"
        return
    yield "<p>A row is one decision, answer or copy, so a request can have several rows."
    yield f"Rows of copies to other organizations: {audit.totals.get('copied', 0):,}.</p>"
    lines = [(_outcome(name), OUTCOMES[name], f"{count:,}") for name, count in audit.totals.items()]
    yield _table(("outcome", "meaning", "rows"), [*lines, ("<b>all</b>", "", f"<b>{tally.rows:,}</b>")])
    if tally.unproved:
        yield f"<p>The tables count {tally.unproved:,} rows that no bundle proves. Those are the operator's word.</p>"
    if tally.outside:
        yield f"<p>A request has all of its rows here. Rows outside of the period or the filter: {tally.outside:,}.</p>"
    if tally.with_findings:
        yield '<p class="verdict open">'
        yield f"Rows whose request, key, approval or data was later withdrawn or found wrong: {tally.with_findings:,}."
        yield "Their text says “Found since”, and the field <code>found_since</code> has the records.</p>"
    if old := tally.old.lines():
        heads = ("asset", "versions", "who had them", "copies deleted", "own files deleted")
        yield "<h2>Out of date</h2><p>A change of a list has put these versions in the report's rows out of date."
        yield f"A deletion is the word of the version's writer, who alone knows all copies. {NOT_REACHED}</p>"
        yield _table(heads, ([_escape(cell) for cell in line] for line in old))
    yield "<h2>Outcomes over time</h2>"
    yield from _chart(tally)
    yield "<h2>Purposes and requesters</h2>"
    yield from (_counts(tally, total) for total in TOTALS)


def _counts(tally: Tally, demand: Demand) -> str:
    counts = tally.groups[demand.by, demand.outcomes]
    if not counts:
        return "<p>The report has no such rows.</p>"
    most = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))[:GROUPS_MAX]
    lines = [
        (*(_escape(value or "none") for value in values), f"{count:,}") for values, count in sorted(most)
    ]
    left_out = len(counts) - len(most)
    more = f"<small>decisions.csv has {left_out:,} more.</small>" if left_out else ""
    counted = f"rows: {', '.join(demand.outcomes)}" if demand.outcomes else "rows"
    return _table((*(name.replace("_", " ") for name in demand.by), counted), lines) + more


def _chart(tally: Tally) -> Iterator[str]:
    """Bars for the days from the first row to the last, or for the months."""
    try:
        first, last = (date.fromisoformat(pick(day for day, _ in tally.days)) for pick in (min, max))
    except ValueError:
        return
    length = 10 if (last - first).days < DAYS_MAX else 7
    days = (str(first + timedelta(days))[:length] for days in range((last - first).days + 1))
    bars = {name: Counter[str]() for name in days}
    for (day, outcome), count in tally.days.items():
        bars.setdefault(day[:length], Counter())[outcome] += count
    most, width = max(bar.total() for bar in bars.values()), 840 / max(len(bars), 14)
    yield '<svg viewBox="0 0 900 190" role="img" aria-label="Rows by time and outcome">'
    yield f'<text x="46" y="18" text-anchor="end">{most:,}</text><text x="46" y="170" text-anchor="end">0</text>'
    for number, (name, bar) in enumerate(bars.items()):
        x, y = 54 + number * width, 170.0
        for outcome in (outcome for outcome in OUTCOMES if bar[outcome]):
            height = 160 * bar[outcome] / most
            y -= height
            yield (
                f'<rect class="{_COLOURS.get(outcome, outcome)}" x="{x:.1f}" y="{y:.1f}" width="{width * 0.85:.1f}"'
                f' height="{height:.1f}">'
                f"<title>{_escape(name)}: {bar[outcome]:,} {outcome}</title></rect>"
            )
        if number % int(1 + 80 // width) == 0 and x < 840:  # noqa: PLR2004  the last label needs room
            yield f'<text x="{x:.1f}" y="185">{_escape(name)}</text>'
    yield "</svg>"


def _demands(tally: Tally) -> Iterator[str]:
    if tally.template is None:
        return
    yield f"<h2>Demands and answers</h2><p>Source: {_escape(tally.template.source)}. The demands are in our own words."
    yield "This page is no legal advice, and does not show that the law applies or is met.</p>"
    yield f"<p>{_escape(tally.template.applies)} The table leaves out: {_escape(tally.template.leaves_out)}</p>"
    lines = (
        (
            f"<b>{_escape(entry.at)}</b><br>{_escape(entry.demand)}",
            f"<p>{_escape(entry.answer or 'No record answers this.')}</p>{_counts(tally, entry) if entry.by else ''}",
            _escape(entry.cannot),
        )
        for entry in tally.template.demands
    )
    yield _table(("demand", "the records show", "the records cannot show"), lines, "wide")


def _policies(audit: Audit, tally: Tally) -> Iterator[str]:
    yield "<h2>Policies that applied</h2>"
    yield _list(f"Epoch {number}: {', '.join(names)}" for number, names in audit.epochs.items())
    yield "<p>An epoch is a version of the coalition's configuration. The folder <code>policies</code> has these texts,"
    yield "and those of the owners' policies.</p>"
    if tally.unproved:
        yield "<p>Some rows have no bundle, so these texts are the operator's word.</p>"


def _operators_word(audit: Audit, verdict: Verdict) -> Iterator[str]:
    coverage = audit.coverage
    yield "<h2>The operator's word</h2><p>No record proves the time of this report, or the text in the box below. The"
    yield "operator has chosen the period and any filter. People's names are the operator's word, or that of the member"
    yield "that issued their credential. All else that is not marked follows from signed records.</p>"
    notes = (
        *coverage.uncovered,
        *(
            f"Votes of {member} that the node compared: {count:,}."
            for member, count in coverage.votes.items()
        ),
        *(f"The votes of {member} were not all compared: {why}." for member, why in coverage.unasked.items()),
        *notes_on_witnesses(verdict),
    )
    yield f'<div class="word-of">{_list(notes)}</div>'


def _decisions(tally: Tally) -> Iterator[str]:
    shown = tally.shown()
    yield "<h2>Decisions</h2>"
    if len(shown) < tally.rows:
        yield f"<p>These are {len(shown):,} of {tally.rows:,} rows. Plain permits were left out first, and then the"
        yield "last rows of decisions.csv, whose order the operator chooses. That file has all rows.</p>"
    yield _table(("time", "outcome", "decision"), map(_decision, shown), "wide")


def _decision(row: Row) -> tuple[str, str, str]:
    facts = {
        "Classes": ", ".join(row.classes),
        "Classes in the export or copy": ", ".join(row.classes_left),
        "Classes of inputs": ", ".join(row.input_classes),
        "Votes": ", ".join(row.votes),
        "Rows withheld, by the operator's word": row.rows_withheld or "",
        "Epoch": cell_of(row.epoch),
        "Record": row.record[:16],
    }
    details = " ".join(f"{name}: {value}." for name, value in facts.items() if value)
    own = f"<small><b>{_escape(row.own_word)}</b></small>" if row.own_word else ""
    mark = "" if row.bundle else "<b>The operator's word:</b> "
    return (
        _time(row.at),
        _outcome(row.outcome),
        f"{mark}{_escape(row.text)}<small>{_escape(details)}</small>{own}",
    )
