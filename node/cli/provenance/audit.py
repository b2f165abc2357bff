"""`comity audit`: write a report for an auditor."""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.listing import seconds_of
from comity.node.cli.terminal.options import Here, flag, option
from comity.node.cli.terminal.output import Console, show, warn
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted, when
from comity.node.clock import DAY_S
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.identifiers import pattern_matches
from comity.protocol.spelling import whole_pattern

if TYPE_CHECKING:
    from comity.node.audit.coverage import Coverage
    from comity.node.audit.past import Past
    from comity.node.audit.question import Question
    from comity.node.audit.report import Writer
    from comity.node.audit.sources import Sources
    from comity.node.audit.verdict import Verdict
    from comity.node.client.audit_forms import Checkpointed
    from comity.node.store.history import History

app = new_app()
SAID_MAX: Final = 20
"""Findings that are printed. The page and `--json` have more."""
Since = Annotated[str, option("TIME", "The first day or moment, in UTC: 2026-11-01, or 2026-11-01T18:00:00.")]
Until = Annotated[str, option("TIME", "The last day or moment, which is included. Default: now.")]
Names = Annotated[bool, flag("--names", "Name people. Without it, a number stands for each person.")]
Several = list[str] | None


def period_of(since: str, until: str, now: int) -> tuple[int, int]:
    """Return the first second of a period, and the one after its last."""
    is_day = len(until) <= len("2026-11-30")
    begin = seconds_of("--since", since)
    end = seconds_of("--until", until) + (DAY_S if is_day else 1) if until else now + 1
    if end <= begin:
        raise ConfigError(f"--since {since} lies after {f'--until {until}' if until else 'the present'}")
    return begin, min(end, max(begin, now) + 1)


@command(
    app,
    "audit",
    "comity audit --class personal --since 2026-11-01 --until 2026-11-30 --out november",
    "comity audit --template gdpr-30 --since 2026-01-01 --out article-30",
    statuses="Exit status: 0 written; 1 written, and records are missing or changed; 2 an option is wrong.",
)
def audit(
    at: Here,
    out: Annotated[Path, option("FOLDER", "The new folder of the report.", "--out")],
    since: Since = "",
    until: Until = "",
    data_class: Annotated[
        Several, option("CLASS", "A class of data or columns that were written or read.", "--class")
    ] = None,
    asset: Annotated[Several, option("PATTERN", "Assets that were written, read or copied.")] = None,
    purpose: Annotated[Several, option("NAME", "The purpose that a request states.")] = None,
    person: Annotated[
        Several, option("NAME", "Somebody who asked, delegated, approved, declined, reviewed or looked.")
    ] = None,
    agent: Annotated[Several, option("NAME", "An agent that asked, such as agent/a1.")] = None,
    partner: Annotated[
        Several, option("DOMAIN", "A member that asked, owns the data, or got a copy.")
    ] = None,
    outcome: Annotated[
        Several, option("WORD", "Such as restrict, refuse, approved, declined or copied.")
    ] = None,
    template: Annotated[
        Several,
        option(
            "NAME",
            "Add the demands of one law, such as gdpr-30 or hipaa, beside the records that answer them.",
        ),
    ] = None,
    names: Names = False,
    no_bundles: Annotated[bool, flag("--no-bundles", "Leave out the proofs, which name people.")] = False,
) -> None:
    """Write a signed report from the audit log.

    A row has to meet every condition. If you repeat a condition, one of its values is enough. The command reads the
    store. If the node runs, it first has its log cosigned, and asks the other members for their votes.
    """
    from comity.node.audit.question import Question
    from comity.node.audit.sources import checkpoint, sources

    hand, names = at.hand(), names or bool(person)
    asked = checkpoint(hand)
    with sources(hand, names=names) as given:
        begin, end = period_of(since, until, given.past.now)
        member, domains = given.past.member, hand.domains()
        question = Question(
            since=begin,
            before=end,
            classes=tuple(data_class or ()),
            assets=tuple(
                whole_pattern(each, member=member, domains=domains, of_everybody=True) for each in asset or ()
            ),
            purposes=tuple(purpose or ()),
            people=tuple(person or ()),
            agents=tuple(agent or ()),
            partners=tuple(partner or ()),
            outcomes=tuple(outcome or ()),
            template=" and ".join(template or ()),
            names=names,
        )
        _require_known(question)
        writer, verdict = _write(out, given, question, asked, with_bundles=not no_bundles, as_json=at.as_json)
        warn(_unknown_names(question, given.past, given.store), strict=False)
    _say_written(out, writer, verdict, as_json=at.as_json)
    if verdict.coverage.missing_count:
        raise typer.Exit(NEGATIVE)


def _write(
    out: Path,
    given: Sources,
    question: Question,
    asked: Checkpointed,
    *,
    with_bundles: bool,
    as_json: bool,
) -> tuple[Writer, Verdict]:
    from comity.node.audit.coverage import Coverage
    from comity.node.audit.folder import new_folder
    from comity.node.audit.log_writing import LogWriter
    from comity.node.audit.page import Audit
    from comity.node.audit.report import Writer

    with new_folder(out) as folder, work("reading the store", as_json=as_json) as shown:
        report = Audit(v=4, claim="audit", **given.heading(), question=question, coverage=Coverage())
        log = LogWriter(given, question, report.coverage, shown.told)
        given.cover(report.coverage, question.since, question.before, log.pruned, shown.told)
        report.log = log.write(folder, asked, with_headers=with_bundles)
        writer = Writer(folder, report, given.store, given.past, given.bundler)
        writer.write(log.scan.matters(), shown.told, with_bundles=with_bundles)
        verdict = writer.conclude(shown.told)
        given.sign(folder, report)
    return writer, verdict


def _say_written(out: Path, writer: Writer, verdict: Verdict, *, as_json: bool) -> None:
    from comity.node.audit.report import PAGE

    report, unproved = writer.audit, writer.tally.unproved

    def say(console: Console) -> None:
        say_verdict(console, verdict)
        console.print(f"Wrote {out}: {rows_in_words(report.totals)}.", f"Read {out / PAGE}.")
        say_coverage(console, verdict.coverage, verdict)
        if unproved:
            console.print(
                f"No bundle proves {counted(unproved, 'row')}. docs/reference/report.md names the reasons."
            )
        if not report.question.names and any(name.startswith("bundles/") for name in report.files):
            console.print(
                "Page and tables name no people. The bundles hold their names, and the reasons that they wrote."
            )
        console.print(f"Anybody can check it without a node: comity verify {word(out)}")

    value = {"folder": str(out), "rows": sum(report.totals.values()), "rows_unproved": unproved}
    show(
        {**value, "totals": report.totals, **coverage_value(verdict.coverage), **verdict.value()},
        as_json,
        say,
    )


def _require_known(question: Question) -> None:
    from comity.node.audit.rows import OUTCOMES
    from comity.node.audit.templates import templates

    if question.template and question.template not in templates():
        raise ConfigError(
            f"--template {question.template!r:.80} is not exactly one of: {', '.join(templates())}"
        )
    for each in set(question.outcomes) - OUTCOMES.keys():
        raise ConfigError(f"--outcome {each!r:.80} is not one of: {', '.join(OUTCOMES)}")


def _unknown_names(question: Question, past: Past, store: History) -> list[str]:
    """Warnings about conditions that name nothing known. A mistyped one would give an empty report."""
    from comity.node.audit.question import is_named

    policies = [each.body for (kind, _), each in past.governing.items() if kind == "policy"]
    rules = [rule for policy in policies for rule in policy.assets]
    classes = {
        *(rule.data_class for rule in rules),
        *(c.column_class for rule in rules for c in rule.classed()),
    }
    holders = {each.body.subject.removeprefix("spiffe://") for each in store.governance("credential")}
    made = set(store.newest_versions())
    known = (
        ("--person", [each for each in question.people if not is_named((each,), holders)], holders),
        ("--agent", [each for each in question.agents if not is_named((each,), holders)], holders),
        (
            "--asset",
            [each for each in question.assets if not any(pattern_matches(each, a) for a in made)],
            made,
        ),
        ("--class", question.classes, {*classes, *(each.partition("/")[0] for each in classes)}),
        ("--purpose", question.purposes, {each.name for policy in policies for each in policy.purposes}),
        (
            "--partner",
            question.partners,
            {each.id for epoch in past.epochs.values() for each in epoch.members},
        ),
    )
    return [
        f"this node knows no {name} {each}; the nearest are: {', '.join(difflib.get_close_matches(each, there, 5, 0))}"
        for name, given, there in known
        for each in given
        if each not in there
    ]


def rows_in_words(totals: dict[str, int]) -> str:
    each = ", ".join(f"{count} {outcome}" for outcome, count in totals.items())
    return counted(sum(totals.values()), "row") + (f" ({each})" if each else "")


def coverage_value(coverage: Coverage) -> dict[str, Any]:

    return {"complete": coverage.is_complete, **msgspec.structs.asdict(coverage)}


def say_verdict(out: Console, verdict: Verdict) -> None:
    """Print the headline with its reasons, the timeline, and how far the log is witnessed."""
    events = [f"{when(each.at)}  {each.text}" for each in verdict.timeline]
    for heading, lists in (
        (verdict.headline(), (verdict.coverage.missing, verdict.reasons())),
        ("Changes of control:", (events or [verdict.no_events()],)),
        ("Log and witnesses:", (list(verdict.sentences()) or ["The store has no log."],)),
    ):
        out.print(heading)
        for lines in filter(None, lists):
            more = (
                [f"--json and the page have {len(lines) - SAID_MAX} more."] if len(lines) > SAID_MAX else []
            )
            out.print(*(f"  {each}" for each in (*lines[:SAID_MAX], *more)))


def say_coverage(out: Console, coverage: Coverage, verdict: Verdict | None) -> None:
    """Print the node's word, except for the part that a verdict has stated or corrected."""
    if verdict is None or not (coverage.missing_count or verdict.has_losses):
        out.print(coverage.in_words())
    for each in () if verdict else (*coverage.restores()[:SAID_MAX], *coverage.missing[:SAID_MAX]):
        out.print(f"  {each}")
    for member, why in coverage.unasked.items():
        out.print(f"  {member}: {why}.")
