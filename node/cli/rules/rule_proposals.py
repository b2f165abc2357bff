"""Generates and explains an initial policy from a Dagster project, a dbt project, or scripts.

`comity init` and `comity policy template` use this module.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.options import declare_option
from comity.node.cli.terminal.output import Console, print_table
from comity.node.cli.terminal.progress import show_progress
from comity.node.client.export_schemas import REVIEW_COMMAND
from comity.node.client.local_node import POLICY_FILE
from comity.node.client.problems import format_truncated_list
from comity.node.dev.dbt_project import PROJECT_FILE, find_dbt_project, load_dbt_function
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from comity.libraries.export_detection import ProjectAsset
    from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
    from comity.node.dev.dagster_processes import CodeLocationSummary

_PROJECT_MARKER_FILES: Final = ("workspace.yaml", "definitions.py", "dg.toml", "pyproject.toml")
"""Files that identify a directory as a project."""
_LISTED_ASSETS_MAX: Final = 6
"""The maximum number of assets that are listed individually. Beyond this, a summary is printed so that the output fits
on one screen.
"""
_TABLE_ROWS_MAX: Final = 20
"""The number of notable assets up to which the output for an open policy also lists the internal ones."""
DagsterOption = Annotated[
    Path | None,
    declare_option(
        "PATH",
        "Dagster project to propose rules for. Pass its directory or its definitions file. For a plain dbt project,"
        " you can write this option as --dbt.",
        "--dagster",
        "--dbt",
    ),
]


def propose_rules(
    folder: Path,
    dagster: Path | None,
    *,
    as_json: bool,
    scripts: Path | None = None,
    closed: bool | None = None,
) -> dict[str, Any]:
    """Inspect a project, and write any policy files that are missing from `folder`.

    An existing policy isn't modified. Instead, the returned summary suggests text to add so that the policy covers the
    project. The suggestions are under the `additions` key, by file.

    Args:
        dagster: The Dagster project's directory. If `None`, look for a project or scripts in the current directory.
        scripts: A directory of scripts to read instead of a Dagster project.
        closed: `True` for `--closed`, `False` for `--open`, or `None` if neither was passed.

    Returns:
        A JSON-compatible summary of the files written and of what was found in the project.
    """
    from comity.node.coalition.initial_policy import (
        generate_policy_files,
        write_missing_policy_files,
    )
    from comity.node.coalition.scripted_tables import find_script_outputs
    from comity.node.coalition.source_classes import collect_source_classes
    from comity.node.dev.dagster_processes import ProjectFailedError
    from comity.node.maintenance.production_targets import propose_production_targets

    has_policy = (folder / POLICY_FILE).exists()
    with show_progress("reading the project", as_json=as_json):
        locations = read_project(dagster) if scripts is None else {}
    loaded = {name: location for name, location in locations.items() if not location.problem}
    load_errors = {name: entry.problem.split("\n  ") for name, entry in locations.items() if entry.problem}
    has_dagster = dagster is not None or any(not is_dbt_location(name) for name in locations)
    scripted = [] if has_dagster else find_script_outputs(scripts or Path())
    if load_errors and not (loaded or has_policy or scripted):
        name, (problem, *lines) = next(iter(load_errors.items()))
        raise ProjectFailedError(
            "\n  ".join([f"Nothing was created, because {name} could not be loaded: {problem}", *lines])
        )
    found = (*scripted, *(table for location in loaded.values() for table in location.tables))
    tables = tuple({table.asset: table for table in found}.values())
    dbt = [table for location in loaded.values() for table in location.dbt]
    source_classes = collect_source_classes(dbt)
    missing_by_file = _propose_additions(folder / POLICY_FILE, tables, dbt) if has_policy and tables else {}
    is_closed = closed is not False
    external_assets = {name for entry in loaded.values() for name in entry.read}
    files, notable = generate_policy_files(
        tables, external_assets, is_closed=is_closed, source_classes=source_classes
    )
    targets, is_in_use = propose_production_targets(
        [pair for entry in loaded.values() for pair in entry.dbt_targets]
    )
    return {
        "written": list(map(str, write_missing_policy_files(folder, files))),
        "ruled": has_policy,
        "closed": is_closed and not has_policy,
        "policy": str(folder / POLICY_FILE),
        "locations": list(loaded),
        "assets": len(tables),
        "proposals": [] if has_policy else [proposal.to_json() for proposal in notable],
        "additions": missing_by_file,
        "production_targets": {"names": targets, "in_use": is_in_use},
        "source_classes": source_classes,
        "unread": [
            {"location": name, "problem": error_lines[0], "traceback": error_lines[1:]}
            for name, error_lines in load_errors.items()
        ],
    }


def _propose_additions(
    file: Path, tables: Sequence[ProjectAsset], dbt: Sequence[DbtDeclaration]
) -> dict[str, str]:
    """Return the text that an existing policy and its Cedar file are missing, keyed by path."""
    from comity.node.coalition.governance_files import read_policy
    from comity.node.coalition.initial_policy import propose_policy_additions
    from comity.node.coalition.source_classes import propose_source_classes

    source = read_policy(file)
    entries, rule = propose_policy_additions(source.policy, tables)
    classes, class_rules = propose_source_classes(source.policy, dbt)
    additions = {str(file): classes + entries}
    # A policy without a Cedar file gets the rule for personal columns automatically.
    if source.rules_path.suffix != ".toml":
        additions[str(source.rules_path)] = rule + class_rules
    return {path: text for path, text in additions.items() if text}


def read_project(dagster: Path | None, *, traces: bool = False) -> dict[str, CodeLocationSummary]:
    """Load the Dagster project at `dagster` or in the current directory or, if there is none, the dbt project."""
    from comity.node.dev.dagster_processes import CodeLocationSummary, read_code_location_tables
    from comity.node.dev.project import (
        NoProjectError,
        find_projects,
        find_sole_definitions_file,
        require_dagster_packages,
    )

    dbt = find_dbt_project(dagster)
    is_project = (
        any(Path(marker).exists() for marker in _PROJECT_MARKER_FILES)
        or find_sole_definitions_file(Path()) is not None
    )
    if (dagster is None and not is_project) or (dbt and is_dbt_location(str(dagster))):
        return _read_dbt_project(dbt, traces=traces)
    try:
        if dagster is not None and not dagster.exists():
            raise ConfigError(
                "No such file or directory. Specify the Dagster project's directory or definitions file."
            )
        projects = list(find_projects(dagster or Path()))
        require_dagster_packages(webserver=False)
    except ConfigError as exc:
        if isinstance(exc, NoProjectError) and (dagster is None or dbt):
            return _read_dbt_project(dbt, traces=traces)
        return {str(dagster or Path.cwd()): CodeLocationSummary(problem=str(exc))}
    return read_code_location_tables(projects, traces=traces)


def _read_dbt_project(folder: Path | None, *, traces: bool) -> dict[str, CodeLocationSummary]:
    from comity.node.dev.dagster_processes import CodeLocationSummary

    if folder is None:
        return {}
    try:
        summary = CodeLocationSummary(**load_dbt_function("describe")(folder, traces=traces))
    except ConfigError as exc:
        summary = CodeLocationSummary(problem=str(exc))
    return {str(folder / PROJECT_FILE): summary}


def is_dbt_location(name: str) -> bool:
    return Path(name).name == PROJECT_FILE


def print_proposed_rules(out: Console, value: dict[str, Any]) -> None:
    """Print the assets found in a project and the rules proposed for them, for the user to review."""
    for failure in value["unread"]:
        out.print(f"No rules were proposed for the assets in {failure['location']}: {failure['problem']}")
        for line in failure["traceback"]:
            out.print(f"  {line}")
    for path, text in value["additions"].items():
        if path.endswith(".toml") and "[[assets]]" not in text:
            out.print(f"{path} is missing classes that the project declares:")
        elif path.endswith(".toml"):
            out.print(
                f"{path} is missing entries for some of the project's assets. Add these before the first"
                " [[assets]] entry,"
            )
            out.print("because the first entry that matches an asset applies:")
        else:
            out.print(f"These entries also need the following rule. Add it to {path}:")
        out.print("", *text.splitlines(), "")
    if value["additions"]:
        out.print("If your node is already running with this policy, publish the change:")
        out.print(f"  comity policy publish --policy {quote_for_shell(str(value['policy']))}")
    if not value["ruled"]:
        _print_rule_effects(out, value)


def _print_rule_effects(out: Console, value: dict[str, Any]) -> None:
    """Print what newly generated rules will do in the next run, and what the user still needs to check."""
    proposals = value["proposals"]
    if out.is_brief and value["closed"] and not (value["assets"] or value["locations"]):
        return
    if value["assets"]:
        out.print_details(f"Proposed rules based on the project's {format_count(value['assets'], 'asset')}.")
    else:
        out.print("No Dagster assets or comity.step outputs were found in this directory.")
        out.print(
            "If your assets are defined elsewhere, generate entries for them with `comity policy template"
            " comity --dagster FILE`."
        )
    for name, columns in value["source_classes"].items():
        out.print(
            f"Copied {format_count(len(columns), 'column')} of class `{name}` from dbt sources to [column_classes]."
            " Exports withhold that class."
        )
    if value["closed"] and len(proposals) > _LISTED_ASSETS_MAX:
        _print_proposal_summary(out, proposals, value["policy"], value["locations"])
        return
    if proposals:
        _print_proposal_table(out, proposals, value["policy"])
    effects = [row["next_run"] for row in proposals if row["next_run"]]
    for line in effects or ["No exports were detected, so no columns are dropped yet."]:
        out.print(line)
    # Without a detected export, this is how the user protects one.
    print_advice = out.print_details if effects else out.print
    print_advice(
        f'An asset is treated as an export if its entry in {value["policy"]} has data_class = "outgoing".'
    )
    if value["closed"]:
        out.print_details(
            'An export stores only the columns in its allowlist, such as keep = ["ward", "days"].'
        )
        out.print_details(
            f"Write the allowlists by hand, or run your pipeline once and then run: {REVIEW_COMMAND}"
        )
    else:
        out.print(
            "This policy is open: an export drops only the columns in the policy's `personal` list, and all"
            " other columns are exported."
        )
        out.print_details(
            f"To export only allowlisted columns, run your pipeline once and then run: {REVIEW_COMMAND}"
        )
    out.print_details(f"To get started, you only need to edit {value['policy']}.")


def _print_proposal_table(out: Console, proposals: list[dict[str, Any]], policy: str) -> None:
    """Print the assets to review. If there are many, print only those that may be exports."""
    listed = [row for row in proposals if row["leaves"] or len(proposals) <= _TABLE_ROWS_MAX]
    rows = (
        (row["asset"], format_truncated_list(list(row["personal"])) or "-", row["leaves"] or "-")
        for row in listed
    )
    if listed:
        out.print("Review these assets, and correct the rules if needed:")
        print_table(out, ("ASSET", "POSSIBLE PII", "WHY IT LOOKS LIKE AN EXPORT"), rows, "")
    if omitted := len(proposals) - len(listed):
        out.print(
            f"Found possible PII in {format_count(omitted, 'internal asset')}. See their entries in {policy}."
        )


def _print_proposal_summary(
    out: Console, proposals: list[dict[str, Any]], policy: str, locations: list[str]
) -> None:
    reasons = Counter[str](row["leaves"] for row in proposals if row["leaves"])
    exports = sum(bool(row["next_run"]) for row in proposals)
    out.print(
        f'Proposed {format_count(exports, "export")}, with data_class = "outgoing". Check the entries in {policy}.'
    )
    examples = {row["leaves"]: row["asset"] for row in reversed(proposals)}
    for reason, count in reasons.most_common(_LISTED_ASSETS_MAX):
        out.print(f"  {format_count(count, 'asset')}, such as {examples[reason]}: {reason}")
    if len(reasons) > _LISTED_ASSETS_MAX:
        out.print(f"  ... and {format_count(len(reasons) - _LISTED_ASSETS_MAX, 'other reason')}")
    personal = sum(bool(row["personal"]) for row in proposals)
    comment = (
        "    # This option also reads a plain dbt project." if any(map(is_dbt_location, locations)) else ""
    )
    out.print(f"Found possible PII in {format_count(personal, 'asset')}.")
    out.print_details(
        "To find exports that were missed, run this in your project:",
        f"  comity policy lint {quote_for_shell(policy)} --dagster .{comment}",
        "An export stores only allowlisted columns. To create the allowlists, run your pipeline once and"
        f" then run: {REVIEW_COMMAND}",
    )
