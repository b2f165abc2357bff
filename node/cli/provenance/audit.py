"""`comity audit`: checks the filters, warns of unknown names, and has `node/audit` write a report for an auditor."""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.node.cli.provenance.report_output import coverage_value, rows_in_words, say_coverage, say_verdict
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import counted
from comity.node.cli.terminal.options import CommonOptions, flag, option
from comity.node.cli.terminal.output import Console, show, warn
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.time_options import SinceOption, UntilOption, period_of
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import pattern_matches
from comity.protocol.serialization.name_escaping import whole_pattern

if TYPE_CHECKING:
    from comity.node.audit.continuity import EarlierReport
    from comity.node.audit.log_verdict import LogVerdict
    from comity.node.audit.past_governance import GovernanceHistory
    from comity.node.audit.row_filter import ReportQuery
    from comity.node.audit.row_writing import ReportWriter
    from comity.node.store.history import HistoryReader

app = new_app()
NamesOption = Annotated[
    bool, flag("--names", "Include people's names. By default, each person is identified by a number.")
]
AfterOption = Annotated[
    Path | None,
    option(
        "REPORT",
        "Write a shorter follow-up to this earlier report, which the auditor already has. Unless you pass"
        " --since, the new report starts where the earlier one ended.",
    ),
]
RepeatedValues = list[str] | None

PersonOption = Annotated[
    RepeatedValues,
    option(
        "NAME",
        "Only include activity in which this person requested, delegated, approved, declined, reviewed,"
        " or viewed something.",
    ),
]
TemplateOption = Annotated[
    RepeatedValues,
    option(
        "NAME",
        "Add a section that maps one regulation's requirements to the relevant records, such as gdpr-30"
        " or hipaa.",
    ),
]
PartnerOption = Annotated[
    RepeatedValues,
    option(
        "DOMAIN",
        "Only include activity in which this member made the request, owns the data, or received a copy.",
    ),
]
DataClassOption = Annotated[
    RepeatedValues,
    option(
        "CLASS", "Only include activity that read or wrote an asset or column with this class.", "--class"
    ),
]


@command(
    app,
    "audit",
    "comity audit --class personal --since 2026-11-01 --until 2026-11-30 --out november",
    "comity audit --template gdpr-30 --since 2026-01-01 --out article-30",
    "comity audit --after november --out december",
    statuses=(
        "Exit status: 0 if the report was written, 1 if it was written but some records are missing or have"
        " been modified, or 2 if an option is invalid."
    ),
)
def audit(
    at: CommonOptions,
    out: Annotated[Path, option("DIR", "New directory to write the report to.", "--out")],
    since: SinceOption = "",
    until: UntilOption = "",
    data_class: DataClassOption = None,
    asset: Annotated[
        RepeatedValues,
        option("PATTERN", "Only include activity that wrote, read, or copied matching assets."),
    ] = None,
    purpose: Annotated[RepeatedValues, option("NAME", "Only include requests made for this purpose.")] = None,
    person: PersonOption = None,
    agent: Annotated[
        RepeatedValues, option("NAME", "Only include requests made by this agent, such as agent/a1.")
    ] = None,
    partner: PartnerOption = None,
    outcome: Annotated[
        RepeatedValues,
        option(
            "OUTCOME", "Only include this outcome, such as restrict, refuse, approved, declined, or copied."
        ),
    ] = None,
    template: TemplateOption = None,
    after: AfterOption = None,
    names: NamesOption = False,
    no_bundles: Annotated[
        bool, flag("--no-bundles", "Omit the lineage bundles (proofs), which contain people's names.")
    ] = False,
) -> None:
    """Generate a signed report from the audit log.

    The report includes only activity that matches all of the filter options you pass. If you repeat an
    option, such as --asset, activity that matches any of its values is included.

    The command reads records directly from the node's database. If the node is running, it first asks its
    witnesses to cosign its log, and fetches the other members' votes.
    """
    from comity.node.audit import report_context
    from comity.node.audit.continuity import earlier_report
    from comity.node.audit.row_filter import ReportQuery
    from comity.protocol.serialization.toml_values import date_of

    hand, names = at.hand(), names or bool(person)
    member, domains, now = hand.config().member, hand.domains(), report_context.begun_at()
    with earlier_report(after, hand.coalition_id(), member) as earlier:
        if earlier is not None and not since:
            # Records of its last second may have come after that report.
            since = date_of(min(earlier.audit.question.before, earlier.audit.made))
        begin, end = period_of(since, until, now)
        question = ReportQuery(
            since=begin,
            before=end,
            classes=tuple(data_class or ()),
            assets=tuple(
                whole_pattern(name, member=member, domains=domains, of_everybody=True) for name in asset or ()
            ),
            purposes=tuple(purpose or ()),
            people=tuple(person or ()),
            agents=tuple(agent or ()),
            partners=tuple(partner or ()),
            outcomes=tuple(outcome or ()),
            template=" and ".join(template or ()),
            names=names,
        )
        _require_known_template_and_outcomes(question)
        writer, verdict = _report(at, out, question, earlier, with_bundles=not no_bundles)
    _say_written(out, writer, verdict, as_json=at.as_json)
    if verdict.coverage.missing_count:
        raise typer.Exit(NEGATIVE)


def _report(
    at: CommonOptions, out: Path, question: ReportQuery, earlier: EarlierReport | None, *, with_bundles: bool
) -> tuple[ReportWriter, LogVerdict]:
    from comity.node.audit.log_writing import LogWriter
    from comity.node.audit.report_context import cosigned_until, sources
    from comity.node.audit.row_writing import ReportWriter
    from comity.node.audit.signed_folder import new_folder
    from comity.node.audit.statement import FORM, ReportStatement
    from comity.node.audit.store_gaps import StoreCoverage

    hand = at.hand()
    with work("requesting witness signatures", as_json=at.as_json):
        asked = cosigned_until(hand, question.before)
    with sources(hand, names=question.names) as source:
        with new_folder(out) as folder, work("reading records", as_json=at.as_json) as shown:
            report = ReportStatement(
                v=FORM, claim="audit", **source.heading(), question=question, coverage=StoreCoverage()
            )
            log = LogWriter(source, report, earlier, shown.told)
            source.cover(report.coverage, question.since, question.before, log.pruned, shown.told)
            log.write(folder, asked, with_headers=with_bundles)
            writer = ReportWriter(folder, report, source.store, source.past, source.bundler)
            writer.write(log.scan.matters(), shown.told, with_bundles=with_bundles)
            verdict = writer.conclude(shown.told)
            source.sign(folder, report)
        warn(_unknown_names(question, source.past, source.store), strict=False)
    return writer, verdict


def _say_written(out: Path, writer: ReportWriter, verdict: LogVerdict, *, as_json: bool) -> None:
    from comity.node.audit.headline import headline_of
    from comity.node.audit.statement import PAGE

    report, unproved = writer.audit, writer.tally.unproved
    headline = headline_of(report, verdict, unproved)

    def say(console: Console) -> None:
        say_verdict(console, report, verdict, headline)
        console.print(
            f"Wrote {out}: {rows_in_words(report.totals)}.", f"To read the report, open {out / PAGE}."
        )
        say_coverage(console, report, verdict)
        if unproved:
            console.print(
                f"No bundle is available as proof for {counted(unproved, 'row')}. See"
                " docs/reference/report.md for possible reasons."
            )
        if not report.question.names and any(name.startswith("bundles/") for name in report.files):
            console.print(
                "The HTML page and tables do not identify anyone, but the bundles contain people's names"
                " and the reasons they entered."
            )
        console.print(
            "Anyone can verify the report without a node. To confirm who issued it, an auditor should add"
            " --fingerprint with the fingerprint that `comity coalition show` prints:",
            f"  comity verify {word(out)}",
        )

    value = {"folder": str(out), "rows": sum(report.totals.values()), "rows_unproved": unproved}
    findings = {**coverage_value(verdict.coverage), **verdict.value(), "headline": headline.value()}
    show({**value, "totals": report.totals, **findings}, as_json, say)


def _require_known_template_and_outcomes(question: ReportQuery) -> None:
    from comity.node.audit.rows import OUTCOMES
    from comity.node.audit.templates import templates

    if question.template and question.template not in templates():
        raise ConfigError(
            f"Invalid --template {question.template!r:.80}. Specify exactly one of: {', '.join(templates())}."
        )
    if unknown_outcomes := set(question.outcomes) - OUTCOMES.keys():
        raise ConfigError(
            f"Invalid --outcome {min(unknown_outcomes)!r:.80}. Valid values are: {', '.join(OUTCOMES)}."
        )


def _unknown_names(question: ReportQuery, past: GovernanceHistory, store: HistoryReader) -> list[str]:
    """Warnings about conditions that name nothing known. A mistyped one would give an empty report."""
    from comity.node.audit.row_filter import is_named

    policies = [record.body for (kind, _), record in past.governing.items() if kind == "policy"]
    rules = [rule for policy in policies for rule in policy.assets]
    classes = {
        *(rule.data_class for rule in rules),
        *(c.column_class for rule in rules for c in rule.classed()),
    }
    holders = {row.body.subject.removeprefix("spiffe://") for row in store.governance("credential")}
    assets = set(store.newest_versions())
    unmatched = [name for name in question.assets if not any(pattern_matches(name, a) for a in assets)]
    members = {member.id for epoch in past.epochs.values() for member in epoch.members}
    known = (
        ("--person", [name for name in question.people if not is_named((name,), holders)], holders),
        ("--agent", [name for name in question.agents if not is_named((name,), holders)], holders),
        ("--asset", unmatched, assets),
        ("--class", question.classes, {*classes, *(name.partition("/")[0] for name in classes)}),
        ("--purpose", question.purposes, {term.name for policy in policies for term in policy.purposes}),
        ("--partner", question.partners, members),
    )
    return [
        f"{name} {text} does not match anything known to this node. Closest matches:"
        f" {', '.join(difflib.get_close_matches(text, names, 5, 0)) or 'none'}."
        for name, texts, names in known
        for text in texts
        if text not in names
    ]
