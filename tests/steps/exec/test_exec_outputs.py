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


def making_three(bench: ExecWorkspace, second: str = "open(p, 'w').write('n\\n2\\n')") -> None:
    """Have the command write three outputs, the second one by a line of its own with `p` for its place."""
    bench.intent.write_text(INTENT.partition("[outputs")[0] + THREE)
    bench.work.write_text(
        "import os\n"
        "for name in ('RELEASED', 'THIRD'):\n"
        "    open(os.environ['COMITY_OUTPUT_' + name], 'w').write('n\\n1\\n')\n"
        f"p = os.environ['COMITY_OUTPUT_SECOND']\n{second}\n"
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "planted",
    [
        "os.symlink(os.environ['COMITY_INPUT_PATIENTS'], p)",
        "os.mkdir(p); open(p + '/part-0', 'w').write('n')",
        "os.mkfifo(p)",
        "open(p, 'w').truncate(5 * 2**30)",
    ],
)
def test_non_regular_file_is_discarded_and_other_outputs_are_committed(
    node: FakeNode, bench: ExecWorkspace, planted: str
) -> None:
    making_three(bench, planted)
    done = bench.run("--json")
    assert find_type_mismatches("ExecReport", done.json) == []
    outputs = done.json["outputs"]
    assert [made["became"] for made in outputs.values()] == ["promoted", "discarded", "promoted"]
    assert (done.status, outputs["second"]["causes"][0]["code"]) == (1, "file_unusable")
    (said,) = node.discards
    assert (said.asset, said.size, said.causes[0].code) == (f"{MEMBER}/second", 0, "file_unusable")
    assert sorted(each.name for each in bench.own.glob("*.csv")) == [
        "patients.csv",
        "released.csv",
        "third.csv",
    ]


@pytest.mark.slow
def test_started_outputs_are_not_restarted_when_permit_expires(node: FakeNode, bench: ExecWorkspace) -> None:
    """Each start counts as an attempt."""
    making_three(bench, "")

    def begun(form: StartRequest) -> StartResponse:
        return StartResponse("57" * 32, 1)

    def lapsed(form: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, "permit_expired", "ask again")

    node.starts = [begun, lapsed]
    assert bench.run("--json", command=("true",)).json["status"] == 0
    starts = [form.asset.rpartition("/")[2] for form in node.list_requests("/v1/starts", StartRequest)]
    assert starts == ["released", "second", "second", "third"]


@pytest.mark.slow
def test_all_outputs_are_reported_when_some_fail_to_record(
    node: FakeNode, bench: ExecWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    making_three(bench)
    answer = FakeNode._actuate

    def silent(self: FakeNode, form: Any) -> Any:
        if form.asset.endswith("/second"):
            raise ScriptedApiError(503, "no_quorum")
        if form.asset.endswith("/third"):
            raise ScriptedApiError(409, "adverse_held")
        return answer(self, form)

    monkeypatch.setattr(FakeNode, "_actuate", silent)
    done = bench.run("--json")
    made = {name: each["became"] for name, each in done.json["outputs"].items()}
    assert made == {"released": "promoted", "second": "unanswered", "third": "not_recorded"}
    assert done.status == 1
    assert [(form.asset, form.causes[0].code) for form in node.discards] == [
        (f"{MEMBER}/third", "adverse_held")
    ], "the records say why nothing came of the work"
    assert any(each.name.startswith("second.csv.") for each in bench.list_staged_files()), (
        "it may be recorded"
    )


@pytest.mark.slow
def test_output_that_cannot_be_moved_is_reported_with_its_record(
    node: FakeNode, bench: ExecWorkspace
) -> None:
    in_the_way = str(bench.own / "second.csv" / "in the way")
    making_three(bench, f"open(p, 'w').write('n\\n2\\n'); os.makedirs({in_the_way!r})")
    done = bench.run("--json")
    second = done.json["outputs"]["second"]
    assert (done.status, second["became"], second["causes"][0]["code"]) == (
        1,
        "not_in_place",
        "file_unusable",
    )
    assert second["actuation"] == node.ledger[f"{MEMBER}/second", ""][1]
    assert done.json["outputs"]["third"]["became"] == "promoted"


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("name", ["second.csv", "second.csv.comity"])
def test_directory_at_output_path_is_rejected_before_start(
    node: FakeNode, bench: ExecWorkspace, name: str
) -> None:
    making_three(bench)
    (bench.own / name).mkdir(parents=True)
    done = bench.run("--json")
    assert done.status == 2
    assert f"{name}, because a directory with that name exists" in done.json["error"]["message"]
    assert node.calls == []


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("leads_to", ["", "pipe", "/proc/self/fd/1"])
def test_pipe_or_symlink_to_pipe_is_not_overwritten(
    node: FakeNode, bench: ExecWorkspace, leads_to: str
) -> None:
    """As `/dev/null` would be for the whole machine, by somebody who is root and wants no output."""
    making_three(bench)
    os.mkfifo(bench.own / "pipe")
    second = bench.own / "second.csv"
    second.symlink_to(leads_to) if leads_to else os.mkfifo(second)
    before = second.lstat().st_ino
    done = bench.run("--json")
    assert (done.status, node.calls) == (2, [])
    assert "second.csv is a device or pipe" in done.json["error"]["message"]
    assert second.lstat().st_ino == before


@pytest.mark.slow
def test_csv_with_more_cells_than_header_is_discarded(node: FakeNode, bench: ExecWorkspace) -> None:
    """R's `write.table` writes the names of rows so."""
    node.otherwise = make_restrict_decider(["time"])
    bench.work.write_text(
        "import os\nopen(os.environ['COMITY_OUTPUT_RELEASED'], 'w').write('\"time\"\\n\"patient-17\",1\\n')\n"
    )
    made = bench.run("--json").json["outputs"]["released"]
    assert (made["became"], made["causes"][0]["code"]) == ("discarded", "not_a_table")
    assert (node.materializations, len(node.discards), bench.released.exists()) == ([], 1, False)


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("sites", [("007", "7", "7.0"), ("", "", "")])
def test_sampled_output_is_grouped_by_values_as_written(
    node: FakeNode, bench: ExecWorkspace, sites: tuple[str, ...]
) -> None:
    decide = make_restrict_decider(
        ["time", "site"], CodedReason("min_group_rows", {"column": "site", "rows": 3})
    )
    node.otherwise = lambda form: replace(decide(form), way="sampled")
    bench.intent.write_text(f'{bench.intent.read_text()}beyond_permit = "discard"')
    text = "time,site\n" + "".join(f"1,{site}\n" for site in sites)
    bench.work.write_text(f"import os\nopen(os.environ['COMITY_OUTPUT_RELEASED'], 'w').write({text!r})\n")
    made = bench.run("--json").json["outputs"]["released"]
    assert (made["became"], made["causes"][0]["code"]) == ("discarded", "staged_rows_not_permitted")


@pytest.mark.parametrize("decide", [decide_execute, decide_ungoverned])
def test_missing_output_error_explains_expected_path(
    node: FakeNode, bench: ExecWorkspace, decide: DecisionFunction
) -> None:
    node.otherwise = decide
    done = bench.run(command=("true",))
    assert done.status == 1
    assert "The command did not write " in done.errors
    assert "to the path in the environment variable COMITY_OUTPUT_RELEASED" in done.errors
    assert f"moves the file to {bench.released}" in done.errors
    assert "file_missing" not in done.errors
