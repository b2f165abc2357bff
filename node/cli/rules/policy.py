"""`comity policy template`, `lint` and `test`; the options of `publish` and `review`, and a draft in a file."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.node.cli.membership.coalition_output import say_changes, say_next, say_warnings
from comity.node.cli.rules.audit_mode import say_left_open
from comity.node.cli.rules.policy_outdated_assets import known_assets, outdated_by, say_outdated
from comity.node.cli.rules.rule_proposals import (
    DagsterOption,
    propose_rules,
    read_project,
    say_proposed_rules,
)
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.formatting import counted
from comity.node.cli.terminal.options import (
    ClosedOption,
    CommonOptions,
    DraftTaxonomyOption,
    ForceOption,
    JsonOption,
    SigningOptions,
    argument,
    flag,
    number,
    option,
    require_free,
)
from comity.node.cli.terminal.output import Console, show, show_lines
from comity.node.cli.terminal.progress import work
from comity.node.client.problems import first_of
from comity.node.clock import DAY_S
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.attestation.policy.count_lint import RuleObligation
    from comity.attestation.policy.vocabulary import PolicyNames
    from comity.node.client.governance_responses import ClassificationGap
    from comity.node.coalition.governance_files import PolicySource
    from comity.node.coalition.warnings import FileWarning
    from comity.protocol.bodies.governance import Policy

MembersOption = Annotated[
    list[Path] | None,
    option(
        "FILE",
        "An organization's public identity file (card.toml). Asset patterns that refer to this organization"
        " are then accepted, even if it has not joined the coalition yet. May be repeated.",
        "--card",
    ),
]
_TaxonomyOption = Annotated[
    Path | None,
    option(
        "FILE", "Taxonomy file to check against. Classes that it does not define are reported.", "--taxonomy"
    ),
]
_DbtOption = Annotated[
    Path | None,
    option(
        "PATH",
        "A dbt project to compare with the policy's data classes and columns. Pass its directory or its"
        " manifest.json. The project is assumed to belong to your organization or, if Comity cannot"
        " determine your organization, to the one in the first --card option.",
        "--dbt",
    ),
]
_ProjectOption = Annotated[
    Path | None,
    option(
        "PATH",
        "A Dagster project to compare with the policy. Pass its directory or its definitions file.",
        "--dagster",
    ),
]

app = new_app("policy", "Create, check, test, and publish policies.")


@command(
    app, "template", "comity policy template site/", "comity policy template comity --dagster my_project"
)
def template(
    folder: Annotated[Path, argument("DIR", "Directory to write to. Existing files are never overwritten.")],
    dagster: DagsterOption = None,
    scripts: Annotated[
        Path | None,
        option(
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
        show({"files": value["written"]} | value, as_json, lambda out: _say_proposed(out, folder, value))
        return
    from comity.node.coalition.policy_templates import POLICY_TEMPLATE, RULES_TEMPLATE, TAXONOMY_TEMPLATE
    from comity.node.node_dir.private_files import PUBLIC, translated, write_file

    with translated(folder, "made"):
        folder.mkdir(parents=True, exist_ok=True)
    texts = {
        "taxonomy.toml": TAXONOMY_TEMPLATE,
        "policy.toml": POLICY_TEMPLATE,
        "policy.cedar": RULES_TEMPLATE,
    }
    for name, text in texts.items():
        write_file(folder / name, text.encode(), mode=PUBLIC, replace=False)
    files = [str(folder / name) for name in texts]

    show_lines(
        {"files": files},
        as_json,
        "Wrote " + ", ".join(files),
        "Next, edit these files to describe what you share and for what purpose. Then check them:",
        f"  comity policy lint {files[1]} --taxonomy {files[0]}",
        "To draft a coalition that uses them, run `comity coalition new` with each member's card.",
    )


def _say_proposed(out: Console, folder: Path, value: dict[str, Any]) -> None:
    listed = ", ".join(value["written"])
    out.print(
        f"Wrote {listed}" if listed else f"No files were written, because {folder} already contains a policy."
    )
    if value["ruled"] and value["assets"] and not value["additions"]:
        out.print(f"The policy covers the project's {counted(value['assets'], 'asset')}.")
    say_proposed_rules(out, value)


@command(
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
    file: Annotated[Path, argument("FILE", "A policy file (TOML), or a standalone rules file (.cedar).")],
    taxonomy_file: _TaxonomyOption = None,
    card: MembersOption = None,
    dbt: _DbtOption = None,
    dagster: _ProjectOption = None,
    strict: Annotated[bool, flag("--strict", "Also exit with status 1 if there are warnings.")] = False,
) -> None:
    """Check a policy for errors and likely mistakes, and suggest fixes.

    Errors prevent the policy from being accepted (exit status 1). Warnings flag rules that probably don't do
    what the author intended, and entries that never apply (exit status 1 only with --strict).

    The command checks that asset patterns refer to members of your coalition, or to organizations that you
    add with --card. If the node is running, it also checks the patterns against the node's known assets.

    With --dagster, the command loads every code location and compares its assets with the policy. It reports
    policy entries that match no asset, assets that seem to have been renamed, assets that still need to be
    classified, and export columns that the policy neither allows nor withholds. No node is needed, so you can
    run this in CI with --strict.
    """
    from comity.attestation.policy.lint import PolicyNames, lint
    from comity.node.coalition.governance_files import read_policy, read_rules, read_taxonomy
    from comity.node.coalition.name_warnings import misspelt_assets, name_warnings
    from comity.node.coalition.shadowed_exports import find_shadowed_exports
    from comity.node.coalition.unclassified_columns import in_policy
    from comity.node.signing.known_names import known_members

    members = known_members(at.home, card or (), at.coalition) if file.suffix != ".cedar" else None
    published = read_taxonomy(taxonomy_file) if taxonomy_file is not None else None
    compared, project, left_open, of_lines = None, None, list["ClassificationGap"](), dict[str, str]()
    if file.suffix == ".cedar":
        _reject_project_options(file, dbt, dagster)
        rules_path, rules, known, names = file, read_rules(file), PolicyNames(), list["FileWarning"]()
        problems = lint(rules, known)
    else:
        source = read_policy(file)
        rules_path, rules, of_lines = source.rules_path, source.policy.rules, source.lines.patterns
        known = PolicyNames.of(source.policy, published)
        names = name_warnings([file], taxonomy_file, members)
        if dagster is not None:
            differences, project = _compare_with_dagster(source, dagster, _find_member(at, card or ()))
            names += differences
        else:
            assets = known_assets(at)
            names += [*misspelt_assets([file], assets), *find_shadowed_exports(source, assets)]
        left_open += in_policy(source.policy)
        if dbt is not None:
            differences, compared, more = _compared_with_dbt(at, file, source.policy, dbt, card or ())
            names, left_open = names + differences, left_open + more
        problems = source.problems(published)
    obligations = _obligations(rules, known, of_lines)
    errors = [problem for problem in problems if problem.severity == "error"]
    value: dict[str, Any] = {
        "file": str(rules_path),
        "errors": len(errors),
        "warnings": len(problems) - len(errors) + len(names),
        "names": names,
        "members": None if members is None else [member.id for member in members],
        "dbt": compared,
        "dagster": project,
        "left_open": left_open,
        "obligations": obligations,
        "problems": [asdict(problem) for problem in problems],
    }

    show(value, at.as_json, lambda out: _say_linted(out, value, has_entries=file.suffix != ".cedar"))
    if errors or (strict and (problems or names)):
        raise typer.Exit(NEGATIVE)


def _reject_project_options(file: Path, dbt: Path | None, dagster: Path | None) -> None:
    """Raise `ConfigError` if a standalone rules file is combined with --dbt or --dagster."""
    if dbt or dagster:
        tool = "dbt" if dbt else "Dagster"
        raise ConfigError(
            f"{file} contains only rules. To compare with {tool}, specify the policy file (TOML) instead."
        )


def _say_linted(out: Console, value: dict[str, Any], *, has_entries: bool) -> None:
    say_warnings(out, value["names"])
    for problem in value["problems"]:
        hint = f" ({problem['hint']})" if problem["hint"] else ""
        place = f"{value['file']}:{problem['line']}:{problem['column']}"
        out.print(f"{place}: {problem['severity']}: {problem['message']} [{problem['code']}]{hint}")
    for row in value["obligations"]:
        assets = f"matching assets in {row['pattern']}" if row["pattern"] else "the assets it matches"
        out.print(f"{row['rule']}, for {assets}: {row['message']}")
    say_left_open(out, value["left_open"])
    out.print(f"{counted(value['errors'], 'error')}, {counted(value['warnings'], 'warning')}.")
    if project := value["dagster"]:
        locations = counted(len(project["locations"]), "code location")
        out.print(f"Compared the policy with {counted(project['assets'], 'asset')} in {locations}.")
        if unused := project["unused_patterns"]:
            out.print(f"These `internal` entries are stale, because they match no asset: {first_of(unused)}")
    if has_entries and (not project or value["dbt"]):
        _say_compared(out, value["members"], value["dbt"])


def _obligations(rules: str, names: PolicyNames, of_lines: dict[str, str]) -> list[dict[str, Any]]:
    """The obligations of rules, by the entries that they apply to, and what they count, in words."""
    from comity.attestation.policy.count_lint import obligations_of

    rows: list[dict[str, Any]] = [
        {
            "rule": obliged.written.rule.id,
            "pattern": obliged.entry[1].pattern if obliged.entry is not None else "",
            "code": obliged.obligation.code,
            "parameters": obliged.obligation.parameters,
            "message": _obligation_sentence(obliged),
        }
        for obliged in obligations_of(rules, names)
    ]
    # The lint cannot see that the rule of a line holds for its own entry alone.
    return [row for row in rows if of_lines.get(row["rule"]) in (None, row["pattern"])]


def _obligation_sentence(obliged: RuleObligation) -> str:
    """Return what an obligation counts. Rules alone do not name the column that groups the rows: the policy does."""
    from comity.node.messages.coded_reasons import ROWS_BY_MISSING, obligation_form
    from comity.node.messages.reason_text import cause_sentence, with_counting

    obligation = obliged.obligation
    if obligation.parameters.keys() - {"distinct"} == {"rows"}:
        if obliged.entry is not None:
            return f"refuses every write, because {cause_sentence(ROWS_BY_MISSING, {})}"
        obligation = Obligation(obligation.code, {**obligation.parameters, "column": "`rows_by`"})
    return with_counting(obligation_form(obligation))


def _find_member(at: CommonOptions, cards: Sequence[Path]) -> str | None:
    """Return the organization that owns the project: that of the node directory, or else of the first card."""
    from comity.node.coalition.cards import read_card

    hand = at.hand()
    if hand.home.config.exists():
        return hand.config().member
    return read_card(cards[0]).member if cards else None


def _compare_with_dagster(
    source: PolicySource, project: Path, member: str | None
) -> tuple[list[FileWarning], dict[str, Any]]:
    """Return the differences between a policy and a Dagster project, and a summary of what was compared."""
    from comity.node.coalition.policy_project_comparison import ProjectComparison
    from comity.node.coalition.scripted_tables import scripted_tables
    from comity.node.coalition.shadowed_exports import find_shadowed_exports
    from comity.node.dev.dagster_processes import ProjectFailedError
    from comity.protocol.serialization.name_escaping import AssetName

    domains = sorted({AssetName.of_id(entry.pattern).member for entry in source.policy.assets} - {"*"})
    if member is None and len(domains) > 1:
        raise ConfigError(
            f"The policy has entries for {first_of(domains)}. Specify your organization with --card FILE."
        )
    locations = read_project(project, traces=True)
    for name, location in locations.items():
        if location.problem:
            # Without this location, the entries of its assets would look stale.
            raise ProjectFailedError(
                f"Cannot check the policy, because {name} did not load: {location.problem}"
            )
    tables = scripted_tables(project if project.is_dir() else project.parent)
    tables += (table for location in locations.values() for table in location.tables)
    external = {name for location in locations.values() for name in location.read}
    comparison = ProjectComparison(source, tables, external, member or next(iter(domains), "member.invalid"))
    warnings = [*find_shadowed_exports(source, comparison.ids.values()), *comparison.find_problems()]
    unused = comparison.list_unused_patterns()
    return warnings, {"locations": list(locations), "assets": len(tables), "unused_patterns": unused}


def _compared_with_dbt(
    at: CommonOptions, file: Path, policy: Policy, project: Path, cards: Sequence[Path]
) -> tuple[list[FileWarning], dict[str, Any], list[ClassificationGap]]:
    """The differences between a policy and a dbt project, what was compared, and what the policy leaves open."""
    from comity.node.coalition.policy_dbt_comparison import compare_with_dbt, read_dbt_project
    from comity.node.coalition.unclassified_columns import in_dbt

    member = _find_member(at, cards)
    tables = read_dbt_project(project)
    differences, others = compare_with_dbt(file, policy, tables, member)
    compared = {"tables": len(tables), "member": member or "", "other_patterns": others}
    return differences, compared, list(in_dbt(policy, tables, member))


@command(
    app,
    "test",
    "comity policy test site/policy.toml",
    "comity policy test site/policy.toml --taxonomy site/taxonomy.toml --days 30 --json",
)
def try_policy(
    at: CommonOptions,
    files: Annotated[list[Path], argument("POLICY...", "All of the draft's policy files (TOML).")],
    taxonomy_file: DraftTaxonomyOption = None,
    days: Annotated[
        int | None,
        number(1, 36_500, "Only test decisions from this many past days. Defaults to all decisions."),
    ] = None,
) -> None:
    """Show which past decisions a draft policy would change, and why.

    The local node re-evaluates its stored decisions under the draft, the same way it evaluates a step when it
    votes. Each decision is re-evaluated using the records that its original votes relied on. Nothing is
    stored or sent, and the draft does not need to be signed.

    The command exits with status 1 if any decision would change, or if none of the decisions could be
    re-evaluated.
    """
    from comity.node.cli.rules.policy_test_output import grouped_trial, say_tried
    from comity.node.client.governance_schemas import (
        ChangedDecision,
        DecisionTrialRequest,
        UnevaluatedDecision,
    )
    from comity.node.coalition.governance_files import draft_form
    from comity.node.signing.context import now

    hand = at.hand()
    client, draft = hand.reader(), draft_form(files, taxonomy_file)
    since = 0 if days is None else now() - days * DAY_S
    judged, before = 0, ""
    others: list[ChangedDecision] = []
    unjudged: list[UnevaluatedDecision] = []
    with work("re-evaluating past decisions", as_json=at.as_json) as progress:
        while True:
            page = client.try_decisions(DecisionTrialRequest(draft, since, before))
            judged, before = judged + page.judged, page.next
            others += page.others
            unjudged += page.unjudged
            progress.told(f"re-evaluating past decisions: {judged + len(unjudged)}")
            if not before:
                break
    value = grouped_trial(judged, others, unjudged)
    show(value, at.as_json, lambda out: say_tried(out, value, hand.config().member))
    if others or (unjudged and not judged):
        raise typer.Exit(NEGATIVE)


def _say_compared(out: Console, members: Sequence[str] | None, compared: dict[str, Any] | None) -> None:
    if members is not None:
        out.print(f"Checked the policy's patterns against the assets of these members: {', '.join(members)}.")
    else:
        out.print(
            "The policy's patterns were not checked against members' assets, because no members are known."
        )
        out.print(
            "To check them, pass the members' cards (--card FILE) or a member's node directory (--home DIR)."
        )
    if compared is None:
        return
    whose = (
        f"assets that belong to {compared['member']}"
        if compared["member"]
        else "assets that could belong to any member"
    )
    out.print(f"Compared {counted(compared['tables'], 'table')} from the dbt project, treated as {whose}.")
    if others := compared["other_patterns"]:
        listed = first_of(others)
        out.print(
            f"These patterns match nothing in the dbt project: {listed}. They either refer to other assets"
            " or are stale."
        )


@command(
    app,
    "publish",
    "comity policy publish",
    "comity policy publish --coalition study --policy study.toml",
    "comity policy publish site/policy.toml --home NODE_DIR --out next.toml",
)
def publish(
    at: SigningOptions,
    files: Annotated[
        list[Path] | None,
        argument(
            "POLICY...",
            "Instead of publishing, write a draft coalition configuration that contains these policy files."
            " The draft replaces all existing policies, so list every policy that you want to keep.",
        ),
    ] = None,
    policy: Annotated[
        list[Path] | None,
        option("FILE", "A policy file to publish instead of the project's policy. May be repeated."),
    ] = None,
    yes: Annotated[
        bool, flag("--yes", "Skip the confirmation prompt, even if an asset would lose a protection.")
    ] = False,
    taxonomy_file: Annotated[Path | None, option("FILE", "A new taxonomy file.", "--taxonomy")] = None,
    card: MembersOption = None,
    out: Annotated[
        Path | None, option("FILE", "File to write the draft to. Defaults to next.toml.", "--out")
    ] = None,
    force: ForceOption = False,
) -> None:
    """Validate the project's policy, show what will change, and activate it.

    The command publishes comity/policy.toml in your organization's single-member coalition, leaving other
    policies unchanged. To catch typos, it rejects a policy that uses a class that is not referenced anywhere
    else. If the change would remove a protection from an asset, the command asks for confirmation.

    To change the policy of a coalition that you share with partners, pass `--coalition NAME`. The command
    then reads comity/NAME/policy.toml if that file exists, and sends the change to your partners as a
    proposal.

    If you pass policy files as arguments, nothing is activated. Instead, the command writes a draft of the
    next configuration version (epoch) to a file. If the coalition has other members, have them sign the
    draft. Then activate it with `comity coalition join`.
    """
    if not files:
        from comity.node.cli.rules.policy_publishing import publish_project

        if card or force or out is not None:
            raise ConfigError(
                "--out, --force, and --card apply only when writing a draft to a file. To write one, pass"
                " all policy files as arguments."
            )
        publish_project(at, policy or [], taxonomy_file, yes=yes)
        return
    if policy:
        raise ConfigError(
            "Pass policy files either with --policy (to publish them) or as arguments (to write a draft),"
            " but not both."
        )
    _write_draft(at, files, taxonomy_file, card, out or Path("next.toml"), force=force)


@command(app, "review", "comity policy review", "comity policy review --check")
def review(
    at: SigningOptions,
    policy: Annotated[
        Path | None, option("FILE", "A policy file to edit instead of the project's policy.")
    ] = None,
    check: Annotated[
        bool,
        flag(
            "--check",
            "Print a report without changing the policy. Exits with status 1 if any column or asset still"
            " needs to be reviewed.",
        ),
    ] = False,
    yes: Annotated[
        bool,
        flag(
            "--yes",
            "Accept all suggestions, make the policy closed (deny by default), and publish without"
            " prompting.",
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
    """
    from comity.node.cli.rules.policy_review import review_project

    if check and yes:
        raise ConfigError("--check makes no changes, so it cannot be used with --yes.")
    review_project(at, policy, check=check, yes=yes)


def _write_draft(
    at: SigningOptions,
    files: list[Path],
    taxonomy_file: Path | None,
    card: list[Path] | None,
    out: Path,
    *,
    force: bool,
) -> None:
    from comity.node.cli.membership.draft_consequences import newly_shared
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.coalition_file import write_coalition
    from comity.node.coalition.epoch_signing import sign_draft
    from comity.node.coalition.epoch_view import changes_of, standing_of, taxonomy_of
    from comity.node.coalition.governance_files import draft_form, read_policies, read_taxonomy, warnings_of
    from comity.node.coalition.name_warnings import misspelt_assets, name_warnings
    from comity.node.coalition.next_epoch_drafts import draft_successor
    from comity.node.coalition.shadowed_exports import find_shadowed_exports
    from comity.node.coalition.signed_successors import note_drafted
    from comity.node.coalition.warnings import warning
    from comity.node.signing.context import now
    from comity.node.signing.known_names import known_members

    require_free(out, force=force)
    hand = at.hand()
    sources, held = read_policies(files), hand.coalition()
    classes = read_taxonomy(taxonomy_file) if taxonomy_file is not None else None
    author = hand.organization(at.organization_key, held.coalition)
    file = draft_successor(held, author, now(), taxonomy=classes, policies=sources)
    changes = changes_of(file)
    before, number = held.epochs[-1], len(held.epochs)
    if not changes:
        same = f"these policies are already active in epoch {number - 1}"
        raise ConfigError(f"No draft was written, because {same}.")
    assets = known_assets(at)
    warnings = [
        *name_warnings(files, taxonomy_file, known_members(hand.home.path, card or (), at.coalition)),
        *misspelt_assets(files, assets),
        *(shadowed for source in sources for shadowed in find_shadowed_exports(source, assets)),
        *newly_shared(hand, file),
        *warnings_of(sources, classes or taxonomy_of(held, before), file.draft),
    ]
    drafted, file = file, sign_draft(file, author, read_card(hand.home.card), now())
    warnings += note_drafted(hand.home, author.member, drafted, out)
    standing = standing_of(file)
    value: dict[str, Any] = {
        "file": str(out),
        "epoch": number,
        "policies": [source.name for source in sources],
        "complete": standing["complete"],
        "changes": changes,
        "warnings": warnings,
        "outdated": outdated_by(hand, draft_form(files, taxonomy_file)),
    }
    write_coalition(out, file, replace=force)

    def say(console: Console) -> None:
        # Programs know the warning about shared assets as a plain sentence, so `--json` keeps it so.
        rows = [
            warning(str(out), "assets_shared", row, "") if isinstance(row, str) else row for row in warnings
        ]
        say_warnings(console, rows)
        say_changes(console, changes, number - 1)
        say_outdated(console, value["outdated"], number, has_partners=len(held.in_force) > 1)
        console.print(f"Wrote a draft of epoch {number} to {out}. Policies: {', '.join(value['policies'])}.")
        say_next(console, hand, standing | {"file": str(out)})

    show(value, at.as_json, say)
