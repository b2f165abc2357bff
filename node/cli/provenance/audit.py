"""The `comity audit` command, which generates a signed report for an auditor.

This module validates the filters and warns about unknown names. The `node/audit` package writes the report.
"""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.provenance.report_output import (
    convert_coverage_to_dict,
    format_row_totals,
    print_coverage,
    print_status_totals,
    print_verdict,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.options import CommonOptions, declare_flag, declare_option
from comity.node.cli.terminal.output import Console, print_output, print_warnings
from comity.node.cli.terminal.progress import show_progress
from comity.node.cli.terminal.time_options import SinceOption, UntilOption, parse_period
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.audit.continuity import EarlierReport
    from comity.node.audit.log_verdict import LogVerdict
    from comity.node.audit.past_governance import GovernanceHistory
    from comity.node.audit.row_filter import ReportQuery
    from comity.node.audit.row_writing import ReportWriter
    from comity.node.cli.provenance.other_reports import OtherReport
    from comity.node.store.history import HistoryReader

app = create_command_group()
NamesOption = Annotated[
    bool,
    declare_flag("--names", "Include people's names. By default, each person is identified by a number."),
]
AfterOption = Annotated[
    Path | None,
    declare_option(
        "REPORT",
        "Write a shorter follow-up to this earlier report, which the auditor already has. Unless you pass"
        " --since, the new report starts where the earlier one ended.",
    ),
]
RepeatedValues = list[str] | None

PersonOption = Annotated[
    RepeatedValues,
    declare_option(
        "NAME",
        "Only include activity in which this person requested, delegated, approved, declined, reviewed,"
        " or viewed something.",
    ),
]
TemplateOption = Annotated[
    RepeatedValues,
    declare_option(
        "NAME",
        "Add a section that maps one regulation's requirements to the relevant records, such as gdpr-30"
        " or hipaa.",
    ),
]
PartnerOption = Annotated[
    RepeatedValues,
    declare_option(
        "DOMAIN",
        "Only include activity in which this member made the request, owns the data, or received a copy.",
    ),
]
DataClassOption = Annotated[
    RepeatedValues,
    declare_option(
        "CLASS", "Only include activity that read or wrote an asset or column with this class.", "--class"
    ),
]
OutcomeOption = Annotated[
    RepeatedValues,
    declare_option(
        "OUTCOME", "Only include this outcome, such as restrict, refuse, approved, declined, or copied."
    ),
]


@register_command(
    app,
    "audit",
    "comity audit --class personal --since 2026-11-01 --until 2026-11-30 --out november",
    "comity audit --template gdpr-30 --since 2026-01-01 --out article-30",
    "comity audit --after november --out december",
    statuses=(
        "Exit status: 0 if the report was written, 1 if it was written but some records are missing or have"
        " been modified, or 2 if an option is invalid."
    ),
    has_details=True,
)
def audit(
    at: CommonOptions,
    out: Annotated[Path, declare_option("DIR", "New directory to write the report to.", "--out")],
    since: SinceOption = "",
    until: UntilOption = "",
    data_class: DataClassOption = None,
    asset: Annotated[
        RepeatedValues,
        declare_option("PATTERN", "Only include activity that wrote, read, or copied matching assets."),
    ] = None,
    purpose: Annotated[
        RepeatedValues, declare_option("NAME", "Only include requests made for this purpose.")
    ] = None,
    person: PersonOption = None,
    agent: Annotated[
        RepeatedValues, declare_option("NAME", "Only include requests made by this agent, such as agent/a1.")
    ] = None,
    partner: PartnerOption = None,
    outcome: OutcomeOption = None,
    template: TemplateOption = None,
    after: AfterOption = None,
    names: NamesOption = False,
    no_bundles: Annotated[
        bool, declare_flag("--no-bundles", "Omit the lineage bundles (proofs), which contain people's names.")
    ] = False,
) -> None:
    """Generate a signed report from the audit log.

    The report includes only activity that matches all of the filter options you pass. If you repeat an
    option, such as --asset, activity that matches any of its values is included.

    The command reads records directly from the node's database. If the node is running, it first asks its
    witnesses to cosign its log, and fetches the other members' votes.
    """
    from comity.node.audit import report_context
    from comity.node.audit.continuity import open_earlier_report
    from comity.node.audit.row_filter import ReportQuery
    from comity.node.cli.provenance.other_reports import find_other_reports, list_report_options

    signing = at.load_signing_context()
    names = names or bool(person)
    member = signing.read_config().member
    domains = signing.read_member_domains()
    now = report_context.get_report_start_time()
    with open_earlier_report(after, signing.read_coalition_id(), member) as previous_report:
        begin, end = parse_period(since or _get_default_since(previous_report), until, now)
        filters = ReportQuery(
            since=begin,
            before=end,
            classes=tuple(data_class or ()),
            assets=tuple(
                qualify_asset_pattern(name, member=member, domains=domains, of_everybody=True)
                for name in asset or ()
            ),
            purposes=tuple(purpose or ()),
            people=tuple(person or ()),
            agents=tuple(agent or ()),
            partners=tuple(partner or ()),
            outcomes=tuple(outcome or ()),
            template=" and ".join(template or ()),
            names=names,
        )
        _require_known_template_and_outcomes(filters)
        writer, verdict = _write_report(at, out, filters, previous_report, with_bundles=not no_bundles)
    options = list_report_options(filters, asset or (), at.home, with_bundles=not no_bundles)
    others = find_other_reports(signing, filters, options, out)
    _print_report_summary(out, writer, verdict, others, as_json=at.as_json)
    if verdict.coverage.missing_count:
        raise typer.Exit(NEGATIVE)


def _get_default_since(previous_report: EarlierReport | None) -> str:
    from comity.protocol.serialization.toml_values import format_utc_timestamp

    if previous_report is None:
        return ""
    # Overlap by one second, because records from the earlier report's last second may have arrived after it was
    # written.
    return format_utc_timestamp(min(previous_report.audit.question.before, previous_report.audit.made))


def _write_report(
    at: CommonOptions,
    out: Path,
    filters: ReportQuery,
    previous_report: EarlierReport | None,
    *,
    with_bundles: bool,
) -> tuple[ReportWriter, LogVerdict]:
    from comity.node.audit.log_writing import LogWriter
    from comity.node.audit.report_context import open_report_context, wait_for_cosignatures
    from comity.node.audit.row_writing import ReportWriter
    from comity.node.audit.signed_folder import create_output_folder
    from comity.node.audit.statement import CURRENT_FORMAT, ReportStatement
    from comity.node.audit.store_gaps import StoreCoverage

    signing = at.load_signing_context()
    with show_progress("requesting witness signatures", as_json=at.as_json):
        witness_result = wait_for_cosignatures(signing, filters.before)
    with open_report_context(signing, names=filters.names) as source:
        with (
            create_output_folder(out) as folder,
            show_progress("reading records", as_json=at.as_json) as progress,
        ):
            report = ReportStatement(
                v=CURRENT_FORMAT,
                claim="audit",
                **source.build_statement_fields(),
                question=filters,
                coverage=StoreCoverage(),
            )
            log = LogWriter(source, report, previous_report, progress.update)
            source.check_coverage(report.coverage, filters.since, filters.before, log.pruned, progress.update)
            log.write(folder, witness_result, with_headers=with_bundles)
            writer = ReportWriter(folder, report, source.store, source.history, source.bundler)
            writer.write_rows(log.scan.iter_report_candidates(), progress.update, with_bundles=with_bundles)
            verdict = writer.write_html_page(progress.update)
            source.sign_report(folder, report)
        print_warnings(_check_filters_for_unknown_names(filters, source.history, source.store), strict=False)
    return writer, verdict


def _print_report_summary(
    out: Path, writer: ReportWriter, verdict: LogVerdict, others: list[OtherReport], *, as_json: bool
) -> None:
    from comity.node.audit.headline import build_headline
    from comity.node.audit.statement import HTML_FILE
    from comity.node.cli.provenance.other_reports import print_other_reports

    report = writer.audit
    unproved = writer.tally.unproved
    statuses = writer.tally.count_by_status()
    headline = build_headline(report, verdict, unproved)

    def print_result(console: Console) -> None:
        print_verdict(console, report, verdict, headline)
        console.print(f"Wrote {out}: {format_row_totals(report.totals)}.")
        print_status_totals(console, statuses, verdict)
        print_other_reports(console, others)
        console.print(f"To read the report, open {out / HTML_FILE}.")
        print_coverage(console, report, verdict)
        if unproved:
            console.print(
                f"No bundle is available as proof for {format_count(unproved, 'row')}. See"
                " docs/reference/report.md for possible reasons."
            )
        if not report.question.names and any(name.startswith("bundles/") for name in report.files):
            console.print(
                "The HTML page and tables do not identify anyone, but the bundles contain people's names"
                " and the reasons they entered."
            )
        console.print(
            "Anyone can verify the report without a node. Send the fingerprint through a different channel than the"
            " report:",
            f"  comity verify {quote_for_shell(out)} --fingerprint {_read_fingerprint(out)}",
        )

    value = {"folder": str(out), "rows": sum(report.totals.values()), "rows_unproved": unproved}
    findings = {
        **convert_coverage_to_dict(verdict.coverage),
        **verdict.to_json(),
        "headline": headline.to_json(),
        "other_coalitions": others,
    }
    print_output({**value, "totals": report.totals, "statuses": statuses, **findings}, as_json, print_result)


def _read_fingerprint(folder: Path) -> str:
    from comity.attestation.bundles.roots import compute_roots_fingerprint, parse_roots
    from comity.node.audit.signed_folder import ROOTS_FILE

    return compute_roots_fingerprint(parse_roots((folder / ROOTS_FILE).read_bytes(), ROOTS_FILE)).hex()


def _require_known_template_and_outcomes(filters: ReportQuery) -> None:
    from comity.node.audit.rows import OUTCOMES
    from comity.node.audit.templates import load_templates

    if filters.template and filters.template not in load_templates():
        raise ConfigError(
            f"Invalid --template {filters.template!r:.80}. Specify exactly one of: {', '.join(load_templates())}."
        )
    if unknown_outcomes := set(filters.outcomes) - OUTCOMES.keys():
        raise ConfigError(
            f"Invalid --outcome {min(unknown_outcomes)!r:.80}. Valid values are: {', '.join(OUTCOMES)}."
        )


def _check_filters_for_unknown_names(
    filters: ReportQuery, past: GovernanceHistory, store: HistoryReader
) -> list[str]:
    """Return a warning for each filter value that matches nothing known to the node.

    Without the warning, a typo would silently produce an empty report.
    """
    from comity.node.audit.row_filter import matches_any_name

    policies = [record.body for (kind, _), record in past.policy_records.items() if kind == "policy"]
    rules = [rule for policy in policies for rule in policy.assets]
    classes = {
        *(rule.data_class for rule in rules),
        *(c.column_class for rule in rules for c in rule.list_column_classes()),
    }
    holders = {
        row.body.subject.removeprefix("spiffe://") for row in store.list_governance_records("credential")
    }
    assets = set(store.read_latest_versions())
    unmatched = [name for name in filters.assets if not any(matches_pattern(name, a) for a in assets)]
    members = {member.id for epoch in past.epochs.values() for member in epoch.members}
    known = (
        ("--person", [name for name in filters.people if not matches_any_name((name,), holders)], holders),
        ("--agent", [name for name in filters.agents if not matches_any_name((name,), holders)], holders),
        ("--asset", unmatched, assets),
        ("--class", filters.classes, {*classes, *(name.partition("/")[0] for name in classes)}),
        ("--purpose", filters.purposes, {purpose.name for policy in policies for purpose in policy.purposes}),
        ("--partner", filters.partners, members),
    )
    return [
        f"{name} {text} does not match anything known to this node. Closest matches:"
        f" {', '.join(difflib.get_close_matches(text, names, 5, 0)) or 'none'}."
        for name, texts, names in known
        for text in texts
        if text not in names
    ]
