"""Tests how `comity exec` requests a permit, runs a command, and commits or discards its outputs."""

from __future__ import annotations

import hashlib
import json
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from comity.node.client import ReadRequest, RefusalRequest, SourceManifest, StartRequest, StartResponse
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.toml_document import TomlDocument, parse_toml
from comity.steps.exec.command_measurement import (
    explain_unreviewable_source,
    hash_source_for_review,
    is_current_interpreter,
    measure_process,
)
from comity.steps.exec.intent_file import read_plan
from comity.steps.storage.disk.asset_folder import get_sidecar_path, list_earlier_versions
from comity_process import DEVNULL, PIPE, ComityProcess
from exec_runs import INTENT, PATIENTS, WORK_SCRIPT, ExecWorkspace
from fake_node import (
    MEMBER,
    FakeNode,
    ScriptedApiError,
    decide_defer,
    decide_execute,
    decide_refuse,
    decide_ungoverned,
    make_restrict_decider,
)
from in_process_nodes import build_clean_environment

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("exec")]

COLUMNS = ["time", "sex"]


# What is permitted


def test_command_output_is_committed_with_record_and_sidecar(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    result = exec_workspace.run("--json")
    assert result.status == 0, result.errors
    assert exec_workspace.released.read_text() == PATIENTS
    (request,) = node.steps
    assert (request.orchestrator, request.step, request.purpose) == (
        "comity-exec",
        "release",
        "survival_study",
    )
    assert [step_input.asset for step_input in request.inputs] == ["patients"]
    command = [sys.executable, str(exec_workspace.work)]
    assert request.sources == SourceManifest(
        lists := hash_source_for_review(exec_workspace.intent, command), {"released": [0, 1]}
    )
    assert (list(lists[1]), lists == hash_source_for_review(exec_workspace.intent, [*command, "-x"])) == (
        ["work.py"],
        False,
    )
    assert "does not list" in explain_unreviewable_source(
        ["python", str(exec_workspace.patients)], exec_workspace.folder, lists
    )
    (materialization,) = node.materializations
    digest = hashlib.sha256(PATIENTS.encode()).hexdigest()
    assert (
        materialization.digest,
        materialization.rows,
        materialization.columns,
        materialization.media_type,
    ) == (digest, 3, COLUMNS, "text/csv")
    assert json.loads(get_sidecar_path(exec_workspace.released).read_text())["digest"] == digest
    report = result.json
    assert (report["outcome"], report["status"], report["inputs"]) == ("execute", 0, {"patients": "ac" * 32})
    assert report["outputs"]["released"]["became"] == "promoted"
    assert exec_workspace.list_staged_files() == []


@pytest.mark.quick
def test_start_is_recorded_before_command_runs(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    marker = exec_workspace.folder / "ran"
    exec_workspace.work.write_text(f"import pathlib\npathlib.Path({str(marker)!r}).touch()\n")
    seen: list[bool] = []

    def accept_start(request: StartRequest) -> StartResponse:
        seen.append(marker.exists())
        return StartResponse("57" * 32, 1)

    node.starts = [accept_start]
    result = exec_workspace.run()
    assert (seen, marker.exists()) == ([False], True)
    assert result.status == 1
    assert "released: not written" in result.errors


def test_output_violating_permit_is_discarded_and_previous_version_is_kept(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    assert exec_workspace.run().status == 0
    before = exec_workspace.released.read_bytes()
    node.default_decision = make_restrict_decider(["time"])
    exec_workspace.work.write_text(WORK_SCRIPT.replace("(rows)", "(rows + '4,4\\n')"))
    plain = exec_workspace.intent.read_text()
    exec_workspace.intent.write_text(f'{plain}beyond_permit = "discard"')
    result = exec_workspace.run("--json")
    assert result.status == 1
    output = result.json["outputs"]["released"]
    assert (output["became"], output["causes"][0]["code"]) == ("discarded", "staged_column_not_permitted")
    (discard,) = node.discards
    assert [cause.code for cause in discard.causes] == ["staged_column_not_permitted"]
    assert (
        exec_workspace.released.read_bytes(),
        len(node.materializations),
        exec_workspace.list_staged_files(),
    ) == (
        before,
        1,
        [],
    )
    # Without the setting, the output is restricted.
    exec_workspace.intent.write_text(plain)
    assert exec_workspace.run().status == 0
    assert exec_workspace.released.read_text().replace('"', "").split() == ["time", "1", "2", "3", "4"]
    assert [version.read_text() for version in list_earlier_versions(exec_workspace.released)] == [PATIENTS]


def test_command_receives_permitted_columns_in_environment(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    node.default_decision = make_restrict_decider(["time"])
    exec_workspace.work.write_text(
        "import csv, json, os\n"
        "allowed = json.loads(os.environ['COMITY_PERMITTED'])['released']['columns']\n"
        "rows = csv.DictReader(open(os.environ['COMITY_INPUT_PATIENTS']))\n"
        "with open(os.environ['COMITY_OUTPUT_RELEASED'], 'w') as file:\n"
        "    for cells in [allowed, *([row[name] for name in allowed] for row in rows)]:\n"
        "        print(*cells, sep=',', file=file)\n"
    )
    result = exec_workspace.run()
    assert result.status == 0, result.errors
    assert exec_workspace.released.read_text() == "time\n1\n2\n3\n"


@pytest.mark.parametrize("line", ["open(__file__, 'a').write('# more')", "os.unlink(__file__)"])
def test_output_is_discarded_if_code_changes_during_run(
    node: FakeNode, exec_workspace: ExecWorkspace, line: str
) -> None:
    exec_workspace.work.write_text(WORK_SCRIPT + line)
    result = exec_workspace.run("--json")
    assert result.json["outputs"]["released"]["causes"][0]["code"] == "context_drifted"
    assert (len(node.discards), exec_workspace.released.exists()) == (1, False)


def test_output_is_discarded_if_package_is_installed_during_run(
    node: FakeNode, exec_workspace: ExecWorkspace, tmp_path: Path
) -> None:
    (site := tmp_path / "site").mkdir()
    exec_workspace.work.write_text(WORK_SCRIPT + f"import os; os.mkdir({str(site / 'more-1.dist-info')!r})\n")
    arguments = [
        "exec",
        "--home",
        exec_workspace.home,
        "--intent",
        exec_workspace.intent,
        "--",
        sys.executable,
        exec_workspace.work,
    ]
    result = subprocess.run(
        [Path(sys.executable).with_name("comity"), *arguments],
        env=build_clean_environment(PYTHONPATH=f"{site}:{Path(__file__).parents[3] / 'src'}"),
        capture_output=True,
        check=False,
    )
    assert (result.returncode, len(node.discards), exec_workspace.released.exists()) == (1, 1, False), (
        result.stderr
    )


def test_non_tabular_output_is_committed_whole_or_refused(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    text = INTENT.replace('format = "csv"', 'format = "file"\nmedia_type = "application/pdf"')
    exec_workspace.intent.write_text(text)
    assert exec_workspace.run().status == 0
    (materialization,) = node.materializations
    assert (materialization.media_type, materialization.rows, materialization.columns) == (
        "application/pdf",
        0,
        [],
    )
    node.default_decision = make_restrict_decider(["time"])
    result = exec_workspace.run("--json")
    assert (result.status, result.json["status"]) == (1, None)
    assert result.json["causes"][0]["code"] == "restriction_not_enforceable"
    assert len(node.list_requests("/v1/starts", object)) == 1


def test_ungoverned_output_is_written_without_record(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    node.default_decision = decide_ungoverned
    get_sidecar_path(exec_workspace.patients).unlink()
    node.ledger.clear()
    result = exec_workspace.run("--json")
    # A node that does not say which inputs are governed has all of them verified.
    assert (result.status, result.json["causes"][0]["code"]) == (1, "lineage_missing")
    node.default_decision = decide_without_governed_inputs
    result = exec_workspace.run("--json")
    assert result.json["outputs"]["released"]["became"] == "ungoverned"
    assert (exec_workspace.released.read_text(), node.materializations) == (PATIENTS, [])


def decide_without_governed_inputs(request: Any) -> Any:
    return replace(decide_ungoverned(request), governed_inputs=[])


# What is not


def test_refused_step_does_not_start_and_reports_cause(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    votes = {MEMBER: "execute", "clinic-south.example": "refuse"}
    node.default_decision = lambda request: replace(decide_refuse(request), votes=votes)
    result = exec_workspace.run()
    assert result.status == 1
    assert "not started. Outcome: refuse" in result.errors
    assert "the purpose is not allowed" in result.errors
    assert "vote from clinic-south.example: refuse" in result.errors
    assert node.list_requests("/v1/starts", object) == []


@pytest.mark.parametrize("written", [True, False])
def test_writing_other_organizations_asset_is_refused_before_run(
    node: FakeNode, exec_workspace: ExecWorkspace, *, written: bool
) -> None:
    """Also where the node has not said yet whose is what."""
    node.default_decision = decide_ungoverned
    if written:
        node.set_governed_patterns("*/patients")
    exec_workspace.intent.write_text(INTENT.replace('asset = "released"', 'asset = "other.example/summary"'))
    result = exec_workspace.run("--json")
    assert (result.status, result.json["status"], result.json["outcome"]) == (1, None, "refuse")
    assert [cause["code"] for cause in result.json["causes"]] == ["not_the_writer"]
    assert "other.example/summary belongs to another organization" in exec_workspace.run().errors
    assert (node.calls, exec_workspace.released.exists()) == ([], False)


def test_output_accepts_fully_qualified_asset_name(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    node.set_governed_patterns("*/patients")
    exec_workspace.intent.write_text(INTENT.replace('asset = "released"', f'asset = "{MEMBER}/released"'))
    node.default_decision = decide_ungoverned
    exec_workspace.run()
    assert [output.asset for request in node.steps for output in request.outputs] == [f"{MEMBER}/released"]


def test_deferred_step_prints_instructions_and_resumes_with_same_run(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    node.default_decision = decide_defer
    result = exec_workspace.run("--run", "night-7")
    assert result.status == 75
    assert "needs an approval by health/dpo" in result.errors
    assert "--run night-7" in result.errors
    node.default_decision = decide_execute
    assert exec_workspace.run("--run", "night-7").status == 0
    assert [request.run for request in node.steps] == ["night-7", "night-7"]


def test_wait_option_waits_until_deferred_step_is_permitted(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    node.decisions["release"] = [decide_defer, decide_defer, decide_execute]
    result = exec_workspace.run("--wait", 60)
    assert result.status == 0, result.errors
    assert "is waiting for an approval by health/dpo" in result.errors


def test_modified_input_is_refused_before_command_starts(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    exec_workspace.patients.write_text(PATIENTS.replace("1,1", "1,2"))
    result = exec_workspace.run("--json")
    assert (result.status, result.json["status"]) == (1, None)
    assert result.json["causes"][0]["code"] == "digest_differs"
    assert node.list_requests("/v1/starts", object) == []

    def refuse_start(request: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, "store_without_copies")

    node.starts = [refuse_start]
    exec_workspace.patients.write_text(PATIENTS)
    assert exec_workspace.run().status != 0
    # The node is told, for `comity why`.
    refusal_codes = [request.codes for request in node.list_requests("/v1/refusals", RefusalRequest)]
    assert refusal_codes == [["digest_differs"], ["store_without_copies"]]


@pytest.mark.quick
def test_local_refusal_is_distinguished_from_member_votes(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    exec_workspace.patients.write_text(PATIENTS.replace("1,1", "1,2"))
    node.default_decision = lambda request: replace(decide_execute(request), votes={MEMBER: "execute"})
    errors = exec_workspace.run().errors
    assert "was not started. It was permitted, but this machine refused it" in errors
    assert "so the permit was not used (intent " in errors
    assert "vote from" not in errors


def test_command_reads_verified_copy_of_input(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    def swap_input(request: ReadRequest) -> None:
        exec_workspace.patients.write_text("time,sex\n9,9\n")

    node.on_read = swap_input
    assert exec_workspace.run().status == 0
    assert exec_workspace.released.read_text() == PATIENTS


def test_failed_command_commits_nothing_and_propagates_exit_status(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    exec_workspace.work.write_text(WORK_SCRIPT + "raise SystemExit(7)\n")
    result = exec_workspace.run()
    assert result.status == 7
    assert "Nothing was committed" in result.errors
    assert (
        node.materializations,
        node.discards,
        exec_workspace.released.exists(),
        exec_workspace.list_staged_files(),
    ) == (
        [],
        [],
        False,
        [],
    )


def test_command_does_not_start_when_node_is_unavailable(
    exec_workspace: ExecWorkspace, node: FakeNode
) -> None:
    marker = exec_workspace.folder / "ran"
    exec_workspace.work.write_text(f"open({str(marker)!r}, 'w')\n")
    node.status = 503
    node.raw = b'{"code": "no_quorum", "message": "starting"}'
    assert exec_workspace.run().status == 1
    (exec_workspace.home / "node.sock").rename(exec_workspace.home / "gone.sock")
    try:
        assert exec_workspace.run().status == 3
    finally:
        (exec_workspace.home / "gone.sock").rename(exec_workspace.home / "node.sock")
    assert not marker.exists()


@pytest.mark.quick
@pytest.mark.parametrize("reads", [False, True])
def test_expired_permit_is_replaced_only_for_step_without_inputs(
    node: FakeNode, exec_workspace: ExecWorkspace, *, reads: bool
) -> None:
    """What is decided then may rest on newer inputs than those that the command is given."""
    if not reads:
        exec_workspace.intent.write_text(
            INTENT.replace(INTENT[INTENT.index("[inputs") : INTENT.index("[outputs")], "")
        )

    def raise_permit_expired(request: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, "permit_expired", "ask again")

    node.decisions["release"] = [
        decide_execute,
        lambda request: replace(decide_execute(request), intent="cd" * 32),
    ]
    node.starts = [raise_permit_expired]
    result = exec_workspace.run("--json", command=("sh", "-c", 'echo n > "$COMITY_OUTPUT_RELEASED"'))
    if reads:
        assert (result.status, result.json["error"]["code"], node.materializations) == (
            1,
            "permit_expired",
            [],
        )
    else:
        assert (result.status, result.json["intent"]) == (0, "cd" * 32), result.errors
        assert [materialization.intent for materialization in node.materializations] == ["cd" * 32]


def test_missing_program_is_reported_before_contacting_node(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    result = exec_workspace.run(command=("no-such-program",))
    assert (result.status, node.calls) == (2, [])
    assert "no-such-program" in result.errors


# Killed


@pytest.mark.parametrize("phase", ["started", "working", "before the record", "after the record"])
def test_killed_writer_leaves_version_matching_node_record(
    node: FakeNode, exec_workspace: ExecWorkspace, monkeypatch: pytest.MonkeyPatch, phase: str
) -> None:
    assert exec_workspace.run().status == 0
    before = exec_workspace.released.read_text()
    script = WORK_SCRIPT.replace("(rows)", "(rows + '4,4\\n')")
    exec_workspace.work.write_text(script)
    processes: list[ComityProcess] = []

    def kill() -> None:
        if processes:
            processes[0].kill()
            processes[0].wait()

    def kill_during_call(name: str, *, after: bool = False) -> None:
        original = getattr(FakeNode, name)

        def call_and_kill(self: FakeNode, request: Any) -> Any:
            if not processes:
                return original(self, request)
            if after:
                original(self, request)
            kill()
            raise ScriptedApiError(503, "no_quorum")

        monkeypatch.setattr(FakeNode, name, call_and_kill)

    if phase == "working":
        exec_workspace.work.write_text("import os\nos.kill(os.getppid(), 9)\n" + script)
    else:
        kill_during_call(
            "_start" if phase == "started" else "_record_materialization", after=phase == "after the record"
        )
    process = exec_workspace.start("--run", "night-1", stdout=DEVNULL, stderr=DEVNULL)
    processes.append(process)
    process.wait(60)
    processes.clear()
    assert process.returncode == -signal.SIGKILL
    recorded = node.ledger[f"{MEMBER}/released", ""][0]
    new = hashlib.sha256((before + "4,4\n").encode()).hexdigest()
    assert (recorded == new) == (phase == "after the record")
    assert exec_workspace.released.read_text() == before
    if phase == "after the record":
        # Whoever asks next puts in place what was recorded, before anything else.
        node.default_decision = decide_refuse
        assert exec_workspace.run().status == 1
        assert exec_workspace.released.read_text() == before + "4,4\n"
        assert json.loads(get_sidecar_path(exec_workspace.released).read_text())["digest"] == new
        node.default_decision = decide_execute
    exec_workspace.work.write_text(script)
    assert exec_workspace.run("--run", "night-1").status == 0
    assert exec_workspace.released.read_text() == before + "4,4\n"
    assert exec_workspace.list_staged_files() == []


def test_work_directory_of_running_process_is_not_cleaned_up(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    exec_workspace.work.write_text("print('ready', flush=True)\ninput()\n" + WORK_SCRIPT)
    slow_process = exec_workspace.start(stdin=PIPE)
    assert slow_process.stdout is not None
    assert slow_process.stdout.readline() == "ready\n"
    other = exec_workspace.folder / "other.py"
    other.write_text(WORK_SCRIPT)
    assert exec_workspace.run(command=(sys.executable, other)).status == 0
    _, errors = slow_process.communicate("go\n", timeout=60)
    assert slow_process.returncode == 0, errors


# What is measured


@pytest.mark.quick
def test_code_digest_covers_command_and_listed_files(tmp_path: Path) -> None:
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib" / "a.R").write_text("1")
    (tmp_path / "lib" / ".hidden").mkdir()
    first = measure_process(["sh", "-c", "true"], tmp_path, ["lib"])
    assert (first.files, first.context) == (1, None)
    assert measure_process(["sh", "-c", "false"], tmp_path, ["lib"]).digest != first.digest
    (tmp_path / "lib" / "a.R").write_text("2")
    assert measure_process(["sh", "-c", "true"], tmp_path, ["lib"]).digest != first.digest
    with pytest.raises(ConfigError, match="nothing is listed in `code`, but there is no such file"):
        measure_process(["sh"], tmp_path, ["nothing"])


@pytest.mark.quick
def test_oversized_code_directory_is_rejected_without_reading_it_fully(tmp_path: Path) -> None:
    """It may hold data: here more than any memory."""
    with (tmp_path / "data.bin").open("wb") as file:
        file.truncate(2**42)
    with pytest.raises(ConfigError, match=r"data\.bin\)\. List only source files"):
        measure_process(["sh"], tmp_path, ["."])


@pytest.mark.quick
@pytest.mark.parametrize(("linked", "is_same"), [("", True), ("bin", False), ("bin/python", False)])
def test_only_symlink_to_whole_virtualenv_counts_as_current_python(
    tmp_path: Path, linked: str, *, is_same: bool
) -> None:
    link = tmp_path / "venv" / linked
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(Path(sys.prefix, linked))
    assert is_current_interpreter(tmp_path / "venv/bin/python") == is_same


def test_context_is_measured_only_for_current_python_environment(
    node: FakeNode, exec_workspace: ExecWorkspace
) -> None:
    assert is_current_interpreter(Path(sys.executable))
    assert not is_current_interpreter(Path("/bin/sh"))
    exec_workspace.run()
    exec_workspace.run(command=("sh", "-c", 'cp "$COMITY_INPUT_PATIENTS" "$COMITY_OUTPUT_RELEASED"'))
    with_context, without_context = node.steps
    assert with_context.context is not None
    assert with_context.context.code == with_context.code
    assert without_context.context is None


def test_exec_does_not_import_dagster() -> None:
    code = "import sys, comity.steps.exec.governed_process as p\nsys.exit('dagster' in sys.modules)"
    assert subprocess.run([sys.executable, "-P", "-c", code], check=False).returncode == 0


# The intent file


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("step =", "stepp =", "stepp"),
        ('asset = "released"', "asset = 7", "outputs.released.asset"),
        (
            'asset = "released"',
            'asset = "released/"',
            "outputs.released.asset: Invalid asset name 'released/'",
        ),
        (
            'asset = "released"',
            'asset = "/released"',
            "outputs.released.asset: Invalid asset name '/released'",
        ),
        ('asset = "released"', f'asset = "spiffe://{MEMBER}/released"', "Invalid asset name"),
        ('asset = "released"', f'asset = "{MEMBER.title()}/released"', "Invalid asset name"),
        ('asset = "released"', 'asset = "Released"', "'Released' differs from a governed asset's name"),
        (
            'asset = "patients"',
            'asset = "patients/"',
            "inputs.patients.asset: Invalid asset name 'patients/'",
        ),
        ('asset = "patients"', 'asset = "PATIENTS"', "'PATIENTS' differs from a governed asset's name"),
        ("[outputs.released]", "[outputs.Released]", "environment variable"),
        ("[outputs.released]", '[outputs."a=b"]', "environment variable"),
        ('"own/released.csv"', '"own/\\u0000"', "invalid file name"),
        ('"own/released.csv"', '"own/.."', "invalid file name"),
        ('"own/released.csv"', f'"{"x" * 300}"', "file name exceeds"),
        ('format = "csv"', 'format = "xml"', "format"),
        ('format = "csv"', 'format = "file"', "media_type"),
        ('purpose = "survival_study"', 'home = "/"', "command line"),
        ("[inputs", "[[inputs", "inputs"),
    ],
)
def test_intent_file_error_reports_problem_and_line(
    node: FakeNode, exec_workspace: ExecWorkspace, old: str, new: str, message: str
) -> None:
    node.set_governed_patterns("*/patients", f"{MEMBER}/released")
    text = exec_workspace.intent.read_text()
    assert old in text
    exec_workspace.intent.write_text(text.replace(old, new, 1))
    result = exec_workspace.run("--json")
    assert result.status == 2, result.errors
    assert result.json["error"]["code"] == "config_wrong"
    location, _, problem = result.json["error"]["message"].partition(": ")
    assert message in problem
    assert int(location.removeprefix(f"{exec_workspace.intent}:")) > 0
    assert node.calls == []


@pytest.mark.parametrize(
    ("file", "message"),
    [
        ("own/released.csv", "another output"),
        ("lib/../own/released.csv", "another output"),
        ("link/released.csv", "another output"),
        ("own/released.csv.comity", "another output"),
        ("own/patients.csv", "this file is also used as the input"),
        ("lib/../own/patients.csv.comity", "this file is also used as the input"),
        ("own/made_before.csv.comity", "the .comity extension is reserved"),
    ],
)
def test_output_path_colliding_with_another_file_is_rejected(
    node: FakeNode, exec_workspace: ExecWorkspace, file: str, message: str
) -> None:
    (exec_workspace.folder / "lib").mkdir()
    (exec_workspace.folder / "link").symlink_to(exec_workspace.own)
    exec_workspace.intent.write_text(f'{INTENT}\n[outputs.second]\nasset = "second"\nfile = "{file}"\n')
    result = exec_workspace.run()
    assert (result.status, node.calls) == (2, [])
    assert f"outputs.second.file: {message}" in result.errors


def test_asset_can_overwrite_its_own_input_file(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    exec_workspace.intent.write_text(
        INTENT.replace('"released"', '"patients"').replace("released.csv", "patients.csv")
    )
    assert exec_workspace.run().status == 0
    assert node.materializations[0].asset == f"{MEMBER}/patients"


def test_oversized_intent_file_is_rejected(node: FakeNode, exec_workspace: ExecWorkspace) -> None:
    exec_workspace.intent.write_text(INTENT + "#" * 300_000)
    assert exec_workspace.run().status == 2


REQUIRED_FIELDS: dict[str, Any] = {"home": "/h", "folder": "/f", "run": "r", "command": ["true"]}
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20) | st.binary(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=12), inner, max_size=4),
    max_leaves=12,
)
KEYS = st.sampled_from(["step", "outputs", "inputs", "code", "job", "purpose", "wait_s", "ticket", "asset"])
OUTPUT = st.fixed_dictionaries(
    {"asset": st.text(max_size=300), "file": st.text(max_size=300)},
    optional={"format": VALUES, "columns": VALUES, "versions": VALUES, "partition": st.text()},
)


@given(
    st.dictionaries(KEYS, VALUES)
    | st.fixed_dictionaries(
        {
            "step": st.text(min_size=1, max_size=20),
            "outputs": st.dictionaries(st.text(max_size=8) | st.just("a"), OUTPUT),
        }
    )
)
def test_fuzzed_plan_values_parse_or_raise_config_error(values: dict[str, Any]) -> None:
    try:
        plan = read_plan(TomlDocument("intent.toml", "", values | REQUIRED_FIELDS))
    except ConfigError:
        return
    for output in plan.outputs.values():
        path = plan.resolve_path(output.file)
        assert path.name not in ("", ".", "..")
        assert "\0" not in str(path)


@pytest.mark.quick
@example("step = 1\n\u00a0".encode())
@example(b"step = 1\n\r")
@given(
    st.binary(max_size=200)
    | st.text(max_size=200).map(lambda text: (INTENT + text).encode("utf-8", "replace"))
)
def test_fuzzed_intent_file_bytes_parse_or_raise_config_error(data: bytes) -> None:
    try:
        document = parse_toml(data, 262_144, "intent.toml")
        read_plan(replace(document, values=document.values | REQUIRED_FIELDS))
    except ConfigError:
        return


def test_malformed_sidecar_from_node_leaves_output_staged(
    node: FakeNode, exec_workspace: ExecWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    from comity.node.client.step_schemas import MaterializationResponse

    def record_with_invalid_response(self: FakeNode, request: Any) -> MaterializationResponse:
        return MaterializationResponse("aa" * 32, "no base64!")

    monkeypatch.setattr(FakeNode, "_record_materialization", record_with_invalid_response)
    result = exec_workspace.run()
    assert result.status == 1
    assert not exec_workspace.released.exists()
    # The bytes stay beside: what was recorded is put in place when the node says so.
    assert [path for path in exec_workspace.list_staged_files() if path.name.startswith("released.csv.")]
