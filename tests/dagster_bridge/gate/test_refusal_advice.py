"""Tests that following the advice in refusal messages never leads in a circle.

Either the advice leads to a materialized asset, or the message says that no fix exists.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client import RefusalRequest
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = pytest.mark.slow

TABLE = pd.DataFrame({"a": [1, 2], "b": [3, 4]})


@dataclass(frozen=True)
class Project:
    """The choices of an asset's author."""

    returns: str = "a table"
    manager: str = "governed"
    reads: str = "loads"
    writes: str = "recorded"
    governed: bool = True
    has_location: bool = False


ADVICE: dict[str, dict[str, Any]] = {
    "Return a pandas DataFrame or an Arrow table": {"returns": "a table"},
    "use a different IO manager for this asset": {"manager": "pickles"},
    "Return a table": {"returns": "a table"},
    "annotate the function with -> None": {"returns": "nothing"},
    "Specify the location in the asset's `comity/data` metadata": {"has_location": True},
    "allow unverifiable outputs with govern(defs, unbound_writes='allow')": {"writes": "allow"},
    "were not passed to govern(defs)": {"governed": True},
    "Return the asset's value": {"returns": "a table"},
    "or a MaterializeResult": {"returns": "a result without a value"},
    "Use a different key": {"returns": "a table"},
}
"""The advice of a message, and the reader's next action."""


def build_asset(name: str, project: Project, folder: Path) -> dg.AssetsDefinition:
    """An asset as the author has written it. Its function always writes a file as well."""
    output_path = folder / f"{name}.csv"

    def made(context: Any, **inputs: Any) -> Any:
        TABLE.to_csv(output_path, index=False)
        match project.returns:
            case "a table":
                return TABLE
            case "a number":
                return 1
            case "a result without a value":
                return dg.MaterializeResult()
            case "an event of its own":
                context.log_event(dg.AssetMaterialization(name))
            case "a reserved name":
                return dg.Output(TABLE, metadata={"comity/outcome": "execute"})
        return None

    kinds = {"a table": pd.DataFrame, "nothing": None, "a result without a value": dg.MaterializeResult}
    made.__annotations__ = {"return": kinds[project.returns]} if project.returns in kinds else {}
    ins = {"source": dg.AssetIn(dagster_type=dg.Nothing if project.reads == "names" else None)}
    metadata = {"comity/data": str(output_path)} if project.has_location else {}
    return dg.asset(name=name, ins=ins, io_manager_key=project.manager, metadata=metadata)(made)


def collect_refusals(node: FakeNode, folder: Path, projects: list[Project]) -> dict[Project, str]:
    """Why the asset of each project is not made; empty if it is. Projects with equal options share a run."""

    @dg.asset(io_manager_key="governed")
    def source() -> pd.DataFrame:
        return TABLE

    first = projects[0]
    assets = {f"asset_{number}": project for number, project in enumerate(projects)}
    definitions = [build_asset(name, project, folder) for name, project in assets.items()]
    if first.governed:
        govern(dg.Definitions(definitions), home=node.home, unbound_writes=first.writes)
    govern(dg.Definitions([source]), home=node.home, unbound_writes=first.writes)
    resources = {
        "governed": GovernedFilesIOManager(base=str(folder), home=str(node.home)),
        "pickles": dg.FilesystemIOManager(base_dir=str(folder)),
    }
    result = dg.materialize([source, *definitions], resources=resources, raise_on_error=False)
    messages = dict.fromkeys(projects, "")
    for event in result.all_events:
        if event.is_step_failure:
            failure = event.step_failure_data.user_failure_data
            assert failure is not None, event.step_failure_data.error
            messages[assets[event.step_key or ""]] = failure.description or ""
    return messages


def apply_advice(message: str, project: Project) -> set[Project]:
    return {replace(project, **choice) for phrase, choice in ADVICE.items() if phrase in message}


RETURNED = (
    "a table",
    "a number",
    "nothing",
    "nothing, without an annotation",
    "a result without a value",
    "an event of its own",
    "a reserved name",
)
STARTS = {Project(returned, manager) for returned in RETURNED for manager in ("governed", "pickles")}
STARTS |= {Project(reads="names"), Project("nothing", reads="names"), Project(governed=False)}


@pytest.mark.parametrize(
    "permit", [decide_execute, make_restrict_decider(["a"])], ids=["execute", "restrict"]
)
def test_following_refusal_advice_eventually_materializes_asset(
    node: FakeNode, tmp_path: Path, permit: Any
) -> None:
    node.decisions = {"source": decide_execute}
    node.default_decision = permit
    node.set_governed_patterns("*/**")
    messages: dict[Project, str] = {}
    left = STARTS
    while left:
        projects_by_options = defaultdict(list)
        for variant in left:
            projects_by_options[variant.writes, variant.governed].append(variant)
        for projects in projects_by_options.values():
            folder = tmp_path / str(len(messages))
            folder.mkdir()
            messages |= collect_refusals(node, folder, projects)
        left = {new for project in left for new in apply_advice(messages[project], project)} - set(messages)
    ends = {project for project, text in messages.items() if not text}
    while more := {
        project
        for project, text in messages.items()
        if project not in ends and (new := apply_advice(text, project)) and new <= ends
    }:
        ends |= more
    # The node knows each sentence, for `comity why`.
    reported_messages = {request.message for request in node.list_requests("/v1/refusals", RefusalRequest)}
    assert reported_messages == {text for project, text in messages.items() if text and project.governed}
    assert [f"{project}: {text}" for project, text in messages.items() if project not in ends] == []
