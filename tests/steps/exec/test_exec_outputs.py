"""Tests that `comity exec` commits or discards each output independently and reports every result."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import pytest

from comity.node.client import CodedReason, StartRequest, StartResponse
from exec_runs import INTENT, ExecWorkspace
from fake_node import (
    MEMBER,
    DecisionFunction,
    FakeNode,
    ScriptedApiError,
    decide_execute,
    decide_ungoverned,
    make_restrict_decider,
)
from response_types import find_type_mismatches

pytestmark = pytest.mark.xdist_group("exec")

THREE = "".join(
    f'\n[outputs.{name}]\nasset = "{name}"\nfile = "own/{name}.csv"\nformat = "csv"\n'
    for name in ("released", "second", "third")
)
"""Outputs of an intent file, in the order in which they are settled."""


def configure_three_outputs(workspace: ExecWorkspace, second: str = "open(p, 'w').write('n\\n2\\n')") -> None:
    """Have the command write three outputs, the second one by a line of its own with `p` for its place."""
    workspace.intent.write_text(INTENT.partition("[outputs")[0] + THREE)
    workspace.work.write_text(
        "import os\n"
        "for name in ('RELEASED', 'THIRD'):\n"
        "    open(os.environ['COMITY_OUTPUT_' + name], 'w').write('n\\n1\\n')\n"
        f"p = os.environ['COMITY_OUTPUT_SECOND']\n{second}\n"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "write_line",
    [
        "os.symlink(os.environ['COMITY_INPUT_PATIENTS'], p)",
        "os.mkdir(p); open(p + '/part-0', 'w').write('n')",
        "os.mkfifo(p)",
        "open(p, 'w').truncate(5 * 2**30)",
    ],
)
def test_non_regular_file_is_discarded_and_other_outputs_are_committed(
    node: FakeNode, exec_workspace: ExecWorkspace, write_line: str
) -> None:
    configure_three_outputs(exec_workspace, write_line)
    result = exec_workspace.run("--json")
    assert find_type_mismatches("ExecReport", result.json) == []
    outputs = result.json["outputs"]
    assert [output["became"] for output in outputs.values()] == ["promoted", "discarded", "promoted"]
    assert (result.status, outputs["second"]["causes"][0]["code"]) == (1, "file_unusable")
    (discard,) = node.discards
    assert (discard.asset, discard.size, discard.causes[0].code) == (f"{MEMBER}/second", 0, "file_unusable")
    assert sorted(path.name for path in exec_workspace.own.glob("*.csv")) == [
        "patients.csv",
        "released.csv",
        "third.csv",
    ]


@pytest.mark.slow
def test_started_outputs_are_not_restarted_when_permit_expires(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    """Each start counts as an attempt."""
    configure_three_outputs(exec_workspace, "")

    def accept_start(request: StartRequest) -> StartResponse:
        return StartResponse("57" * 32, 1)

    def raise_permit_expired(request: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, "permit_expired", "ask again")

    node.starts = [accept_start, raise_permit_expired]
    assert exec_workspace.run("--json", command=("true",)).json["status"] == 0
    starts = [request.asset.rpartition("/")[2] for request in node.list_requests("/v1/starts", StartRequest)]
    assert starts == ["released", "second", "second", "third"]


@pytest.mark.slow
def test_all_outputs_are_reported_when_some_fail_to_record(
    node: FakeNode, exec_workspace: ExecWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure_three_outputs(exec_workspace)
    original = FakeNode._record_materialization

    def fail_to_record(self: FakeNode, request: Any) -> Any:
        if request.asset.endswith("/second"):
            raise ScriptedApiError(503, "no_quorum")
        if request.asset.endswith("/third"):
            raise ScriptedApiError(409, "adverse_held")
        return original(self, request)

    monkeypatch.setattr(FakeNode, "_record_materialization", fail_to_record)
    result = exec_workspace.run("--json")
    outcomes = {name: output["became"] for name, output in result.json["outputs"].items()}
    assert outcomes == {"released": "promoted", "second": "unanswered", "third": "not_recorded"}
    assert result.status == 1
    assert [(request.asset, request.causes[0].code) for request in node.discards] == [
        (f"{MEMBER}/third", "adverse_held")
    ], "the records say why nothing came of the work"
    assert any(path.name.startswith("second.csv.") for path in exec_workspace.list_staged_files()), (
        "it may be recorded"
    )


@pytest.mark.slow
def test_output_that_cannot_be_moved_is_reported_with_its_record(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    blocking_path = str(exec_workspace.own / "second.csv" / "in the way")
    configure_three_outputs(exec_workspace, f"open(p, 'w').write('n\\n2\\n'); os.makedirs({blocking_path!r})")
    result = exec_workspace.run("--json")
    second = result.json["outputs"]["second"]
    assert (result.status, second["became"], second["causes"][0]["code"]) == (
        1,
        "not_in_place",
        "file_unusable",
    )
    assert second["actuation"] == node.ledger[f"{MEMBER}/second", ""][1]
    assert result.json["outputs"]["third"]["became"] == "promoted"


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("name", ["second.csv", "second.csv.comity"])
def test_directory_at_output_path_is_rejected_before_start(
    node: FakeNode, exec_workspace: ExecWorkspace, name: str
) -> None:
    configure_three_outputs(exec_workspace)
    (exec_workspace.own / name).mkdir(parents=True)
    result = exec_workspace.run("--json")
    assert result.status == 2
    assert f"{name}, because a directory with that name exists" in result.json["error"]["message"]
    assert node.calls == []


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("leads_to", ["", "pipe", "/proc/self/fd/1"])
def test_pipe_or_symlink_to_pipe_is_not_overwritten(
    node: FakeNode, exec_workspace: ExecWorkspace, leads_to: str
) -> None:
    """As `/dev/null` would be for the whole machine, by somebody who is root and wants no output."""
    configure_three_outputs(exec_workspace)
    os.mkfifo(exec_workspace.own / "pipe")
    second = exec_workspace.own / "second.csv"
    second.symlink_to(leads_to) if leads_to else os.mkfifo(second)
    before = second.lstat().st_ino
    result = exec_workspace.run("--json")
    assert (result.status, node.calls) == (2, [])
    assert "second.csv is a device or pipe" in result.json["error"]["message"]
    assert second.lstat().st_ino == before


@pytest.mark.slow
def test_csv_with_more_cells_than_header_is_discarded(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    """R's `write.table` writes the names of rows so."""
    node.default_decision = make_restrict_decider(["time"])
    exec_workspace.work.write_text(
        "import os\nopen(os.environ['COMITY_OUTPUT_RELEASED'], 'w').write('\"time\"\\n\"patient-17\",1\\n')\n"
    )
    output = exec_workspace.run("--json").json["outputs"]["released"]
    assert (output["became"], output["causes"][0]["code"]) == ("discarded", "not_a_table")
    assert (node.materializations, len(node.discards), exec_workspace.released.exists()) == ([], 1, False)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("sites", [("007", "7", "7.0"), ("", "", "")])
def test_sampled_output_is_grouped_by_values_as_written(
    node: FakeNode, exec_workspace: ExecWorkspace, sites: tuple[str, ...]
) -> None:
    decide = make_restrict_decider(
        ["time", "site"], CodedReason("min_group_rows", {"column": "site", "rows": 3})
    )
    node.default_decision = lambda request: replace(decide(request), way="sampled")
    exec_workspace.intent.write_text(f'{exec_workspace.intent.read_text()}beyond_permit = "discard"')
    text = "time,site\n" + "".join(f"1,{site}\n" for site in sites)
    exec_workspace.work.write_text(
        f"import os\nopen(os.environ['COMITY_OUTPUT_RELEASED'], 'w').write({text!r})\n"
    )
    output = exec_workspace.run("--json").json["outputs"]["released"]
    assert (output["became"], output["causes"][0]["code"]) == ("discarded", "staged_rows_not_permitted")


@pytest.mark.parametrize("decide", [decide_execute, decide_ungoverned])
def test_missing_output_error_explains_expected_path(
    node: FakeNode, exec_workspace: ExecWorkspace, decide: DecisionFunction
) -> None:
    node.default_decision = decide
    result = exec_workspace.run(command=("true",))
    assert result.status == 1
    assert "The command did not write " in result.errors
    assert "to the path in the environment variable COMITY_OUTPUT_RELEASED" in result.errors
    assert f"moves the file to {exec_workspace.released}" in result.errors
    assert "file_missing" not in result.errors
