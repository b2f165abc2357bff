"""`comity audit` and `comity usage`, and the part of `comity verify` that checks their folders."""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from comity.node.cli.output.listing import seconds_of
from comity.node.cli.output.progress import work
from comity.node.cli.output.terminal import (
    NEGATIVE,
    Here,
    command,
    counted,
    flag,
    new_app,
    option,
    short,
    show,
    table,
    warn,
    when,
)
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console

    from comity.attestation.bundles.roots import Roots
    from comity.node.audit.coverage import Coverage
    from comity.node.audit.page import Audit
    from comity.node.audit.past import Past
    from comity.node.audit.question import Question
    from comity.node.store.history import History

app = new_app()
DAY_S: Final = 86_400
SAID_MAX: Final = 20
"""Findings that are printed. The page and `--json` have more."""
Since = Annotated[str, option("TIME", "The first day or moment, in UTC: 2026-11-01, or 2026-11-01T18:00:00.")]
Until = Annotated[str, option("TIME", "The last day or moment, which is included. Default: now.")]
Names = Annotated[bool, flag("--names", "Name people. Without it, a number stands for each person.")]
Several = list[str] | None


def _period(since: str, until: str, now: int) -> tuple[int, int]:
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
    statuses="Exit status: 0 written; 1 written, and records are missing in the store; 2 an option is wrong.",
)
def audit(
    at: Here,
    out: Annotated[Path, option("FOLDER", "The new folder of the report.", "--out")],
    since: Since = "",
    until: Until = "",
    data_class: Annotated[
        Several, option("CLASS", "A class of data or columns, made or read.", "--class")
    ] = None,
    asset: Annotated[Several, option("PATTERN", "Assets that were made, read or copied.")] = None,
    purpose: Annotated[Several, option("NAME", "The purpose that a request states.")] = None,
    person: Annotated[Several, option("NAME", "Somebody who asked, delegated, approved or declined.")] = None,
    agent: Annotated[Several, option("NAME", "An agent that asked, such as agent/a1.")] = None,
    partner: Annotated[
        Several, option("DOMAIN", "A member that asked, owns the data, or got a copy.")
    ] = None,
    outcome: Annotated[
        Several, option("WORD", "Such as restrict, refuse, approved, declined or copied.")
    ] = None,
    template: Annotated[Several, option("NAME", "The demands of one law, such as gdpr-30 or hipaa.")] = None,
    names: Names = False,
    no_bundles: Annotated[bool, flag("--no-bundles", "Leave out the proofs, which name people.")] = False,
) -> None:
    """Write a report for an auditor: a page, all decisions as tables, the policies, and the bundles that prove them.

    You can repeat each condition, and a row then needs one of its values. The command reads the store. If the node
    runs, it also asks the other members for their votes, and names the intents that are missing here.
    """
    from comity.node.audit.folder import new_folder
    from comity.node.audit.page import Audit
    from comity.node.audit.question import Question
    from comity.node.audit.report import Writer
    from comity.node.audit.sources import sources
    from comity.protocol.spelling import whole_pattern

    hand, names = at.hand(), names or bool(person)
    with sources(hand, names=names) as given:
        begin, end = _period(since, until, given.past.now)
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
        with new_folder(out) as folder, work("reading the store", as_json=at.as_json) as shown:
            coverage = given.coverage(begin, end, shown.told)
            report = Audit(v=2, claim="audit", **given.heading(), question=question, coverage=coverage)
            writer = Writer(folder, report, given.store, given.past, given.bundler)
            writer.write(shown.told, with_bundles=not no_bundles)
            given.sign(folder, report)
        warn(_unknown_names(question, given.past, given.store), strict=False)
    _say_written(out, report, writer.tally.unproved, as_json=at.as_json)
    if coverage.missing_count:
        raise typer.Exit(NEGATIVE)


def _say_written(out: Path, report: Audit, unproved: int, *, as_json: bool) -> None:
    from comity.node.audit.report import PAGE

    def say(console: Console) -> None:
        console.print(f"Wrote {out}: {_rows(report.totals)}.", f"Read {out / PAGE}.", sep="\n")
        _say_coverage(console, report.coverage)
        if unproved:
            console.print(f"No bundle proves {counted(unproved, 'row')}. docs/audit.md names the reasons.")
        if not report.question.names and any(name.startswith("bundles/") for name in report.files):
            console.print(
                "Page and tables name no people. The bundles hold their names, and the reasons that they wrote."
            )
        console.print(f"Anybody can check it without a node: comity verify {word(out)}")

    value = {"folder": str(out), "rows": sum(report.totals.values()), "rows_unproved": unproved}
    show({**value, "totals": report.totals, **_coverage(report.coverage)}, as_json, say)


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
    from comity.protocol.identifiers import pattern_matches

    policies = [each.body for (kind, _), each in past.governing.items() if kind == "policy"]
    rules = [rule for policy in policies for rule in policy.assets]
    classes = {
        *(rule.data_class for rule in rules),
        *(c.column_class for rule in rules for c in rule.columns),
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


def _rows(totals: dict[str, int]) -> str:
    each = ", ".join(f"{count} {outcome}" for outcome, count in totals.items())
    return counted(sum(totals.values()), "row") + (f" ({each})" if each else "")


def _coverage(coverage: Coverage) -> dict[str, Any]:
    import msgspec

    return {"complete": coverage.is_complete, **msgspec.structs.asdict(coverage)}


def _say_coverage(out: Console, coverage: Coverage) -> None:
    out.print(coverage.in_words())
    for each in coverage.restores()[:SAID_MAX]:
        out.print(f"  {each}")
    for each in coverage.missing[:SAID_MAX]:
        out.print(f"  {each}")
    for member, why in coverage.unasked.items():
        out.print(f"  {member}: {why}.")


@command(
    app,
    "usage",
    "comity usage --since 2026-11-01 --until 2026-11-30 --out november",
    "comity usage --compare november",
    statuses="Exit status: 0 done; 1 a line is disputed, or the statement is not genuine; 2 an option is wrong.",
)
def usage(
    at: Here,
    since: Since = "",
    until: Until = "",
    out: Annotated[
        Path | None, option("FOLDER", "Also write a signed statement into this new folder.", "--out")
    ] = None,
    compare: Annotated[
        Path | None, option("FOLDER", "A statement to compare with this node's records.")
    ] = None,
    names: Names = False,
) -> None:
    """Count governed materializations by member, credential and asset, or compare a partner's count with your own.

    A node holds all versions of its own organization, and those of partners that it has needed.
    """
    from comity.node.audit.folder import new_folder
    from comity.node.audit.sources import sources
    from comity.node.audit.usage import Usage, lines_of, write_lines

    if compare is not None:
        if since or until or out is not None:
            raise ConfigError(
                "a statement names its own period: give --compare without --since, --until and --out"
            )
        _compare(at, compare)
        return
    with sources(at.hand(), names=names) as given, work("reading the store", as_json=at.as_json):
        begin, end = _period(since, until, given.past.now)
        lines = lines_of(given.store, given.past, begin, end)
        if out is not None:
            with new_folder(out) as folder:
                write_lines(folder, lines)
                given.sign(folder, Usage(claim="usage", **given.heading(), since=begin, before=end))

    def say(console: Console) -> None:
        cells = (
            (e.member, e.holder, short(e.credential), e.asset, e.materializations, e.rows, e.size)
            for e in lines
        )
        heads = ("MEMBER", "HOLDER", "CREDENTIAL", "ASSET", "MADE", "ROWS", "BYTES")
        table(console, heads, cells, "Nothing was made in this time.")
        if out is not None:
            console.print(f"Signed {out}. The payer compares it: comity usage --compare {word(out)}")

    value = {"since": begin, "before": end, "lines": [line.figures() for line in lines]}
    show(value | {"folder": str(out or "")}, at.as_json, say)


def _compare(at: Here, folder: Path) -> None:
    import msgspec

    from comity.attestation.bundles.roots import Roots
    from comity.node.audit.folder import STATEMENT, decoded, verified_statement
    from comity.node.audit.sources import sources
    from comity.node.audit.usage import Usage, disputes, read_lines

    with sources(at.hand(), names=False) as given, work("comparing", as_json=at.as_json):
        # The statement may be older than the newest epoch.
        first = given.store.coalition
        statement, _ = verified_statement(folder, Roots(first, 0, first, "", 0))
        if statement.claim != "usage":
            raise ConfigError(f"{folder} is a report of `comity audit`: check it with `comity verify`")
        lines = read_lines(folder, statement)
        said = decoded((folder / STATEMENT).read_bytes(), Usage, STATEMENT)
        found, requested = disputes(given.store, given.past, said, lines)
    total = sum(line.materializations for line in lines)

    def say(out: Console) -> None:
        out.print(
            f"{said.member} states {counted(total, 'materialization')} in {counted(len(lines), 'line')}."
        )
        if requested:
            out.print(
                f"For {requested} of them this node holds only the request, and cannot compare rows or bytes."
            )
        for each in found:
            out.print(f"Disputed: {each.asset}, under credential {short(each.credential)}")
            for record, why in list(each.records.items())[:SAID_MAX]:
                out.print(f"  {record}: {why}")
            if len(each.records) > SAID_MAX:
                out.print(f"  --json names {len(each.records) - SAID_MAX} more.")
        out.print(f"Disputed lines: {len(found)}.")

    value = {"member": said.member, "materializations": total, "only_requested": requested}
    show(value | {"disputed": msgspec.to_builtins(found)}, at.as_json, say)
    if found:
        raise typer.Exit(NEGATIVE)


def verify_folder(folder: Path, roots: Roots, *, is_pinned: bool, as_json: bool) -> None:
    """Check a folder of `comity audit` or `comity usage`, and print the result.

    Args:
        is_pinned: whether the reader knows the roots from elsewhere.
    """
    from comity.attestation.bundles.roots import fingerprint
    from comity.node.audit.folder import verified_statement
    from comity.node.audit.report import check
    from comity.node.audit.usage import read_lines

    with work("checking the files", as_json=as_json) as shown:
        statement, unlisted = verified_statement(folder, roots)
        checked = check(folder, roots, shown.told) if statement.claim == "audit" else None
        lines = read_lines(folder, statement) if checked is None else []
    value: dict[str, Any] = {"verified": True, "claim": statement.claim, "member": statement.member}
    value |= {"made": statement.made, "fingerprint": fingerprint(roots).hex(), "roots_pinned": is_pinned}
    value |= {"coalition": roots.coalition.hex(), "coalition_name": roots.name, "unlisted": unlisted}
    if checked is not None:
        rows = sum(checked.audit.totals.values())
        value |= {"level": checked.level, "rows": rows, "rows_unproved": rows - checked.proved}
        value |= {"totals": checked.audit.totals, "records": checked.records, "notes": list(checked.notes)}
        value |= {"votes_rejudged": checked.votes_rejudged, "reworded": sorted(checked.reworded)}
        value |= {"form": checked.audit.v, "left_out": checked.left_out}
        value |= _coverage(checked.audit.coverage)

    def say(out: Console) -> None:
        out.print(f"Roots: {roots.name}, pinned at epoch {roots.epoch_number}")
        out.print(f"  fingerprint {value['fingerprint']}")
        if not is_pinned:
            out.print(
                "  These roots came with the folder. Compare the fingerprint with one that a member gives you."
            )
        out.print(f"Signed by {statement.member} at {when(statement.made)}. No signed file was changed.")
        if checked is None:
            out.print(
                f"It states usage in {counted(len(lines), 'line')}. A member can check them: comity usage --compare"
            )
        else:
            out.print(
                f"Rows that follow from the records: {checked.proved} of {_rows(checked.audit.totals)}."
            )
            if checked.bundles:
                judged = counted(checked.votes_rejudged, "vote")
                out.print(
                    f"Level: {checked.level}, with {counted(checked.records, 'record')} and {judged} judged again."
                )
            out.print(f"By the word of {statement.member}:")
            _say_coverage(out, checked.audit.coverage)
            for name in sorted(checked.reworded):
                out.print(
                    f"Note: the sentences in {name} are not those that this version writes. Rely on the fields."
                )
            for note in checked.notes:
                out.print(f"Note: {note}.")
            for row in checked.left_out[:SAID_MAX]:
                out.print(
                    f"The report leaves out or misstates this row, which follows from its bundles: {row}"
                )
            if len(checked.left_out) > SAID_MAX:
                out.print("--json names more such rows.")
        for name in unlisted[:SAID_MAX]:
            out.print(f"Note: {name} is no part of what was signed.")

    show(value, as_json, say)
    if checked is not None and checked.audit.coverage.missing_count:
        raise typer.Exit(NEGATIVE)
