"""Reads a Dagster project or scripts, and writes and explains first rules, for `comity init` and `policy template`."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.terminal.options import option, wants_closed
from comity.node.cli.terminal.output import Console, table
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted
from comity.node.client.export_forms import REVIEW
from comity.node.client.local_node import POLICY_FILE
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.dev.dagster_processes import Location

_SIGNS: Final = ("workspace.yaml", "definitions.py", "dg.toml", "pyproject.toml")
"""Files that mark the folder of a project."""
_ROWS_MAX: Final = 6
"""The most assets that are listed one by one. More are summarized, so that the output fits on a screen."""
DagsterOption = Annotated[
    Path | None,
    option(
        "PATH", "The folder or the definitions file of a Dagster project to propose rules for.", "--dagster"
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
    """Write the rules that a folder lacks. Return the files, and what was found in the project, as JSON values.

    A policy that exists stays as it is. `additions` has what it lacks for the project, by the file where it belongs.

    Args:
        dagster: the folder of the project. If it is None, the current folder may have one, or scripts.
        scripts: the folder of scripts to read instead.
        closed: the value of `ClosedOption`.
    """
    from comity.node.coalition.governance_files import read_policy
    from comity.node.coalition.initial_policy import additions, proposed_files, write_missing
    from comity.node.coalition.scripted_tables import scripted_tables
    from comity.node.dev.dagster_processes import ProjectFailedError

    ruled = (folder / POLICY_FILE).exists()
    with work("reading the Dagster project", as_json=as_json):
        locations = read_project(dagster) if scripts is None else {}
    read = {name: location for name, location in locations.items() if not location.problem}
    unread = {name: entry.problem.split("\n  ") for name, entry in locations.items() if entry.problem}
    if unread and not read and not ruled:
        name, (problem, *lines) = next(iter(unread.items()))
        raise ProjectFailedError("\n  ".join([f"{name}: {problem}; nothing was made", *lines]))
    tables = tuple({table.asset: table for location in read.values() for table in location.tables}.values())
    if not locations and dagster is None:
        tables = tuple(scripted_tables(scripts or Path()))
    lacking: dict[str, str] = {}
    if ruled and tables:
        source = read_policy(folder / POLICY_FILE)
        entries, rule = additions(source.policy, tables)
        if entries:
            lacking[str(folder / POLICY_FILE)] = entries
        # A policy without a Cedar file gets the rule by itself.
        if rule and source.rules_path.suffix != ".toml":
            lacking[str(source.rules_path)] = rule
    is_closed = wants_closed(closed, as_json=as_json)
    only_read = {name for entry in read.values() for name in entry.read}
    files, notable = proposed_files(tables, only_read, is_closed=is_closed)
    return {
        "written": list(map(str, write_missing(folder, files))),
        "ruled": ruled,
        "closed": is_closed and not ruled,
        "policy": str(folder / POLICY_FILE),
        "locations": list(read),
        "assets": len(tables),
        "proposals": [] if ruled else [proposal.value() for proposal in notable],
        "additions": lacking,
        "unread": [
            {"location": name, "problem": why[0], "traceback": why[1:]} for name, why in unread.items()
        ],
    }


def read_project(dagster: Path | None, *, traces: bool = False) -> dict[str, Location]:
    """The code locations in the named folder, or else in the current folder if it has a Dagster project."""
    from comity.node.dev.dagster_processes import Location, read_tables
    from comity.node.dev.project import NoProjectError, find_projects, only_definitions_in, require_packages

    is_project = any(Path(sign).exists() for sign in _SIGNS) or only_definitions_in(Path()) is not None
    if dagster is None and not is_project:
        return {}
    try:
        if dagster is not None and not dagster.exists():
            raise ConfigError("there is no such folder or file; name that of the Dagster project")
        projects = list(find_projects(dagster or Path()))
        require_packages(webserver=False)
    except ConfigError as exc:
        is_other = dagster is None and isinstance(exc, NoProjectError)
        return {} if is_other else {str(dagster or Path.cwd()): Location(problem=str(exc))}
    return read_tables(projects, traces=traces)


def say_proposed_rules(out: Console, value: dict[str, Any]) -> None:
    """Print what was found in a project, so that people look at it."""
    for failure in value["unread"]:
        out.print(
            f"Nothing is proposed for the assets of {failure['location']}, because {failure['problem']}:"
        )
        for line in failure["traceback"]:
            out.print(f"  {line}")
    for path, text in value["additions"].items():
        if path.endswith(".toml"):
            out.print(
                f"{path} lacks entries for assets of the project. Add them before its first [[assets]],"
            )
            out.print("because the first entry that matches an asset applies:")
        else:
            out.print(f"These entries need a rule. Add it to {path}:")
        out.print("", *text.splitlines(), "")
    if value["additions"]:
        out.print("If your node runs with these rules, bring the change into force:")
        out.print(f"  comity policy publish --policy {word(str(value['policy']))}")
    if not value["ruled"]:
        _say_effects(out, value)


def _say_effects(out: Console, value: dict[str, Any]) -> None:
    """Print what new rules will do in the next run, and what they cannot know."""
    proposals = value["proposals"]
    if value["assets"]:
        out.print(f"The rules were proposed from the {counted(value['assets'], 'asset')} of the project.")
    else:
        out.print("No Dagster assets and no outputs of comity.step were found here.")
        out.print("If you have some, `comity policy template comity --dagster FILE` proposes their entries.")
    if value["closed"] and len(proposals) > _ROWS_MAX:
        _print_summary(out, proposals, value["policy"])
        return
    if proposals:
        rows = ((row["asset"], ", ".join(row["personal"]) or "-", row["leaves"] or "-") for row in proposals)
        out.print("Look at these assets, and correct the rules if they are wrong:")
        table(out, ("ASSET", "LOOKS PERSONAL", "LEAVES THE ORGANIZATION"), rows, "")
    effects = [row["next_run"] for row in proposals if row["next_run"]]
    for line in effects or ["No asset is known to leave the organization, so nothing is dropped yet."]:
        out.print(line)
    out.print(f'An asset leaves if its entry in {value["policy"]} has data_class = "outgoing".')
    if value["closed"]:
        out.print('It then stores only the columns that its entry lists, as in keep = ["ward", "days"].')
        out.print(f"Write these lists by hand, or run your pipeline once and then: {REVIEW}")
    else:
        out.print(
            "These rules are open: it loses only the columns in that file's list `personal`, and any other leaves."
        )
        out.print(f"To let only listed columns leave, run your pipeline once and then: {REVIEW}")
    out.print(f"For a first policy, edit only {value['policy']}.")


def _print_summary(out: Console, proposals: list[dict[str, Any]], policy: str) -> None:
    reasons = Counter[str](row["leaves"] for row in proposals if row["leaves"])
    exports = sum(bool(row["next_run"]) for row in proposals)
    out.print(
        f'Proposed {counted(exports, "export")}, with data_class = "outgoing". Check the entries in {policy}.'
    )
    examples = {row["leaves"]: row["asset"] for row in reversed(proposals)}
    for reason, count in reasons.most_common(_ROWS_MAX):
        out.print(f"  {counted(count, 'asset')}, such as {examples[reason]}: {reason}")
    if len(reasons) > _ROWS_MAX:
        out.print(f"  ... and {counted(len(reasons) - _ROWS_MAX, 'other reason')}")
    personal = sum(bool(row["personal"]) for row in proposals)
    out.print(
        f"Columns look personal in {counted(personal, 'asset')}. To find missed exports, run in your project:",
        f"  comity policy lint {word(policy)} --dagster .",
        f"An export stores only allowlisted columns. Run your pipeline once, and then: {REVIEW}",
    )
