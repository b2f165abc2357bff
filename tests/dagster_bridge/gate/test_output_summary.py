"""Tests that a materialization's summary comes first in the event log, and reports only observed changes."""

from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.client import CodedReason
from comity.node.client.permit_values import PermitValues
from dagster_runs import get_materialization_metadata, materialize
from fake_node import FakeNode, decide_execute, make_restrict_decider

pytestmark = pytest.mark.slow


def build_resources(kind: str, folder: Path) -> dict[str, Any]:
    if kind == "project":
        return {"io_manager": dg.FilesystemIOManager(base_dir=str(folder))}
    return {"io_manager": GovernedFilesIOManager(base=str(folder))}


def define_people() -> dg.AssetsDefinition:
    @dg.asset
    def people() -> dg.Output[pd.DataFrame]:
        table = pd.DataFrame({"name": ["Ada"], "ward": ["north"], "days": [12]})
        return dg.Output(table, metadata={"author": "Grace"})

    return people


@pytest.mark.parametrize("kind", ["project", "comity"])
def test_summary_precedes_project_metadata(node: FakeNode, tmp_path: Path, kind: str) -> None:
    node.default_decision = decide_execute
    result = materialize(node, define_people(), resources=build_resources(kind, tmp_path))
    assert list(get_materialization_metadata(result)["people"].items())[:3] == [
        ("comity/summary", "Allowed."),
        ("comity/outcome", "execute"),
        ("author", "Grace"),
    ]


@pytest.mark.parametrize("kind", ["project", "comity"])
def test_summary_lists_strictest_mask_of_stored_columns(node: FakeNode, tmp_path: Path, kind: str) -> None:
    handle_request = node.handle_request
    node.handle_request = lambda method, path, body: (
        PermitValues() if path == "/v1/values" else handle_request(method, path, body)
    )
    node.default_decision = make_restrict_decider(
        ["ward", "days"],
        CodedReason("coarser", {"columns": "ward", "first": 1}),
        CodedReason("coarser", {"columns": "days", "step": 10}),
        CodedReason("fixed", {"columns": "name|WARD"}),
    )
    result = materialize(node, define_people(), resources=build_resources(kind, tmp_path))
    assert next(iter(get_materialization_metadata(result)["people"].values())) == (
        "Allowed with restrictions. Withheld columns: name. Masked columns: ward. Generalized columns: days."
    )
