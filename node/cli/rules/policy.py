"""The `comity policy` commands.

This module implements `template`, `lint`, and `test`, and defines the options of `publish` and `review`. It also writes
a draft to a file when `publish` is given policy files as arguments.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.membership.coalition_output import (
    print_coalition_warnings,
    print_draft_changes,
    print_next_steps,
)
from comity.node.cli.rules.audit_mode import print_policy_gaps
from comity.node.cli.rules.policy_outdated_assets import (
    fetch_known_assets,
    find_outdated_assets,
    print_outdated_assets,
)
from comity.node.cli.rules.rule_proposals import (
    DagsterOption,
    print_proposed_rules,
    propose_rules,
    read_project,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.options import (
    ClosedOption,
    CommonOptions,
    DraftTaxonomyOption,
    ForceOption,
    JsonOption,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import Console, print_output, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.client.problems import format_truncated_list
from comity.node.clock import DAY_S
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.attestation.policy.count_lint import RuleObligation
    from comity.attestation.policy.vocabulary import PolicyNames
    from comity.node.client.governance_responses import ClassificationGap
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.coalition.column_typos import KnownColumns
    from comity.node.coalition.governance_files import PolicySource
    from comity.node.coalition.warnings import FileWarning
    from comity.node.signing.context import SigningContext

MembersOption = Annotated[
    list[Path] | None,
    declare_option(
        "FILE",
        "An organization's public identity file (card.toml). Asset patterns that refer to this organization"
        " are then accepted, even if it has not joined the coalition yet. May be repeated.",
        "--card",
    ),
]
_TaxonomyOption = Annotated[
    Path | None,
    declare_option(
        "FILE", "Taxonomy file to check against. Classes that it does not define are reported.", "--taxonomy"
    ),
]
_DbtOption = Annotated[
    Path | None,
    declare_option(
        "PATH",
        "A dbt project to compare with the policy's data classes and columns. Pass its directory or its"
        " manifest.json. The project is assumed to belong to your organization or, if Comity cannot"
        " determine your organization, to the one in the first --card option.",
        "--dbt",
    ),
]
_ProjectOption = Annotated[
    Path | None,
    declare_option(
        "PATH",
        "A Dagster project to compare with the policy. Pass its directory or its definitions file.",
        "--dagster",
    ),
]
_LintFileArgument = Annotated[
    Path, declare_argument("FILE", "A policy file (TOML), or a standalone rules file (.cedar).")
]
_LintStrictOption = Annotated[
    bool, declare_flag("--strict", "Also exit with status 1 if there are warnings.")
]

app = create_command_group("policy", "Create, check, test, and publish policies.")


@register_command(
    app, "template", "comity policy template site/", "comity policy template comity --dagster my_project"
)
def template(
    folder: Annotated[
        Path, declare_argument("DIR", "Directory to write to. Existing files are never overwritten.")
    ],
    dagster: DagsterOption = None,
    scripts: Annotated[
        Path | None,
        declare_option(
            "DIR",
            "A directory of scripts that use `comity.step`. Rules are proposed for their outputs.",
            "--scripts",
        ),
    ] = None,
    closed: ClosedOption = None,
    as_json: JsonOption = False,
) -> None:
    """Generate a starter taxonomy, policy, and rules file, with explanatory comments.

    With --dagster or --scripts, the command proposes rules based on your project, as `comity init` does. If
    DIR already contains a policy, the command instead prints the entries that the policy is missing, such as
    entries for new assets.

    Without --dagster or --scripts, the command writes a generic example policy for a coalition. See
    docs/rules.md for more example rules.
    """
    if scripts is not None and (dagster is not None or not scripts.is_dir()):
        raise ConfigError("--scripts must be an existing directory, and cannot be used with --dagster.")
    if dagster is not None or scripts is not None:
        value = propose_rules(folder, dagster, as_json=as_json, scripts=scripts, closed=closed)
        print_output(
            {"files": value["written"]} | value,
            as_json,
            lambda out: _print_template_result(out, folder, value),
        )
        return
    from comity.node.coalition.policy_templates import (
        CLOSED_POLICY_TEMPLATE,
        POLICY_TEMPLATE,
        RULES_TEMPLATE,
        TAXONOMY_TEMPLATE,
    )
    from comity.node.node_dir.private_files import WORLD_READABLE, translate_os_errors, write_file

    with translate_os_errors(folder, "made"):
        folder.mkdir(parents=True, exist_ok=True)
    texts = {
        "taxonomy.toml": TAXONOMY_TEMPLATE,
        "policy.toml": POLICY_TEMPLATE if closed is False else CLOSED_POLICY_TEMPLATE,
        "policy.cedar": RULES_TEMPLATE,
    }
    for name, text in texts.items():
        write_file(folder / name, text.encode(), mode=WORLD_READABLE, replace=False)
    files = [str(folder / name) for name in texts]

    show_lines(
        {"files": files},
        as_json,
        "Wrote " + ", ".join(files),
        "Next, edit these files to describe what you share and for what purpose. Then check them:",
        f"  comity policy lint {files[1]} --taxonomy {files[0]}",
        "To draft a coalition that uses them, run `comity coalition new` with each member's card.",
    )


def _print_template_result(out: Console, folder: Path, value: dict[str, Any]) -> None:
    listed = ", ".join(value["written"])
    out.print(
        f"Wrote {listed}" if listed else f"No files were written, because {folder} already contains a policy."
    )
    if value["ruled"] and value["assets"] and not value["additions"]:
        out.print(f"The policy covers the project's {format_count(value['assets'], 'asset')}.")
    print_proposed_rules(out, value)


@register_command(
    app,
    "lint",
    "comity policy lint site/policy.toml --taxonomy site/taxonomy.toml",
    "comity policy lint site/policy.toml --card north/card.toml --card south/card.toml",
    "comity policy lint site/policy.toml --dbt shop",
    "comity policy lint comity/policy.toml --dagster . --strict",
    "comity policy lint policy.cedar",
)
def lint_policy(
    at: CommonOptions,
    file: _LintFileArgument,
    taxonomy_file: _TaxonomyOption = None,
    card: MembersOption = None,
    dbt: _DbtOption = None,
    dagster: _ProjectOption = None,
    strict: _LintStrictOption = False,
) -> None:
    """Check a policy for errors and likely mistakes, and suggest fixes.

    Errors prevent the policy from being accepted (exit status 1). Warnings flag rules that probably don't do
    what the author intended, and entries that never apply (exit status 1 only with --strict).

    The command checks that asset patterns refer to members of your coalition, or to organizations that you
    add with --card. If the node is running, it also checks the patterns against the node's known assets.

    The command also reports misspelled classes and columns. To learn an asset's columns, it uses the node's
    records if the node is running, and the projects that you pass with --dagster or --dbt.

    With --dagster, the command loads every code location and compares its assets with the policy. It reports
    policy entries that match no asset, assets that seem to have been renamed, assets that still need to be
    classified, and export columns that the policy neither allows nor withholds. No node is needed, so you can
    run this in CI with --strict.
    """
    from comity.attestation.policy.lint import PolicyNames, lint_rules
    from comity.node.cli.rules.policy_known_columns import find_column_typos
    from comity.node.coalition.column_typos import omit_reported_typos
    from comity.node.coalition.governance_files import read_policy, read_rules, read_taxonomy
    from comity.node.coalition.name_warnings import check_policy_names
    from comity.node.coalition.unclassified_columns import find_policy_classification_gaps
    from comity.node.signing.known_names import load_known_members

    members = load_known_members(at.home, card or (), at.coalition) if file.suffix != ".cedar" else None
    taxonomy = read_taxonomy(taxonomy_file) if taxonomy_file is not None else None
    dbt_summary = None
    project = None
    policy_gaps = list["ClassificationGap"]()
    patterns_by_rule = dict[str, str]()
    if file.suffix == ".cedar":
        _reject_project_options(file, dbt, dagster)
        rules_path = file
        rules = read_rules(file)
        policy_names = PolicyNames()
        file_warnings = list["FileWarning"]()
        problems = lint_rules(rules, policy_names)
    else:
        source = read_policy(file)
        rules_path = source.rules_path
        rules = source.policy.rules
        patterns_by_rule = source.lines.patterns
        policy_names = PolicyNames.from_policy(source.policy, taxonomy)
        file_warnings = check_policy_names([file], taxonomy_file, members)
        assets = fetch_known_assets(at)
        columns = list["KnownColumns"]()
        if dagster is not None:
            owner = _find_project_owner(at, card or ())
            differences, project, columns = _compare_with_dagster(source, dagster, owner)
            file_warnings += differences
        else:
            file_warnings += _compare_with_known_assets(file, source, assets)
        policy_gaps += find_policy_classification_gaps(source.policy)
        if dbt is not None:
            file_warnings, dbt_summary, dbt_gaps, dbt_columns = _compare_with_dbt(
                _find_project_owner(at, card or ()), source, dbt, file_warnings, assets, columns
            )
            policy_gaps += dbt_gaps
            columns += dbt_columns
        file_warnings += omit_reported_typos(find_column_typos(at, [source], assets, columns), file_warnings)
        problems = source.lint_rules(taxonomy)
    obligations = _describe_rule_obligations(rules, policy_names, patterns_by_rule)
    errors = [problem for problem in problems if problem.severity == "error"]
    value: dict[str, Any] = {
        "file": str(rules_path),
        "errors": len(errors),
        "warnings": len(problems) - len(errors) + len(file_warnings),
        "names": file_warnings,
        "members": None if members is None else [member.id for member in members],
        "dbt": dbt_summary,
        "dagster": project,
        "left_open": policy_gaps,
        "obligations": obligations,
        "problems": [asdict(problem) for problem in problems],
    }

    print_output(
        value, at.as_json, lambda out: _print_lint_result(out, value, has_entries=file.suffix != ".cedar")
    )
    if errors or (strict and (problems or file_warnings)):
        raise typer.Exit(NEGATIVE)


def _reject_project_options(file: Path, dbt: Path | None, dagster: Path | None) -> None:
    """Raise `ConfigError` if a standalone rules file is combined with `--dbt` or `--dagster`."""
    if dbt or dagster:
        tool = "dbt" if dbt else "Dagster"
        raise ConfigError(
            f"{file} contains only rules. To compare with {tool}, specify the policy file (TOML) instead."
        )


def _print_lint_result(out: Console, value: dict[str, Any], *, has_entries: bool) -> None:
    print_coalition_warnings(out, value["names"])
    for problem in value["problems"]:
        hint = f" ({problem['hint']})" if problem["hint"] else ""
        location = f"{value['file']}:{problem['line']}:{problem['column']}"
        out.print(f"{location}: {problem['severity']}: {problem['message']} [{problem['code']}]{hint}")
    printed: set[tuple[str, str]] = set()
    for row in value["obligations"]:
        # One setting of a policy entry can compile to several rules with the same obligation.
        key = (row["pattern"] or row["rule"], row["message"])
        if key in printed:
            continue
        printed.add(key)
        assets = f"matching assets in {row['pattern']}" if row["pattern"] else "the assets it matches"
        out.print(f"{row['rule']}, for {assets}: {row['message']}")
    print_policy_gaps(out, value["left_open"])
    out.print(f"{format_count(value['errors'], 'error')}, {format_count(value['warnings'], 'warning')}.")
    if project := value["dagster"]:
        locations = format_count(len(project["locations"]), "code location")
        out.print(f"Compared the policy with {format_count(project['assets'], 'asset')} in {locations}.")
        if unused := project["unused_patterns"]:
            out.print(
                f"These `internal` entries are stale, because they match no asset: {format_truncated_list(unused)}"
            )
    if has_entries and (not project or value["dbt"]):
        _print_comparison_summary(out, value["members"], value["dbt"])


def _describe_rule_obligations(
    rules: str, names: PolicyNames, patterns_by_rule: dict[str, str]
) -> list[dict[str, Any]]:
    """List the obligations that a policy's rules require, with a description of each.

    A rule can require several obligations, and can apply to several policy entries. The result has one item for each
    `(rule, obligation, entry)` combination. If an obligation counts rows, as a minimum group size does, its description
    says what is counted.
    """
    from comity.attestation.policy.count_lint import list_rule_obligations

    rows: list[dict[str, Any]] = [
        {
            "rule": rule_obligation.parsed_rule.rule.id,
            "pattern": rule_obligation.entry[1].pattern if rule_obligation.entry is not None else "",
            "code": rule_obligation.obligation.code,
            "parameters": rule_obligation.obligation.parameters,
            "message": _describe_obligation(rule_obligation),
        }
        for rule_obligation in list_rule_obligations(rules, names)
    ]
    # The linter can't tell that a rule generated from an entry's setting applies only to that entry.
    return [row for row in rows if patterns_by_rule.get(row["rule"]) in (None, row["pattern"])]


def _describe_obligation(rule_obligation: RuleObligation) -> str:
    """Describe an obligation that a policy rule requires.

    If the obligation counts rows in groups, the description includes the grouping column. That column comes from the
    policy entry's `rows_by` setting, not from the rule itself.
    """
    from comity.node.messages.coded_reasons import ROWS_BY_MISSING, convert_obligation_to_reason
    from comity.node.messages.reason_text import describe_obligation, format_cause

    obligation = rule_obligation.obligation
    if obligation.parameters.keys() - {"distinct"} == {"rows"}:
        if rule_obligation.entry is not None:
            return f"refuses every write, because {format_cause(ROWS_BY_MISSING, {})}"
        obligation = Obligation(obligation.code, {**obligation.parameters, "column": "`rows_by`"})
    return describe_obligation(convert_obligation_to_reason(obligation))


def _find_project_owner(at: CommonOptions, cards: Sequence[Path]) -> str | None:
    """Return the organization that owns the current project.

    This is the organization of the node directory. Without a node directory, it is taken from the first `--card` file.
    """
    from comity.node.coalition.cards import read_card

    signing = at.load_signing_context()
    if signing.home.config.exists():
        return signing.read_config().member
    return read_card(cards[0]).member if cards else None


def _compare_with_known_assets(file: Path, source: PolicySource, assets: set[str]) -> list[FileWarning]:
    from comity.node.coalition.name_warnings import find_misspelled_patterns
    from comity.node.coalition.shadowed_exports import find_shadowed_exports

    return [*find_misspelled_patterns([file], assets), *find_shadowed_exports(source, assets)]


def _compare_with_dagster(
    source: PolicySource, project: Path, member: str | None
) -> tuple[list[FileWarning], dict[str, Any], list[KnownColumns]]:
    """Return the differences between a policy and a Dagster project, a summary, and the assets' known columns."""
    from comity.node.coalition.column_typos import list_project_columns
    from comity.node.coalition.policy_project_comparison import ProjectComparison
    from comity.node.coalition.scripted_tables import find_script_outputs
    from comity.node.coalition.shadowed_exports import find_shadowed_exports
    from comity.node.dev.dagster_processes import ProjectFailedError
    from comity.protocol.serialization.name_escaping import AssetName

    domains = sorted({AssetName.from_id(entry.pattern).member for entry in source.policy.assets} - {"*"})
    if member is None and len(domains) > 1:
        raise ConfigError(
            f"The policy has entries for {format_truncated_list(domains)}. Specify your organization with --card FILE."
        )
    locations = read_project(project, traces=True)
    for name, location in locations.items():
        if location.problem:
            # Without this code location, the policy entries for its assets would appear to be stale.
            raise ProjectFailedError(
                f"Cannot check the policy, because {name} did not load: {location.problem}"
            )
    tables = find_script_outputs(project if project.is_dir() else project.parent)
    tables += (table for location in locations.values() for table in location.tables)
    external = {name for location in locations.values() for name in location.read}
    member = member or next(iter(domains), "member.invalid")
    comparison = ProjectComparison(source, tables, external, member)
    warnings = [*find_shadowed_exports(source, comparison.ids.values()), *comparison.find_problems()]
    unused = comparison.list_unused_patterns()
    summary = {"locations": list(locations), "assets": len(tables), "unused_patterns": unused}
    return warnings, summary, list_project_columns(tables, member)


def _compare_with_dbt(
    member: str | None,
    source: PolicySource,
    path: Path,
    warnings: Sequence[FileWarning],
    recorded: set[str],
    defined: Sequence[KnownColumns],
) -> tuple[list[FileWarning], dict[str, Any], list[ClassificationGap], list[KnownColumns]]:
    """Compare a policy with a dbt project.

    Args:
        recorded: the assets that the node has seen, which may include former keys of dbt models.
        defined: the assets of the Dagster project, if it was loaded.

    Returns:
        The earlier `warnings` (with advice that fits the project) followed by the differences, a summary of what was
        compared, the gaps in the policy's classification, and the tables' known columns.
    """
    from comity.node.coalition.column_typos import list_dbt_columns
    from comity.node.coalition.exposed_models import find_exposed_models
    from comity.node.coalition.policy_dbt_comparison import (
        compare_with_dbt,
        read_dbt_project,
        revise_distinct_advice,
    )
    from comity.node.coalition.unclassified_columns import find_dbt_classification_gaps

    project = read_dbt_project(path)
    policy = source.policy
    tables = project.tables
    others = recorded.intersection(
        f"{member}/{table.asset}" for table in project.declarations if table.is_source
    )
    others.update(known.asset.partition("/")[2] for known in defined)
    differences, unmatched_patterns = compare_with_dbt(source, project, member, others)
    reported = {
        (warning["code"], warning["line"]) for warning in warnings if warning["code"] == "pattern_behind"
    }
    differences = [warning for warning in differences if (warning["code"], warning["line"]) not in reported]
    # The comparison with Dagster has already covered the exposures, under the models' actual asset keys.
    if not defined:
        differences += find_exposed_models(source, tables, project.exposures, member)
    dbt_summary = {"tables": len(tables), "member": member or "", "other_patterns": unmatched_patterns}
    revised = revise_distinct_advice(warnings, policy, tables, member)
    gaps = list(find_dbt_classification_gaps(policy, tables, member))
    return revised + differences, dbt_summary, gaps, list_dbt_columns(source, tables, member)


@register_command(
    app,
    "test",
    "comity policy test site/policy.toml",
    "comity policy test site/policy.toml --taxonomy site/taxonomy.toml --days 30 --json",
)
def try_policy(
    at: CommonOptions,
    files: Annotated[list[Path], declare_argument("POLICY...", "All of the draft's policy files (TOML).")],
    taxonomy_file: DraftTaxonomyOption = None,
    days: Annotated[
        int | None,
        declare_number_option(
            1, 36_500, "Only test decisions from this many past days. Defaults to all decisions."
        ),
    ] = None,
) -> None:
    """Show which past decisions a draft policy would change, and why.

    The local node re-evaluates its stored decisions under the draft, the same way it evaluates a step when it
    votes. Each decision is re-evaluated using the records that its original votes relied on. Nothing is
    stored or sent, and the draft does not need to be signed.

    The command exits with status 1 if any decision would change, or if none of the decisions could be
    re-evaluated.
    """
    from comity.node.cli.rules.policy_test_output import group_test_results, print_test_results
    from comity.node.client.governance_schemas import (
        ChangedDecision,
        DecisionTrialRequest,
        UnevaluatedDecision,
    )
    from comity.node.coalition.governance_files import read_draft_policies
    from comity.node.signing.context import now

    signing = at.load_signing_context()
    client = signing.create_reader_client()
    draft = read_draft_policies(files, taxonomy_file)
    since = 0 if days is None else now() - days * DAY_S
    evaluated_count = 0
    cursor = ""
    changed_decisions: list[ChangedDecision] = []
    not_evaluated: list[UnevaluatedDecision] = []
    with show_progress("re-evaluating past decisions", as_json=at.as_json) as progress:
        while True:
            page = client.reevaluate_decisions(DecisionTrialRequest(draft, since, cursor))
            evaluated_count, cursor = evaluated_count + page.judged, page.next
            changed_decisions += page.others
            not_evaluated += page.unjudged
            progress.update(f"re-evaluating past decisions: {evaluated_count + len(not_evaluated)}")
            if not cursor:
                break
    value = group_test_results(evaluated_count, changed_decisions, not_evaluated)
    print_output(value, at.as_json, lambda out: print_test_results(out, value, signing.read_config().member))
    if changed_decisions or (not_evaluated and not evaluated_count):
        raise typer.Exit(NEGATIVE)


def _print_comparison_summary(
    out: Console, members: Sequence[str] | None, dbt_summary: dict[str, Any] | None
) -> None:
    if members is not None:
        out.print(f"Checked the policy's patterns against the assets of these members: {', '.join(members)}.")
    else:
        out.print(
            "The policy's patterns were not checked against members' assets, because no members are known."
        )
        out.print(
            "To check them, pass the members' cards (--card FILE) or a member's node directory (--home DIR)."
        )
    if dbt_summary is None:
        return
    ownership = (
        f"assets that belong to {dbt_summary['member']}"
        if dbt_summary["member"]
        else "assets that could belong to any member"
    )
    out.print(
        f"Compared {format_count(dbt_summary['tables'], 'table')} from the dbt project, treated as {ownership}."
    )
    if unmatched_patterns := dbt_summary["other_patterns"]:
        listed = format_truncated_list(unmatched_patterns)
        out.print(
            f"These patterns match nothing in the dbt project: {listed}. They either refer to other assets"
            " or are stale."
        )


@register_command(
    app,
    "publish",
    "comity policy publish",
    "comity policy publish --coalition study --policy study.toml",
    "comity policy publish site/policy.toml --home NODE_DIR --out next.toml",
    has_details=True,
)
def publish(
    at: SigningOptions,
    files: Annotated[
        list[Path] | None,
        declare_argument(
            "POLICY...",
            "Instead of publishing, write a draft coalition configuration that contains these policy files."
            " The draft replaces all existing policies, so list every policy that you want to keep.",
        ),
    ] = None,
    policy: Annotated[
        list[Path] | None,
        declare_option("FILE", "A policy file to publish instead of the project's policy. May be repeated."),
    ] = None,
    yes: Annotated[
        bool,
        declare_flag("--yes", "Skip the confirmation prompt, but fail if an asset would lose a protection."),
    ] = False,
    accept_loss: Annotated[
        bool,
        declare_flag(
            "--accept-loss", "Skip the confirmation prompt, even if an asset would lose a protection."
        ),
    ] = False,
    taxonomy_file: Annotated[
        Path | None, declare_option("FILE", "A new taxonomy file.", "--taxonomy")
    ] = None,
    card: MembersOption = None,
    out: Annotated[
        Path | None, declare_option("FILE", "File to write the draft to. Defaults to next.toml.", "--out")
    ] = None,
    force: ForceOption = False,
) -> None:
    """Validate the project's policy, show what will change, and activate it.

    The command publishes comity/policy.toml as your organization's own policy, leaving other
    policies unchanged. To catch typos, it rejects a policy that uses a class that looks misspelled or is not
    referenced anywhere else. If a column looks misspelled, or if the change would remove a protection from an
    asset, the command asks for confirmation. If comity/recipients.toml exists, it is published too.

    To change the policy of a coalition that you share with partners, pass `--coalition NAME`. The command
    then reads comity/NAME/policy.toml if that file exists, and sends the change to your partners as a
    proposal.

    If you pass policy files as arguments, nothing is activated. Instead, the command writes a draft of the
    next configuration version (epoch) to a file. If the coalition has other members, have them sign the
    draft. Then activate it with `comity coalition join`.
    """
    if not files:
        from comity.node.cli.rules.policy_publishing import publish_project_policy

        if card or force or out is not None:
            raise ConfigError(
                "--out, --force, and --card apply only when writing a draft to a file. To write one, pass"
                " all policy files as arguments."
            )
        publish_project_policy(
            at, policy or [], taxonomy_file, yes=yes, accept_loss=accept_loss, with_recipients=True
        )
        return
    if policy:
        raise ConfigError(
            "Pass policy files either with --policy (to publish them) or as arguments (to write a draft),"
            " but not both."
        )
    _write_draft(
        at,
        files,
        taxonomy_file,
        card,
        out or Path("next.toml"),
        force=force,
        yes=yes,
        accept_loss=accept_loss,
    )


@register_command(app, "review", "comity policy review", "comity policy review --check", has_details=True)
def review(
    at: SigningOptions,
    policy: Annotated[
        Path | None, declare_option("FILE", "A policy file to edit instead of the project's policy.")
    ] = None,
    check: Annotated[
        bool,
        declare_flag(
            "--check",
            "Print a report without changing the policy. Exits with status 1 if any column or asset still"
            " needs to be reviewed.",
        ),
    ] = False,
    yes: Annotated[
        bool,
        declare_flag(
            "--yes",
            "Accept the suggestions, make the policy closed (deny by default), and publish without"
            " prompting. This never extends an existing allowlist or recreates a removed one.",
        ),
    ] = False,
) -> None:
    """Choose which columns each export may contain, then update and publish the policy.

    A column is undecided if its export's policy entry neither allows nor withholds it. The command shows each
    undecided column with its upstream columns, a summary of its values, and a suggested action. It prompts
    once per export, and also asks about assets that look like exports but have no policy entry.

    Run each export once before you review it, so that Comity can detect its columns. It is enough to run it
    in audit mode, or to start a run that Comity stops. If the coalition includes partners, the updated policy
    is sent to them as a proposal.

    The command also lists exports whose policy entry never applies because an earlier entry matches first.

    In addition, the command lists unclassified assets, which might be exports that you have overlooked. An
    asset is unclassified if it contains PII columns, no other asset reads it, and it matches only wildcard
    entries with the data class `internal`. You must classify these assets yourself, even if you pass --yes.

    With a read-only token from `comity worker issue --read`, the command updates the policy file but does not
    publish it.
    """
    from comity.node.cli.rules.policy_review import review_project_policy

    if check and yes:
        raise ConfigError("--check makes no changes, so it cannot be used with --yes.")
    review_project_policy(at, policy, check=check, yes=yes)


def _write_draft(
    at: SigningOptions,
    files: list[Path],
    taxonomy_file: Path | None,
    card: list[Path] | None,
    out: Path,
    *,
    force: bool,
    yes: bool,
    accept_loss: bool,
) -> None:
    from comity.node.cli.membership.draft_consequences import describe_newly_shared_assets
    from comity.node.cli.membership.protection_losses import require_accepted_losses
    from comity.node.cli.rules.policy_known_columns import find_column_typos
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.coalition_file import write_coalition_file
    from comity.node.coalition.epoch_signing import sign_draft
    from comity.node.coalition.epoch_view import (
        get_epoch_taxonomy,
        list_draft_changes,
        summarize_coalition_status,
    )
    from comity.node.coalition.governance_files import (
        lint_policies,
        read_draft_policies,
        read_policies,
        read_taxonomy,
    )
    from comity.node.coalition.name_warnings import check_policy_names, find_misspelled_patterns
    from comity.node.coalition.next_epoch_drafts import draft_next_epoch
    from comity.node.coalition.shadowed_exports import find_shadowed_exports
    from comity.node.coalition.signed_successors import record_new_draft
    from comity.node.coalition.warnings import build_file_warning
    from comity.node.signing.context import now
    from comity.node.signing.known_names import load_known_members

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    sources = read_policies(files)
    current = signing.read_coalition_file()
    classes = read_taxonomy(taxonomy_file) if taxonomy_file is not None else None
    identity = signing.load_organization_identity(at.organization_key, current.coalition)
    file = draft_next_epoch(current, identity, now(), taxonomy=classes, policies=sources)
    changes = list_draft_changes(file)
    previous_epoch = current.epochs[-1]
    number = len(current.epochs)
    if not changes:
        reason = f"these policies are already active in epoch {number - 1}"
        raise ConfigError(f"No draft was written, because {reason}.")
    losses = require_accepted_losses(at, signing, file, yes=yes, accept_loss=accept_loss)
    if losses and not accept_loss:
        Console().print(*losses)
        require_confirmation("Sign the draft anyway?")
    assets = fetch_known_assets(at)
    warnings = [
        *check_policy_names(
            files, taxonomy_file, load_known_members(signing.home.path, card or (), at.coalition)
        ),
        *find_misspelled_patterns(files, assets),
        *find_column_typos(at, sources, assets),
        *(shadowed for source in sources for shadowed in find_shadowed_exports(source, assets)),
        *(
            build_file_warning(str(out), "assets_shared", text, "")
            for text in describe_newly_shared_assets(signing, file)
        ),
        *(build_file_warning(str(out), "protection_lost", text, "") for text in losses),
        *lint_policies(sources, classes or get_epoch_taxonomy(current, previous_epoch), file.draft),
    ]
    drafted = file
    file = sign_draft(file, identity, read_card(signing.home.card), now())
    warnings += record_new_draft(signing.home, identity.member, drafted, out)
    status = summarize_coalition_status(file)
    value: dict[str, Any] = {
        "file": str(out),
        "epoch": number,
        "policies": [source.name for source in sources],
        "complete": status["complete"],
        "changes": changes,
        "warnings": warnings,
        "outdated": find_outdated_assets(signing, read_draft_policies(files, taxonomy_file)),
    }
    write_coalition_file(out, file, replace=force)
    print_output(
        value, at.as_json, lambda console: _print_draft_result(console, signing, current, value, status)
    )


def _print_draft_result(
    console: Console,
    signing: SigningContext,
    current: CoalitionFile,
    value: dict[str, Any],
    status: dict[str, Any],
) -> None:
    file = value["file"]
    number = value["epoch"]
    print_coalition_warnings(console, value["warnings"])
    print_draft_changes(console, value["changes"], number - 1)
    print_outdated_assets(console, value["outdated"], number, has_partners=len(current.current_members) > 1)
    console.print(f"Wrote a draft of epoch {number} to {file}. Policies: {', '.join(value['policies'])}.")
    print_next_steps(console, signing, status | {"file": file})
