"""Tests the lifecycle of `comity.step` with a real node: decisions, errors, retries, and records."""

from __future__ import annotations

import errno
import importlib
import json
import os
import pickle
import signal
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pandas as pd
import pytest

import comity
from comity.node.client import CodedReason, NotPermittedError
from comity.node.messages.catalog import load_catalog
from fake_node import create_fake_node_directory
from in_process_nodes import DEADLINE_S
from lineage_events import list_dataset_names, validate_event
from script_clinic import NAMES, build_patients_table, read_all_files, run_copy_step, run_source_step
from study_coalitions import NORTH, create_approver

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.xdist_group("step_course"),
    pytest.mark.usefixtures("clinic"),
]


def capture_error(kind, work, *arguments, **options):
    """The error of some work, as another process gets it."""
    with pytest.raises(kind) as raised:
        work(*arguments, **options)
    error = raised.value
    passed = pickle.loads(pickle.dumps(error))  # noqa: S301  the test's own
    assert (type(passed), str(passed), passed.causes) == (type(error), str(error), error.causes)
    assert (passed.needs, passed.intent, passed.outcome) == (error.needs, error.intent, error.outcome)
    return passed


def run_in_step(work, **options):
    with comity.step(**{"inputs": ["patients"], "outputs": ["released"], **options}) as step:
        work(step)
    return step


def test_domain_qualified_local_asset_is_read_and_verified():
    assert "your own domain" in str(capture_error(comity.StepRefused, run_source_step, "v2.0/orders"))
    for name in (f"{NORTH}/v2.0/orders", f"{NORTH}/own/orders"):
        run_source_step(name)
        with comity.step(inputs=[name], wait_max_s=1) as step:
            assert len(step.read(name)) == 3
    build_patients_table().head(1).to_parquet(f"data/{name}.parquet")
    assert capture_error(comity.ReadRefused, run_copy_step, name, "own/again").codes == ["content_changed"]


def test_step_versions_match_node_records(clinic, caplog):
    step = run_copy_step("patients", "released", revision="abc123")
    version = clinic.node.get_latest_version("released")
    assert step.versions == [comity.Version("released", "", version["actuation"], 3, ("days",), ("name",), 0)]
    assert (step.outcome, [cause.code for cause in step.causes]) == ("restrict", ["names_stay"])
    assert (version["rows"], version["columns"], version["columns_withheld"]) == (3, ["days"], ["name"])
    assert "name" in caplog.text
    assert not any(NAMES[0].encode() in data for name, data in read_all_files().items() if "released" in name)


# Decisions


def test_deferred_step_proceeds_after_approval(clinic):
    deferral = capture_error(comity.StepDeferred, run_copy_step, "patients", "own/approved", wait_max_s=1)
    assert [need.code for need in deferral.needs] == ["approval"]
    assert "officer" in deferral.needs[0].describe()
    assert not Path("data/own/approved.parquet").exists()
    create_approver(clinic.node, clinic.coalition)(deferral.intent)
    step = run_copy_step("patients", "own/approved", wait_max_s=DEADLINE_S)
    assert (step.intent, len(step.versions)) == (deferral.intent, 1)


@pytest.mark.parametrize("outputs", [["own/refused"], ["released", "own/refused"]])
def test_refused_step_does_not_run_block(outputs):
    refused = capture_error(
        comity.StepRefused, run_in_step, lambda _: pytest.fail("the block runs"), outputs=outputs
    )
    assert (refused.outcome, refused.codes[0]) == ("refuse", "not_wanted")
    assert refused.causes[0].rule
    assert refused.causes[0].describe() in str(refused)


@pytest.mark.quick
def test_missing_input_and_unavailable_node_raise_specific_errors(tmp_path):
    capture_error(comity.InputMissing, run_copy_step, "own/never_made", "released")
    capture_error(comity.InputMissing, run_copy_step, "patients", "released", store="elsewhere")
    refusal = capture_error(comity.StepRefused, run_source_step, "free", home=tmp_path)
    assert (refusal.codes, refusal.retryable) == (["config_wrong"], False)
    with create_fake_node_directory() as stopped:
        assert capture_error(comity.NodeUnavailable, run_source_step, "free", home=stopped).retryable


@pytest.mark.parametrize(
    ("replaced", "kind"), [("own/source", "ReadRefused"), ("own/target", "WriteRefused")]
)
def test_conflict_with_concurrent_run_is_retryable(replaced, kind):
    def work(step):
        run_source_step(replaced, build_patients_table().head(1))
        step.write("own/target", step.read("own/source"))

    run_source_step("own/source")
    assert capture_error(
        getattr(comity, kind), run_in_step, work, inputs=["own/source"], outputs=["own/target"]
    ).retryable


@pytest.mark.parametrize("mode", ["append", "overwrite"])
def test_error_after_append_is_not_retryable(mode):
    name = f"own/saved_by_{mode}"
    rows = []

    def work(step):
        step.write(name, build_patients_table())
        run_source_step(name)

    asset = comity.Asset(name, save=rows.append, load=lambda: rows[-1], write_mode=mode)
    error = capture_error(comity.WriteRefused, run_in_step, work, inputs=[], outputs=[asset])
    assert (len(rows), error.codes, error.retryable) == (1, ["slot_taken"], mode == "overwrite")


def test_concurrent_runs_of_same_step_succeed_or_are_retryable():
    def attempt(run):
        try:
            run_in_step(
                lambda step: step.write("own/together", build_patients_table()),
                inputs=[],
                outputs=["own/together"],
                run=run,
            )
        except comity.StepError as error:
            return error.retryable
        return True

    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(attempt, "abcd"))


@pytest.mark.quick
def test_every_blocking_cause_declares_whether_it_is_retryable():
    stopping_causes = [
        page
        for listed in load_catalog().values()
        for page in listed
        if page.family in ("cause", "node", "bridge")
    ]
    assert {page.effect for page in stopping_causes if page.retryable is None} == {"explains", "restricts"}
    assert NotPermittedError("", code="permit_of_another_run").retryable
    for codes, is_retryable in (
        (["intent_expired"], True),
        (["intent_expired", "credential_revoked"], False),
        (["owner_silent"], False),
    ):
        assert comity.StepRefused("", list(map(CodedReason, codes))).retryable == is_retryable


@pytest.mark.quick
@pytest.mark.parametrize("number", [errno.ESTALE, errno.EACCES])
def test_disk_outage_is_retryable_but_permission_error_is_not(monkeypatch, number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    def work():
        with comity.step(outputs=["own/unwritten"]) as step, monkeypatch.context() as patch:
            patch.setattr(os, "fsync", fail)
            step.write("own/unwritten", build_patients_table())

    assert capture_error(comity.WriteRefused, work).retryable == (number == errno.ESTALE)


@pytest.mark.quick
def test_worker_connects_over_tls_and_is_limited_to_token_scope(clinic, monkeypatch):
    issued = clinic.node.comity("worker", "issue", "scripts", "--asset", "released", "--asset", "patients")
    monkeypatch.delenv("COMITY_HOME")
    for name, value in issued["variables"].items():
        monkeypatch.setenv(name, value)
    assert (
        run_copy_step("patients", "released").versions[0].record
        == clinic.node.get_latest_version("released")["actuation"]
    )
    capture_error(comity.StepRefused, run_copy_step, "patients", "out/other")


# Blocks that fail


@pytest.mark.parametrize("store", ["data", "study.duckdb"])
def test_exception_in_block_keeps_previous_version(clinic, store):
    before = run_source_step("own/kept", store=store).versions[0].record
    files_before = read_all_files().keys()

    def work():
        with comity.step(outputs=["own/kept"], store=store) as step:
            step.write("own/kept", pd.DataFrame({"staged": [1]}))
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        work()
    assert (clinic.node.get_latest_version("own/kept")["actuation"], read_all_files().keys()) == (
        before,
        files_before,
    )
    with comity.step(inputs=["own/kept"], store=store) as step:
        assert step.read("own/kept").equals(build_patients_table())


def test_killed_step_records_nothing_and_staged_files_are_cleaned_up(clinic):
    before = run_copy_step("patients", "released").versions[0].record
    program = """
import os, comity
with comity.step(inputs=["patients"], outputs=["released"]) as step:
    step.write("released", step.read("patients").head(1))
    os.kill(os.getpid(), 9)
"""
    files_before = read_all_files()
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -signal.SIGKILL
    assert clinic.node.get_latest_version("released")["actuation"] == before
    staged = read_all_files().keys() - files_before.keys()
    assert staged
    assert not any(NAMES[0].encode() in read_all_files()[name] for name in staged)
    with comity.step(inputs=["released"]) as step:
        assert len(step.read("released")) == 3
    run_copy_step("patients", "released")
    assert not staged & read_all_files().keys()


@pytest.mark.parametrize("second", ["staged", "saved"])
def test_no_staged_output_is_recorded_if_another_fails_validation(clinic, second):
    before = run_copy_step("patients", "out/first").versions[0].record
    other = {
        "staged": comity.Asset("out/second", subject="absent"),
        "saved": comity.Asset("out/second", load=build_patients_table, save=id),
    }[second]
    files_before = read_all_files()

    def work(step):
        step.write("out/first", step.read("patients").head(1))
        step.write("out/second", step.read("patients"))

    capture_error(comity.WriteRefused, run_in_step, work, outputs=["out/first", other])
    assert (clinic.node.get_latest_version("out/first")["actuation"], read_all_files()) == (
        before,
        files_before,
    )


@pytest.mark.quick
def test_exception_in_block_gets_note_about_withheld_column():
    run_copy_step("patients", "released")
    with pytest.raises(KeyError) as raised, comity.step(inputs=["released"], outputs=["out/next"]) as step:
        step.read("released")["name"]
    assert "name" in raised.value.__notes__[0]


@pytest.mark.quick
def test_last_write_wins_and_unwritten_output_is_skipped(caplog):
    with comity.step(outputs=["own/twice", "own/unwritten"]) as step:
        step.write("own/twice", build_patients_table())
        step.write("own/twice", build_patients_table().head(1))
        assert not Path("data/own/twice.parquet").exists()
    assert [(version.asset, version.rows) for version in step.versions] == [("own/twice", 1)]
    assert "did not write own/unwritten" in caplog.text


# Inputs


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("use", ["read", "not read", "read, and the refusal is caught"])
def test_tampered_input_prevents_committing_output(use):
    build_patients_table().head(2).to_parquet("data/patients.parquet")

    def work(step):
        if use == "read":
            step.read("patients")
        elif use != "not read":
            with pytest.raises(comity.ReadRefused):
                step.read("patients")
        step.write("released", build_patients_table())

    capture_error(comity.ReadRefused, run_in_step, work)
    assert not Path("data/released.parquet").exists()


def test_lineage_references_version_read_when_input_is_rewritten(clinic):
    read = clinic.node.get_latest_version("patients")["actuation"]
    with comity.step(inputs=["patients"], outputs=["released"]) as step:
        table = step.read("patients")
        newer = run_source_step("patients", build_patients_table().head(1)).versions[0].record
        with pytest.raises(comity.ReadRefused):
            step.read("patients")
        step.write("released", table)
    lineage = {version["actuation"] for version in clinic.node.reader().get_lineage("released")["actuations"]}
    assert (read in lineage, newer in lineage) == (True, False)


@pytest.mark.parametrize("store", ["data", "study.duckdb"])
def test_asset_can_be_both_input_and_output(store):
    run_source_step("own/log", store=store)
    for rows in (6, 12):
        with comity.step(inputs=["own/log"], outputs=["own/log"], store=store) as step:
            step.write("own/log", pd.concat([step.read("own/log")] * 2, ignore_index=True))
            assert len(step.read("own/log")) == rows / 2
        assert step.versions[0].rows == rows


@pytest.mark.quick
def test_read_only_step_verifies_inputs():
    with comity.step(inputs=["patients"]) as step:
        assert step.read("patients").equals(build_patients_table())
        build_patients_table().head(1).to_parquet("data/patients.parquet")
        with pytest.raises(comity.ReadRefused):
            step.read("patients")
    assert step.versions == []


# Orchestrators


def test_task_can_rerun_with_same_run_id_after_failure_or_success(clinic):
    def task(rows):
        names = {"job": "my dag.v2", "run": "manual__2026-01-01T00:00:00.123+00:00"}
        with comity.step(inputs=["patients"], outputs=["released"], **names) as step:
            step.write("released", step.read("patients").head(rows))
            _ = 1 / rows
        return step.versions[0]

    with pytest.raises(ZeroDivisionError):
        task(0)
    versions = [task(1), task(2), task(2)]
    run_source_step("patients", build_patients_table().head(1))
    versions.append(task(3))
    assert [version.rows for version in versions] == [1, 2, 2, 1]
    assert len({version.record for version in versions}) == 4
    assert clinic.node.get_latest_version("released")["actuation"] == versions[-1].record


def test_steps_run_concurrently_in_threads():
    def work(number):
        asset = comity.Asset(f"out/t{number}", store="data" if number % 2 else "study.duckdb")
        return run_copy_step("patients", asset).versions[0]

    with ThreadPoolExecutor(6) as pool:
        assert [version.columns for version in pool.map(work, range(6))] == [("days",)] * 6


def open_as(descriptor):
    try:
        return str(descriptor.readlink())
    except OSError:
        return ""


def test_repeated_steps_do_not_slow_down_or_leak_file_descriptors(thorough):
    durations = []
    for _ in range(200 if thorough else 12):
        start_time = time.thread_time()
        run_copy_step("patients", "released")
        durations.append(time.thread_time() - start_time)
    print(f"CPU seconds of the first and last steps: {durations[:5]} {durations[-5:]}")  # noqa: T201  for `pytest -s`
    assert min(durations[-5:]) < 3 * min(durations[:5])
    assert not [file for file in Path("/proc/self/fd").iterdir() if str(Path.cwd()) in open_as(file)]


# Assets for which no policy is enforced


@pytest.mark.quick
def test_ungoverned_asset_is_written_unrestricted_without_record():
    step = run_source_step("free")
    assert (step.outcome, step.intent, step.versions) == ("ungoverned", "", [])
    assert read_all_files("data").keys() >= {"data/free.parquet"}
    assert run_copy_step("free", "own/from_free").versions[0].columns == ("name", "days")


@pytest.mark.quick
def test_ungoverned_output_of_governed_step_is_recorded():
    with comity.step(inputs=["patients"], outputs=["released", "free"]) as step:
        step.write("released", step.read("patients"))
        step.write("free", step.read("patients"))
    columns_by_asset = {version.asset: version.columns for version in step.versions}
    assert columns_by_asset == {"released": ("days",), "free": ("name", "days")}


def test_asset_in_audit_mode_is_written_unrestricted_and_reported(clinic):
    clinic.node.comity("audit-mode", "start", "out/watched")
    assert run_copy_step("patients", "out/watched").outcome == "ungoverned"
    assert pd.read_parquet("data/out/watched.parquet").equals(build_patients_table())
    report = clinic.node.run_for_output("audit-mode", "report")
    assert f"{NORTH}/out/watched" in report
    assert "restrict, 1 run" in report
    with comity.step(inputs=["patients"], outputs=["released", "out/watched"]) as step:
        step.write("released", step.read("patients"))
    assert step.versions[0].columns == ("days",)


# Previews and ways


@pytest.mark.parametrize("preview_source", ["variable", "option"])
def test_preview_does_not_overwrite_production_data(clinic, monkeypatch, preview_source):
    clinic.node.comity("preview", "start", preview_source, "--class", "data-steward")
    options = {"credential": f"preview/{preview_source}"} if preview_source == "option" else {}
    if not options:
        monkeypatch.setenv("COMITY_PREVIEW", preview_source)
    files_before = read_all_files()
    saved_tables = []
    run_copy_step("patients", "released", **options)
    run_copy_step("released", comity.Asset("out/file", file="data/export.csv"), **options)
    for asset in (comity.Asset("out/saved", load=build_patients_table, save=saved_tables.append), "free"):
        assert capture_error(comity.StepRefused, run_source_step, asset, **options).codes == [
            "preview_not_apart"
        ]
    assert {
        name: data
        for name, data in read_all_files().items()
        if f".apart/preview/{preview_source}/" not in name
    } == files_before
    assert not saved_tables


def test_dry_run_stores_nothing_and_sample_is_stored_separately(clinic, caplog):
    def create_mode_options(name):
        issue_arguments = (
            "credential",
            "issue",
            "--kind",
            "automation",
            "--node-key",
            "--class",
            "data-steward",
        )
        issued = clinic.node.comity(
            *issue_arguments, "--subject", f"automation/{name}", "--environment", f"preview/{name}"
        )
        return {"purpose": name, "credential": issued["record"]}

    dry_run = create_mode_options("dry_run")
    sampled_options = create_mode_options("sampled")
    files_before = read_all_files()
    table = pd.DataFrame({"days": range(3_000)})
    saved_tables = []
    run_source_step("own/tried", table, **dry_run)
    assert read_all_files() == files_before
    assert "does not replace" in caplog.text
    assert run_source_step("own/tried", table, **sampled_options).versions[0].rows == 1_000
    assert len(pd.read_parquet("data/.apart/sampled/own/tried.parquet")) == 1_000
    assert not Path("data/own/tried.parquet").exists()
    capture_error(
        comity.StepRefused,
        run_source_step,
        comity.Asset("own/tried", load=build_patients_table, save=saved_tables.append),
        **dry_run,
    )
    assert not saved_tables


# Looking back


def test_reports_about_python_step_do_not_assume_dagster(clinic):
    run = str(uuid.uuid4())
    step = run_copy_step("patients", "out/told", job="told", run=run)
    errors = [
        capture_error(comity.StepRefused, run_copy_step, "patients", "own/refused"),
        capture_error(comity.StepDeferred, run_source_step, "own/approved", wait_max_s=0.05),
        capture_error(comity.InputMissing, run_copy_step, "own/never_made", "out/told_not"),
    ]
    build_patients_table().head(1).to_parquet("data/patients.parquet")
    errors.append(capture_error(comity.ReadRefused, run_copy_step, "patients", "out/told_not"))
    targets = [
        "out/told",
        "out/told_not",
        "own/refused",
        "own/approved",
        step.intent,
        step.versions[0].record,
    ]
    outputs = [clinic.node.run_for_output("why", name, status=None) for name in targets]
    outputs += [
        clinic.node.run_for_output("lineage", "show", "out/told"),
        clinic.node.run_for_output("audit", "--out", "report"),
    ]
    assert step.versions[0].record in Path("report/decisions.jsonl").read_text()
    assert "name" in outputs[0]
    text = "\n".join(map(str, [*outputs, *errors])).replace("automation/dagster", "")
    assert "dagster" not in text.replace("In a Dagster or dbt project, you can instead", "").lower()


def test_step_emits_openlineage_start_and_complete_events(clinic):
    run_copy_step("patients", "out/posted", job="posted")
    events = []
    while len(events) < 2:
        event = validate_event(json.loads(clinic.lineage.accepted_requests.get(timeout=DEADLINE_S)[1]))
        events += [event] * ("posted" in event["job"]["name"])
    assert [event["eventType"] for event in events] == ["START", "COMPLETE"]
    assert list_dataset_names(events[1]["inputs"])[0][1].endswith("patients.parquet")
    assert "dagster" not in json.dumps(events).lower().replace("automation/dagster", "")


# Code


@pytest.fixture
def module(tmp_path, monkeypatch):
    """A module of a project, which the test may edit."""
    (tmp_path / "edited_task.py").write_text(
        "import comity, script_clinic\n"
        "def work(meanwhile=int):\n"
        "    with comity.step(outputs=['own/edited']) as step:\n"
        "        step.write('own/edited', script_clinic.build_patients_table())\n"
        "        meanwhile()\n"
        "    return step\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("edited_task")
    del sys.modules["edited_task"]


def edit(module):
    with Path(module.__file__).open("a") as file:
        file.write("# edited\n")


def test_edited_module_is_refused_until_reloaded(module):
    module.work()
    edit(module)
    with pytest.raises(comity.ConfigError, match="reload the module"):
        module.work()
    assert importlib.reload(module).work().versions


@pytest.mark.quick
def test_output_is_discarded_if_code_changes_during_block(module):
    assert capture_error(comity.WriteRefused, module.work, lambda: edit(module)).codes == ["context_drifted"]
    assert not Path("data/own/edited.parquet").exists()


@pytest.mark.quick
@pytest.mark.parametrize("namespace", [{}, {"In": [""]}, {"__file__": "<stdin>"}])
@pytest.mark.mostly_slow(3)
def test_intent_of_interactive_code_changes_with_its_source(namespace):
    def get_deferred_intent(days):
        cell = f"with comity.step(outputs=['own/approved'], wait_max_s=0.05): days = {days}"
        cell_globals = {"comity": comity, **namespace} | ({"In": ["", cell]} if "In" in namespace else {})
        return capture_error(comity.StepDeferred, exec, cell, cell_globals).intent

    assert get_deferred_intent(1) == get_deferred_intent(1) != get_deferred_intent(2)


# Wrong options


@pytest.mark.quick
def test_invalid_options_raise_descriptive_errors():
    asset = comity.Asset
    one_file = {"file": "out.csv"}
    invalid_calls = [
        ("at least one input or output", comity.step),
        ("must be a list", lambda: comity.step(inputs={"patients": "p.csv"})),
        ("more than once", lambda: comity.step(outputs=["released", asset("released")])),
        ("Expected strings", lambda: comity.step(outputs=[Path("released")])),
        ("wait_max_s", lambda: run_source_step("released", wait_max_s=-1)),
        ("not both", lambda: run_source_step("released", credential="a", ticket="b")),
        ("s3:", lambda: run_source_step("released", store="s3://bucket/data")),
        ("not a directory", lambda: run_source_step("released", code_root="absent")),
        ("Expected strings", lambda: run_source_step("released", purpose=["study"])),
        ("more than one location", lambda: asset("released", file="a.csv", store="data")),
        ("`save` without `load`", lambda: asset("released", save=print)),
        ("`load` without `save`", lambda: run_source_step(asset("released", load=build_patients_table))),
        (r"\.parquet or \.csv", lambda: asset("released", file="a.xlsx")),
        ("Expected a list", lambda: asset("released", columns="days")),
        ("Expected a list", lambda: asset("released", sources={"initial": "name"})),
        (
            "the same file",
            lambda: run_in_step(id, outputs=[asset("out/a", **one_file), asset("out/b", **one_file)]),
        ),
        ("Add it to inputs", lambda: run_in_step(lambda step: step.read("released"))),
        (
            "Add it to outputs",
            lambda: run_in_step(lambda step: step.write("patients", build_patients_table())),
        ),
        ("table class", lambda: run_in_step(lambda step: step.read("patients", dict))),
        ("has already exited", lambda: run_in_step(id).read("patients")),
    ]
    for message, work in invalid_calls:
        with pytest.raises(comity.ConfigError, match=message):
            work()


@pytest.mark.parametrize("value", [None, [1]])
def test_writing_non_table_value_is_refused(value):
    refused = capture_error(comity.WriteRefused, run_in_step, lambda step: step.write("released", value))
    assert refused.codes == ["not_a_table"]
    assert "IO manager" not in str(refused)
    assert "return" not in str(refused).lower()
