"""The page of a report: one HTML file without scripts, to read and to print. It is a function of statement and rows."""

from __future__ import annotations

import html
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import date, timedelta
from importlib.resources import files
from typing import Final

from comity.node.audit.coverage import Coverage
from comity.node.audit.folder import Statement
from comity.node.audit.log_files import Stated
from comity.node.audit.old_versions import OldVersions
from comity.node.audit.question import Question
from comity.node.audit.rows import OUTCOMES, Row
from comity.node.audit.sheets import cell_of
from comity.node.audit.templates import Demand, templates
from comity.node.audit.verdict import Verdict
from comity.node.messages.escaping import visible
from comity.node.messages.version_states import NOT_REACHED
from comity.protocol.toml_values import date_of

SHOWN_MAX: Final = 1_000
GROUPS_MAX: Final = 50
"""Lines of a table that counts rows."""
DAYS_MAX: Final = 93
"""A longer time is drawn by months."""
_USUAL: Final = ("execute", "voted")
_COLOURS: Final = {
    "result_waits": "defer",
    "deleted": "withdrawn",
    "looked": "voted",
    "result_approved": "approved",
    "result_declined": "declined",
}
"""Outcomes that have the colour of another. The style sheet is a part of the pages that earlier releases signed."""
_TOTALS: Final = (Demand("", "", by=("purpose",)), Demand("", "", by=("member", "requester", "orchestrator")))
_LOOKED: Final = (
    "<h2>Completeness</h2><p>The node numbers the records that it signs, and has looked for gaps since the"
)
_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'"
_ON_PHONES: Final = """\
@media screen and (max-width: 40rem) {
  body, th, td { overflow-wrap: anywhere; }
  time, .word { white-space: normal; }
  .wide > * > tr, .wide > * > tr > * { display: block; }
}
"""
"""The style that only pages with a verdict have."""


class Audit(Statement, kw_only=True):
    """The statement of a report.

    Attributes:
        totals: the number of rows, by outcome.
        epochs: by number, the files of each epoch under which something was decided, without their endings.
    """

    question: Question
    coverage: Coverage
    log: Stated | None = None
    totals: dict[str, int] = {}  # noqa: RUF012  # msgspec copies it
    epochs: dict[str, list[str]] = {}  # noqa: RUF012  # msgspec copies it


class Tally:
    """Counts rows, and keeps those that the page shows."""

    def __init__(self, question: Question) -> None:
        self.template = templates().get(question.template)
        demands = (*_TOTALS, *(self.template.demands if self.template is not None else ()))
        self.groups = {(each.by, each.outcomes): Counter[tuple[str, ...]]() for each in demands if each.by}
        self.days = Counter[tuple[str, str]]()
        self.epochs: set[int | None] = set()
        self.rows = self.unproved = self.with_findings = 0
        self.old = OldVersions()
        self._kept: dict[bool, list[Row]] = {True: [], False: []}

    def add(self, row: Row) -> None:
        self.rows += 1
        self.unproved += not row.bundle
        self.days[row.at[:10], row.outcome] += 1
        self.epochs.add(row.epoch)
        self.old.add(row)
        for (by, outcomes), counts in self.groups.items():
            if not outcomes or row.outcome in outcomes:
                counts[tuple(_value(row, name) for name in by)] += 1
        self.with_findings += bool(row.found_since)
        is_notable = row.approved_by or row.declined_by or row.taken_back or row.found_since
        kept = self._kept[row.outcome in _USUAL and not is_notable]
        if len(kept) < SHOWN_MAX:
            kept.append(row)

    def totals(self) -> dict[str, int]:
        found = Counter[str]()
        for (_, outcome), count in self.days.items():
            found[outcome] += count
        return {outcome: found[outcome] for outcome in OUTCOMES if found[outcome]}

    def shown(self) -> list[Row]:
        """The rows of the page. If there are too many, plain permits are left out first."""
        return sorted([*self._kept[False], *self._kept[True]][:SHOWN_MAX], key=lambda row: row.at)


def _value(row: Row, name: str) -> str:
    return row.at[: 10 if name == "day" else 7] if name in ("day", "month") else cell_of(getattr(row, name))


def _text(value: object) -> str:
    return html.escape(visible(str(value)))


def _time(at: str) -> str:
    return f"<time>{_text(at.replace('T', ' ').removesuffix('Z'))}</time>"


def _table(heads: Sequence[str], rows: Iterable[Sequence[str]], style: str = "") -> str:
    """A table whose cells are HTML already."""
    head = "".join(f"<th>{_text(each)}</th>" for each in heads)
    body = "\n".join(f"<tr>{''.join(f'<td>{cell}</td>' for cell in row)}</tr>" for row in rows)
    return f'<table class="{style}"><thead><tr>{head}</tr></thead><tbody>\n{body}</tbody></table>'


def _list(texts: Iterable[str]) -> str:
    return f"<ul>{''.join(f'<li>{_text(each)}</li>' for each in texts)}</ul>"


def _outcome(outcome: str) -> str:
    return f'<span class="word"><span class="key {_COLOURS.get(outcome, outcome)}"></span>{outcome}</span>'


def page_of(audit: Audit, tally: Tally, verdict: Verdict | None) -> bytes:
    """The page. A report of an earlier release has no verdict, and its page keeps its bytes."""
    style = files("comity.node.audit").joinpath("page.css").read_text(encoding="utf-8")
    title = _text(tally.template.title if tally.template is not None else "Decisions about data")
    question = audit.question
    begin = f"from {_time(date_of(question.since))}" if question.since else "from the beginning"
    parts = [
        '<!doctype html><html lang="en"><head><meta charset="utf-8">',
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">',
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{title}</title><style>\n{style}{_ON_PHONES if verdict else ''}</style></head><body><h1>{title}</h1>",
        f'<p class="by">Signed by {_text(audit.member)} at {_time(date_of(audit.made))}, in the coalition',
        f"<i>{_text(audit.coalition)}</i>. All times are UTC.</p>",
        f"<p>The report has the requests and copies {begin} to {_time(date_of(question.before - 1))}.</p>",
        _list(f"Only with the {name}: {values}" for name, values in question.conditions()),
        *_opening(audit, verdict),
        *_totals(audit, tally),
        *_demands(tally),
        *_coverage(verdict.coverage if verdict else audit.coverage, audit, tally),
        *_decisions(tally),
        "</body></html>\n",
    ]
    return "\n".join(parts).encode()


def _opening(audit: Audit, verdict: Verdict | None) -> Iterator[str]:
    is_green = verdict.is_green if verdict else audit.coverage.is_complete
    headline = verdict.headline() if verdict else audit.coverage.in_words()
    yield f'<p class="verdict{"" if is_green else " open"}">{_text(headline)}</p>'
    if verdict is not None:
        yield _list([*verdict.coverage.missing[:GROUPS_MAX], *verdict.reasons()])
        events = [
            (_time(date_of(e.at)), _text(e.text), f'<span class="word">{e.record[:16]}</span>')
            for e in verdict.timeline
        ]
        yield "<h2>Changes of control</h2>"
        yield (
            _table(("time", "change", "record"), events, "wide")
            if events
            else f"<p>{verdict.no_events()}</p>"
        )
        yield f"<h2>Log and witnesses</h2>{_list(verdict.sentences())}"


def _totals(audit: Audit, tally: Tally) -> Iterator[str]:
    yield "<h2>Totals</h2>"
    if not tally.rows:
        yield "<p>No request and no copy answers this question.</p>"
        return
    lines = [(_outcome(name), OUTCOMES[name], f"{count:,}") for name, count in audit.totals.items()]
    yield _table(("outcome", "meaning", "rows"), [*lines, ("<b>all</b>", "", f"<b>{tally.rows:,}</b>")])
    if tally.with_findings:
        yield '<p class="verdict open">'
        yield f"Rows with a finding on a key, an approval or a version: {tally.with_findings:,}."
        yield "Their text says “Found since”, and the field <code>found_since</code> has the records.</p>"
    if old := tally.old.lines():
        heads = ("asset", "versions", "who had them", "copies deleted", "own files deleted")
        yield "<h2>Out of date</h2><p>A change of a list has put these versions in the report's rows out of date."
        yield f"A deletion is the word of the version's writer, who alone knows all copies. {NOT_REACHED}</p>"
        yield _table(heads, ([_text(cell) for cell in line] for line in old))
    yield "<h2>Outcomes over time</h2>"
    yield from _chart(tally)
    yield "<h2>Purposes and requesters</h2>"
    yield from (_counted(tally, each) for each in _TOTALS)


def _counted(tally: Tally, demand: Demand) -> str:
    counts = tally.groups[demand.by, demand.outcomes]
    if not counts:
        return "<p>The report has no such rows.</p>"
    most = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))[:GROUPS_MAX]
    lines = [(*(_text(each or "none") for each in values), f"{count:,}") for values, count in sorted(most)]
    more = (
        f"<small>decisions.csv has {len(counts) - len(most):,} more.</small>"
        if len(counts) > len(most)
        else ""
    )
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
        for outcome in (each for each in OUTCOMES if bar[each]):
            height = 160 * bar[outcome] / most
            y -= height
            yield (
                f'<rect class="{_COLOURS.get(outcome, outcome)}" x="{x:.1f}" y="{y:.1f}" width="{width * 0.85:.1f}"'
                f' height="{height:.1f}">'
                f"<title>{_text(name)}: {bar[outcome]:,} {outcome}</title></rect>"
            )
        if number % int(1 + 80 // width) == 0 and x < 840:  # noqa: PLR2004  the last label needs room
            yield f'<text x="{x:.1f}" y="185">{_text(name)}</text>'
    yield "</svg>"


def _demands(tally: Tally) -> Iterator[str]:
    if tally.template is None:
        return
    yield f"<h2>Demands and answers</h2><p>Source: {_text(tally.template.source)}. The demands are in our own words."
    yield "This page is no legal advice, and does not show that the law applies or is met.</p>"
    yield f"<p>{_text(tally.template.applies)} The table leaves out: {_text(tally.template.leaves_out)}</p>"
    lines = (
        (
            f"<b>{_text(each.at)}</b><br>{_text(each.demand)}",
            f"<p>{_text(each.answer or 'No record answers this.')}</p>{_counted(tally, each) if each.by else ''}",
            _text(each.cannot),
        )
        for each in tally.template.demands
    )
    yield _table(("demand", "the records show", "the records cannot show"), lines, "wide")


def _coverage(found: Coverage, audit: Audit, tally: Tally) -> Iterator[str]:
    if audit.log is not None:
        yield "<h2>Completeness</h2><p>The section on the log says what is proved. The node has also checked its whole"
        yield "store, and asked any other members for their votes. These two results are its own word.</p>"
    elif found.votes or found.unasked:
        yield _LOOKED
        yield "beginning of the period. It has also asked the other members for their votes. Both results are its own"
        yield "word. To check them, ask another member for the same report.</p>"
    else:
        yield _LOOKED
        yield "beginning of the period. The result is its own word: there is no other member to ask.</p>"
    unnamed = found.missing_count - len(found.missing)
    yield _list(
        [
            *found.missing,
            *([f"{unnamed:,} further findings are not named."] if unnamed else []),
            *(f"Votes of {member} that were compared: {count:,}." for member, count in found.votes.items()),
            *(
                f"The votes of {member} were not all compared: {why}."
                for member, why in found.unasked.items()
            ),
            *([f"Rows that no bundle proves: {tally.unproved:,}."] if tally.unproved else []),
        ]
    )
    yield f"<h2>Not covered</h2>{_list(found.uncovered)}<h2>Policies that applied</h2>"
    yield _list(f"Epoch {number}: {', '.join(names)}" for number, names in audit.epochs.items())
    yield "<p>The folder <code>policies</code> has their texts, and those of the owners' policies. The command"
    yield "<code>comity verify FOLDER</code> checks the files of this report against the signed records.</p>"


def _decisions(tally: Tally) -> Iterator[str]:
    shown = tally.shown()
    yield "<h2>Decisions</h2>"
    if len(shown) < tally.rows:
        yield f"<p>These are {len(shown):,} of {tally.rows:,} rows. Plain permits were left out first, and then later"
        yield "rows. decisions.csv has all of them.</p>"
    yield _table(("time", "outcome", "decision"), map(_decision, shown), "wide")


def _decision(row: Row) -> tuple[str, str, str]:
    facts = {
        "Classes": ", ".join(row.classes),
        "Classes of inputs": ", ".join(row.input_classes),
        "Votes": ", ".join(row.votes),
        "Rows withheld": row.rows_withheld or "",
        "Epoch": cell_of(row.epoch),
        "Record": row.record[:16],
    }
    details = " ".join(f"{name}: {value}." for name, value in facts.items() if value)
    own = f"<small><b>{_text(row.own_word)}</b></small>" if row.own_word else ""
    return _time(row.at), _outcome(row.outcome), f"{_text(row.text)}<small>{_text(details)}</small>{own}"
