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


def only_time_is_listed(form: StepRequest) -> StepResponse:
    answer = decide_execute(form)
    return replace(answer, outputs=[replace(each, columns=["time"]) for each in answer.outputs])


def test_reports_dropped_column_not_listed_in_policy(node: FakeNode, bench: ExecWorkspace) -> None:
    node.otherwise = only_time_is_listed
    done = bench.run()
    assert "dropped column 'sex' (not listed in `columns` in the policy entry for released)" in done.errors
    assert (done.status, bench.released.read_text()) == (0, "time\n1\n2\n3\n")


def test_report_includes_withheld_columns_and_rows(node: FakeNode, bench: ExecWorkspace) -> None:
    node.otherwise = make_restrict_decider(["time"], BY_SEX)
    report = bench.run("--json").json
    assert find_type_mismatches("ExecReport", report) == []
    made = report["outputs"]["released"]
    assert (made["columns_withheld"], made["rows_withheld"]) == (["sex"], 1)
    assert "To see the rule, run `comity why released`" in made["changes"][0]
    assert made["changes"][1:] == ["filtered out 1 row, because the permit requires min_group on 'sex'"]


@pytest.mark.parametrize("setting", ["", 'beyond_permit = "discard"'])
def test_output_missing_group_column_is_not_recorded(
    node: FakeNode, bench: ExecWorkspace, setting: str
) -> None:
    node.otherwise = make_restrict_decider(["time"], BY_SEX)
    bench.intent.write_text(bench.intent.read_text() + setting)
    report = bench.run(
        "--json", command=("sh", "-c", 'printf "time\\n3\\n" > "$COMITY_OUTPUT_RELEASED"')
    ).json
    (cause,) = report["causes"] if setting else report["outputs"]["released"]["causes"]
    assert (cause["code"], report["status"]) == ("obligation_column_missing", None if setting else 0)
    assert (node.materializations, bench.released.exists()) == ([], False)


def test_recording_is_retried_after_lost_response(
    node: FakeNode, bench: ExecWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = FakeNode._actuate

    def ends(self: FakeNode, form: Any) -> Any:
        monkeypatch.setattr(FakeNode, "_actuate", answer)
        raise ConnectionResetError

    monkeypatch.setattr(FakeNode, "_actuate", ends)
    done = bench.run("--wait", 40)
    assert (done.status, bench.released.exists()) == (0, True), done.errors
    assert "Waiting up to 60 s for the node, to record the step's result" in done.errors
