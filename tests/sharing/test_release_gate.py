"""Tests that a node shares only files that it has checked itself, whatever a pipeline uploads or reports."""

import base64
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import Queue

import pytest

import comity
from agents import update_node_config
from comity.node.client.runner_pipe import JobProcess
from comity.node.node_dir.shared_files import SharedFileStore
from direct_uploads import (
    ADDRESS,
    EXPORT,
    GOOD,
    DirectWrite,
    build_bad_files,
    get_error_code,
    to_csv,
    to_parquet,
)
from shared_study import create_shared_study
from study_coalitions import back_up_node, build_policy_toml

pytestmark = pytest.mark.slow


def build_policy(entry=EXPORT):
    return build_policy_toml({"*/released": entry, "*/pooled": "open", "*/**": "open"})


def list_read_errors(study, **options):
    with pytest.raises(comity.StepError) as caught:
        study.read(**options)
    return caught.value.codes


def get_status(study):
    """Return the latest version's check according to `share` and `why`, and the doctor's verdicts on shares."""
    (share,) = study.north.comity("share")
    assert study.north.comity("why", "released", status=None).get("share_check") == share["check"]
    findings = study.north.comity("node", "doctor", status=None)["checks"]
    return share["check"], [finding["verdict"] for finding in findings if finding["check"] == "shares"]


@pytest.mark.parametrize("top", ["", 'sealed = ["outgoing"]\n'])
def test_bad_files_are_rejected_and_partner_keeps_previous_version(study_harness, top):
    study = create_shared_study(study_harness, top + build_policy(), check_shares="required")
    back_up_node(study.north)
    study.release(GOOD.assign(email=ADDRESS, name="Ann", id=[1001, 1002]))
    previous = study.read()
    write = DirectWrite(study.north.bridge)
    files = build_bad_files()
    assert {name: get_error_code(write.upload, file[0]) for name, file in files.items()} == {
        name: file[1] for name, file in files.items()
    }
    if top:
        assert get_error_code(write.upload, to_parquet(GOOD), encrypts=False) == "transfer_broken"
    assert study.list_shared_generations() == ["1"]
    assert study.read().equals(previous)
    assert get_status(study) == ("full", ["ok"])

    assert get_error_code(write.record) == "share_check_failed"
    write.upload(to_csv(GOOD)).record()
    assert study.read().equals(GOOD)

    study.north.comity("share", "released", "--stop")
    study.north.comity("share", "released", "--yes")
    assert (study.list_shared_generations(), get_status(study)[0]) == ([], None)


def test_record_must_describe_the_file_that_its_own_attempt_uploaded(study_harness):
    study = create_shared_study(study_harness, build_policy("open"), check_shares="basic")
    early_write = DirectWrite(study.north.bridge)
    wide_file = to_parquet(GOOD.assign(email=ADDRESS))
    early_write.upload(wide_file)
    # Only the organization's own coalition closes the export.
    study_harness.create_coalition("home", [study.north], build_policy())
    write = DirectWrite(study.north.bridge)
    write.fields = early_write.fields
    assert get_error_code(write.record) == "share_check_failed"
    assert get_error_code(write.upload, wide_file) == "staged_column_not_permitted"

    write.upload(to_parquet(GOOD)).upload(to_parquet(GOOD))
    for claim in ({"columns": ["ward"]}, {"rows": 1, "columns": []}, {"media_type": "text/csv"}, {"size": 1}):
        assert get_error_code(write.record, **claim) == "share_check_failed", claim
    write.record()
    assert study.read().equals(GOOD)

    # A project's own store may lack a column of the file, so the record isn't false.
    write = DirectWrite(study.north.bridge).upload(to_parquet(GOOD))
    response = write.record(
        columns=["ward"],
        digest="11" * 32,
        shared_digest=write.fields["digest"],
        shared_size=write.fields["size"],
    )
    assert [cause.code for cause in response.not_shared] == ["share_check_failed"]
    assert list_read_errors(study) == ["fetch_refused"]


def test_earlier_permit_does_not_outlast_a_stricter_allowlist(study_harness):
    study = create_shared_study(study_harness, build_policy("open"))
    DirectWrite(study.north.bridge, columns=list(GOOD)).upload(to_parquet(GOOD.assign(ward=ADDRESS))).record()
    write = DirectWrite(study.north.bridge)
    study_harness.change_policy(
        "study", [study.north, study.institute], build_policy(f"open\nkeep = {list(GOOD)}")
    )
    assert (list_read_errors(study), get_status(study)) == (["fetch_refused"], ("none", ["warning"]))
    write.upload(to_parquet(GOOD.assign(email=ADDRESS))).record()
    assert study.list_shared_generations() == ["1"]

    DirectWrite(study.north.bridge).upload(to_parquet(GOOD)).record(columns=[], rows=0)
    assert study.read().equals(GOOD)
    study_harness.change_policy(
        "study", [study.north, study.institute], build_policy('open\nkeep = ["ward"]')
    )
    assert list_read_errors(study) == ["fetch_refused"]


def test_required_check_withholds_earlier_files_and_uses_only_the_nodes_harmless_values(
    study_harness, monkeypatch
):
    study = create_shared_study(study_harness, build_policy(), check_shares="basic")
    leaking_frame = GOOD.assign(ward=ADDRESS)
    DirectWrite(study.north.bridge).upload(to_parquet(leaking_frame)).record()
    assert get_status(study) == ("basic", ["ok"])

    update_node_config(study.north, check_shares="required", shares_harmless=(ADDRESS,))
    study_harness.restart(study.north)
    assert (list_read_errors(study), get_status(study)) == (["fetch_refused"], ("basic", ["warning"]))
    DirectWrite(study.north.bridge).upload(to_parquet(leaking_frame)).record()
    assert study.read().equals(leaking_frame)

    monkeypatch.setattr(SharedFileStore, "can_check", property(lambda _: False))
    write = DirectWrite(study.north.bridge)
    assert get_error_code(write.upload, to_parquet(GOOD)) == "share_check_failed"
    assert get_error_code(write.record) == "share_check_failed"


@pytest.mark.parametrize("top", ["", 'sealed = ["outgoing"]\n'])
def test_reader_rejects_unrecorded_columns_from_a_node_that_cannot_check(study_harness, monkeypatch, top):
    monkeypatch.setattr(SharedFileStore, "can_check", False)
    study = create_shared_study(study_harness, top + build_policy(), check_shares="basic")
    back_up_node(study.north)
    for name in ("extra column to_parquet", "extra column to_csv", "named index to_parquet"):
        DirectWrite(study.north.bridge).upload(build_bad_files()[name][0]).record()
        assert list_read_errors(study) == ["columns_not_as_signed"], name
    DirectWrite(study.north.bridge).upload(to_parquet(GOOD.rename(columns=str.upper))).record()
    assert list(study.read()) == ["WARD", "DAYS", "NAME", "ID"]
    assert get_status(study) == ("none", ["warning", "warning"])


def test_reader_rejects_unrecorded_columns_in_an_exchange(study_harness, tmp_path):
    study = create_shared_study(study_harness, build_policy(), shares=False)
    data = build_bad_files()["extra column to_parquet"][0]
    response = DirectWrite(study.north.bridge).upload(data).record()
    (folder := tmp_path / "exchange" / study.north.name).mkdir(parents=True)
    (folder / "released.parquet").write_bytes(data)
    (folder / "released.parquet.comity").write_bytes(base64.b64decode(response.sidecar))
    store = comity.Files(tmp_path / "own", exchange=folder.parent)
    assert list_read_errors(study, store=store) == ["columns_not_as_signed"]


def test_index_that_a_projects_store_drops_is_still_shared(study_harness):
    study = create_shared_study(study_harness, build_policy('outgoing\nkeep = ["ward", "days"]'))
    stored = []
    asset = comity.Asset(
        "released",
        save=lambda table: stored.append(table.reset_index(drop=True)),
        load=lambda: stored[-1],
        write_mode="overwrite",
    )
    study.release(GOOD.set_index("ward"), asset)
    assert study.north.get_latest_version("released")["columns"] == ["days"]
    assert study.read().equals(GOOD[["ward", "days"]])


def test_exports_without_listed_columns_are_checked(study_harness):
    entries = {
        "*/any": 'outgoing\nkeep = ["*"]',
        "*/dropped": 'open\ndrop = ["email"]',
        "*/released": "outgoing",
    }
    study = create_shared_study(study_harness, 'closed = ["outgoing"]\n' + build_policy_toml(entries))
    file = to_parquet(GOOD.assign(email=ADDRESS))
    codes = []
    for name in ("any", "dropped", "released"):
        study.north.comity("share", name, "--yes")
        codes.append(get_error_code(lambda asset: DirectWrite(study.north.bridge, asset).upload(file), name))
    assert codes == ["personal_kept", "staged_column_not_permitted", "export_unlisted"]
    assert study.list_shared_generations() == []


@contextmanager
def pause_check(write):
    """Upload a compliant file, and yield the ID of the suspended process that checks it, with the upload's outcome."""
    start = JobProcess.start
    started = Queue()

    def start_and_suspend(process):
        start(process)
        process._process.send_signal(signal.SIGSTOP)
        started.put(process._process)

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor() as executor:
        patch.setattr(JobProcess, "start", start_and_suspend)
        outcome = executor.submit(get_error_code, write.upload, to_parquet(GOOD))
        process = started.get(timeout=30)
        try:
            yield process.pid, outcome
        finally:
            process.send_signal(signal.SIGCONT)


def test_interrupted_check_exposes_nothing_and_votes_continue(study_harness):
    study = create_shared_study(study_harness, build_policy(), check_shares="required")
    write = DirectWrite(study.north.bridge)
    with pause_check(write) as (pid, outcome):
        assert study.institute.step("other").outcome == "execute"
        os.kill(pid, signal.SIGKILL)
        assert outcome.result() == "share_check_failed"
    with pause_check(write) as (_, outcome):
        study_harness.restart(study.north)
        assert outcome.result()
    assert [path.suffix for path in (study.north.home / "shared").glob("*/*/*")] == [".part"]

    write = DirectWrite(study.north.bridge)
    with pause_check(write) as (_, outcome):
        write.record()
        assert list_read_errors(study) == ["shared_file_missing"]
    assert outcome.result()
    assert study.list_shared_generations() == []
