"""Tests columns that neither the asset definition nor the policy lists."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager
from comity.node.client.step_schemas import StepRequest, StepResponse
from dagster_runs import materialize
from fake_node import FakeNode, decide_execute


def test_dropped_unlisted_column_is_reported_in_run_log(node: FakeNode, tmp_path: Path) -> None:
    """The permit covers what the policy lists, and the rest is not written."""

    def decide(request: StepRequest) -> StepResponse:
        response = decide_execute(request)
        outputs = [dataclasses.replace(output, columns=["n"]) for output in response.outputs]
        return dataclasses.replace(response, outputs=outputs)

    @dg.asset
    def orders() -> pd.DataFrame:
        return pd.DataFrame({"n": [1], "amount": [2]})

    node.decisions["orders"] = decide
    resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path / "own"))}
    with dg.DagsterInstance.ephemeral() as instance:
        result = materialize(node, orders, resources=resources, instance=instance)
        messages = [entry.user_message for entry in instance.all_logs(result.run_id)]
    assert any("orders was written without the following columns: amount." in text for text in messages)
