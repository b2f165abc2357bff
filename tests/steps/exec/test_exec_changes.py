"""Tests that `comity exec` reports exactly what it changed in a table, and retries an interrupted recording."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from comity.node.client import CodedReason, StepRequest, StepResponse
from exec_runs import ExecWorkspace
from fake_node import FakeNode, decide_execute, make_restrict_decider
from response_types import find_type_mismatches

pytestmark = pytest.mark.slow

BY_SEX = CodedReason("min_group_rows", {"column": "sex", "rows": 2})


def decide_with_time_column(request: StepRequest) -> StepResponse:
    response = decide_execute(request)
    return replace(response, outputs=[replace(output, columns=["time"]) for output in response.outputs])


def test_reports_dropped_column_not_listed_in_policy(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    node.default_decision = decide_with_time_column
    result = exec_workspace.run()
    assert "dropped column 'sex' (not listed in `columns` in the policy entry for released)" in result.errors
    assert (result.status, exec_workspace.released.read_text()) == (0, "time\n1\n2\n3\n")


def test_report_includes_withheld_columns_and_rows(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    node.default_decision = make_restrict_decider(["time"], BY_SEX)
    report = exec_workspace.run("--json").json
    assert find_type_mismatches("ExecReport", report) == []
    output = report["outputs"]["released"]
    assert (output["columns_withheld"], output["rows_withheld"]) == (["sex"], 1)
    assert "To see the rule, run `comity why released`" in output["changes"][0]
    assert output["changes"][1:] == ["filtered out 1 row, because the permit requires min_group on 'sex'"]


@pytest.mark.parametrize("setting", ["", 'beyond_permit = "discard"'])
def test_output_missing_group_column_is_not_recorded(
    node: FakeNode, exec_workspace: ExecWorkspace, setting: str
) -> None:
    node.default_decision = make_restrict_decider(["time"], BY_SEX)
    exec_workspace.intent.write_text(exec_workspace.intent.read_text() + setting)
    report = exec_workspace.run(
        "--json", command=("sh", "-c", 'printf "time\\n3\\n" > "$COMITY_OUTPUT_RELEASED"')
    ).json
    (cause,) = report["causes"] if setting else report["outputs"]["released"]["causes"]
    assert (cause["code"], report["status"]) == ("obligation_column_missing", None if setting else 0)
    assert (node.materializations, exec_workspace.released.exists()) == ([], False)


def test_recording_is_retried_after_lost_response(
    node: FakeNode, exec_workspace: ExecWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    original = FakeNode._record_materialization

    def reset_connection(self: FakeNode, request: Any) -> Any:
        monkeypatch.setattr(FakeNode, "_record_materialization", original)
        raise ConnectionResetError

    monkeypatch.setattr(FakeNode, "_record_materialization", reset_connection)
    result = exec_workspace.run("--wait", 40)
    assert (result.status, exec_workspace.released.exists()) == (0, True), result.errors
    assert "Waiting up to 60 s for the node, to record the step's result" in result.errors
