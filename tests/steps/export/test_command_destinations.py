"""Runs `comity export` as a process against S3 and SFTP servers on loopback, and kills it during the upload."""

import gzip
import hashlib
import io
import json
import signal
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from comity.node.client.recipient_client import fetch_attempts
from comity.node.dev.processes import build_child_env
from comity.steps.export.destinations import upload_file
from comity.steps.export.file_urls import FileUrl
from export_destinations import PREVIOUS, open_destination
from node_barrier import settle
from s3_server import SECRET
from study_coalitions import NORTH, build_policy_toml, run_study_harness

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["s3", "sftp"])]

POLICY = build_policy_toml({"*/exports/vendor": 'outgoing\nkeep = ["ward"]', "*/**": "internal"})
ROWS = 60_000
PERMITTED = pa.table({"ward": ["north wing", "south wing"] * (ROWS // 2)})
SOURCE = PERMITTED.append_column("name", pa.array(["Ada_zq"] * ROWS))
STALL_AFTER_BYTES = 100_000
"""More than the login and the checks send, and less than the exported file."""


@pytest.fixture
def node():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], POLICY, "")
        yield north


@pytest.fixture
def destination(kind, tmp_path):
    pq.write_table(SOURCE, tmp_path / "source.parquet")
    (tmp_path / "staging").mkdir()
    with open_destination(kind, tmp_path) as opened:
        yield opened


def start_export(node, folder, url, source="source.parquet"):
    command = [
        Path(sys.executable).with_name("comity"),
        "export",
        "exports/vendor",
        "--from",
        source,
        "--to",
        url,
    ]
    return subprocess.Popen(
        [*command, "--home", node.home, "--json"],
        cwd=folder,
        env=build_child_env(TMPDIR=str(folder / "staging")),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def run_export(*arguments):
    process = start_export(*arguments)
    output, errors = process.communicate(timeout=120)
    assert process.returncode == 0, errors
    assert SECRET not in output + errors
    assert "Traceback" not in errors
    return json.loads(output)


def explain_export(node):
    settle()
    return node.comity("why", "exports/vendor")["intents"][0]["export"]


def test_remote_source_is_restricted_and_delivered_without_credentials_in_records(
    node, destination, tmp_path
):
    base = destination.base.replace("@", f":{SECRET}@")
    data = (tmp_path / "source.parquet").read_bytes()
    source = f"{base}/source.parquet"
    upload_file(io.BytesIO(data), hashlib.sha256(data).hexdigest(), FileUrl.parse(source), lambda _: None)

    report = run_export(node, tmp_path, f"{base}/vendor.csv.gz", source)

    files = destination.read_all()
    assert set(files) == {"source.parquet", "vendor.csv", "vendor.csv.gz"}
    assert pyarrow.csv.read_csv(io.BytesIO(gzip.decompress(files["vendor.csv.gz"]))) == PERMITTED
    export = explain_export(node)
    assert export["destination"] == FileUrl.parse(f"{destination.url}.gz").display
    assert (
        export["delivery"]["sha256"] == report["sha256"] == hashlib.sha256(files["vendor.csv.gz"]).hexdigest()
    )
    assert not any(SECRET.encode() in file.read_bytes() for file in node.home.rglob("*") if file.is_file())


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["kill", "term"])
def test_killed_export_is_not_confirmed_and_a_rerun_delivers_it(node, destination, tmp_path, number):
    destination.relay.limit = STALL_AFTER_BYTES
    with start_export(node, tmp_path, destination.url) as process:
        has_stalled = destination.relay.stalled.wait(120)
        destination.relay.limit = float("inf")
        process.send_signal(number)
        _, errors = process.communicate(timeout=60)
    assert has_stalled, errors
    assert process.returncode != 0
    assert "Traceback" not in errors

    files = destination.read_all()
    assert files.pop("vendor.csv") == PREVIOUS
    assert number == signal.SIGKILL or not files
    assert not list((tmp_path / "staging").iterdir())
    export = explain_export(node)
    assert export["version"]
    assert export["delivery"] is None
    assert "delivery not confirmed" in node.run_for_output("why", "exports/vendor")
    # A small S3 upload is a single request, which is also its commit.
    (attempt,) = fetch_attempts(node.bridge, "exports/vendor")
    assert (attempt.status, attempt.cause) == (
        "unconfirmed",
        "" if number == signal.SIGKILL else "export_interrupted",
    )

    report = run_export(node, tmp_path, destination.url)

    ((name, data),) = destination.read_all().items()
    assert (name, pyarrow.csv.read_csv(io.BytesIO(data))) == ("vendor.csv", PERMITTED)
    assert explain_export(node)["delivery"]["sha256"] == report["sha256"] == hashlib.sha256(data).hexdigest()


def test_lost_connection_fails_the_export_as_not_confirmed(node, destination, tmp_path):
    destination.relay.limit = STALL_AFTER_BYTES
    with start_export(node, tmp_path, destination.url) as process:
        assert destination.relay.stalled.wait(120)
        destination.relay.close()
        output, errors = process.communicate(timeout=60)

    assert (process.returncode, json.loads(output)["outcome"]) == (1, "not_confirmed")
    assert "Traceback" not in errors
    assert destination.read_all()["vendor.csv"] == PREVIOUS
    assert explain_export(node)["delivery"] is None
