"""Tests publishing copies for partners to a MinIO bucket, with real nodes."""

import json
import re
import signal
import subprocess
import sys

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import govern
from comity.steps.storage.disk.sealed_files import MAGIC
from comity.steps.storage.exchange.bucket import BucketExchange
from comity.steps.storage.interfaces import FileError
from minio_server import run_minio
from ports import find_free_ports
from s3_server import SECRET, create_s3_client, read_all_object_versions, set_versioning
from script_clinic import run_copy_step, run_source_step
from sealed_study import (
    MARKER,
    RELEASED,
    SEALED_POLICY,
    UNSEALED_POLICY,
    build_marked_table,
    create_sealed_study,
)
from study_coalitions import NORTH, build_asset_rule, run_study_harness
from third_party_environments import ROOT
from warehouse_clinic import CODE

pytestmark = pytest.mark.xdist_group("minio")
RULE = build_asset_rule(
    "released",
    '@mode("restrict") @reason("consent") @obliges("without_listed(column=name, list=people, within_days=0)")',
)
KILLED = """
import json, os, signal, sys, comity, pandas, s3fs
home, code, options = sys.argv[1:]
s3fs.S3File.commit = lambda _: os.kill(os.getpid(), signal.SIGKILL)
store = comity.Files(f"{home}/data", publish=["released"], **json.loads(options))
with comity.step(outputs=["released"], home=home, store=store, code_root=code) as step:
    step.write("released", pandas.DataFrame({"name": ["Ada_zq"] * 20_000, "note": "x" * 1_000}))
"""
"""A step that is killed when the parts of its copy have arrived."""


@pytest.fixture(autouse=True)
def explicit_keys_only(monkeypatch):
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with run_minio(tmp_path_factory.mktemp("minio"), *find_free_ports(1)) as options:
        yield options


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with run_study_harness() as harness:
        sealed_study = create_sealed_study(harness, UNSEALED_POLICY, RULE)
        withdraw(sealed_study)
        yield sealed_study


def create_bucket(server, name, **settings):
    """The options of a store that shares a new bucket."""
    create_s3_client(server).call_s3("create_bucket", Bucket=name, **settings)
    return {"exchange": f"s3://{name}/exchange", "exchange_options": server, "format": "csv"}


def withdraw(study, *names):
    people = pd.DataFrame({"name": pd.Series(names, dtype="string")})
    run_source_step(comity.Asset("people", subject="name"), people, **study.build_step_options(study.north))


def sweep(study, shared):
    """Returns the problems, and the number of copies whose deletion is signed."""
    _, problems = study.build_step_options(study.north, **shared)["store"].copy_approved(study.north.bridge)
    old = study.north.comity("uses", "released", "--downstream", "--coalition", "study")["out_of_date"]
    return problems, next(entry["copies_deleted"] for entry in old if entry["asset"] == RELEASED)


def copy_to_partner(study, shared):
    return (
        run_copy_step(RELEASED, "pooled", **study.build_step_options(study.institute, **shared))
        .versions[0]
        .rows
    )


def has_the_person(server, name):
    return any(MARKER.encode() in data for data in read_all_object_versions(server, name))


def test_documented_example_delivers_table_to_partner(server, study, monkeypatch, tmp_path_factory):
    create_bucket(server, "study")
    code = re.findall(r"```python\n(.*?)```", (ROOT / "docs/sharing-reference.md").read_text(), re.DOTALL)[-1]
    assert "https://s3.clinic.example" in code
    monkeypatch.setenv("STUDY_KEY", "nobody")
    monkeypatch.setenv("STUDY_SECRET", SECRET)

    def run(member, asset):
        monkeypatch.setenv("COMITY_HOME", str(member.home))
        monkeypatch.chdir(tmp_path_factory.mktemp("project"))
        exec(code.replace("https://s3.clinic.example", server["endpoint_url"]), names := {})  # noqa: S102
        govern(dg.Definitions([released_asset := asset(names["partners"])]), code_root=CODE, purpose="study")
        return dg.materialize(
            [released_asset, *names["partners"]], resources={"io_manager": names["io_manager"]}
        )

    run(study.north, lambda _: dg.asset(name="partner_export")(lambda: build_marked_table(5)))
    run(
        study.institute,
        lambda specs: dg.asset(name="pooled", ins={"rows": dg.AssetIn(specs[0].key)})(lambda rows: rows),
    )
    assert pd.read_parquet("own/pooled.parquet").equals(build_marked_table(5))


@pytest.mark.parametrize(
    "statuses", [(), ("Enabled",), ("Enabled", "Suspended")], ids=["plain", "enabled", "suspended"]
)
def test_withdrawal_deletes_all_object_versions(server, study, statuses):
    shared = create_bucket(server, name := f"versioning-{len(statuses)}")
    study.release(0, **shared)
    for number, status in enumerate(statuses, 1):
        set_versioning(server, name, status)
        study.release(number, **shared)
    study.release(7, **shared)
    run_source_step(
        comity.Asset("released", partition="a b+ä/%"),
        build_marked_table(),
        **study.build_step_options(study.north, **shared),
    )
    assert has_the_person(server, name)
    withdraw(study, MARKER)
    assert sweep(study, shared) == ([], 3 + len(statuses))
    assert read_all_object_versions(server, name) == []
    study.release(**shared)
    assert copy_to_partner(study, shared) == 2


def test_deletion_is_not_signed_until_object_lock_is_removed(server, study):
    shared = create_bucket(server, "locked", ObjectLockEnabledForBucket=True)
    files = create_s3_client(server)
    study.release(**shared)
    versions = files.call_s3("list_object_versions", Bucket="locked")["Versions"]

    def set_legal_hold(status):
        for version in versions:
            object_version = {"Bucket": "locked", "Key": version["Key"], "VersionId": version["VersionId"]}
            files.call_s3("put_object_legal_hold", LegalHold={"Status": status}, **object_version)

    set_legal_hold("ON")
    withdraw(study, MARKER)
    (problem,), signed = sweep(study, shared)
    assert ("object lock" in problem, signed, has_the_person(server, "locked")) == (True, 0, True)
    with pytest.raises(comity.StepError):
        copy_to_partner(study, shared)
    set_legal_hold("OFF")
    assert (sweep(study, shared), read_all_object_versions(server, "locked")) == (([], 1), [])


def test_documented_s3_permissions_are_sufficient_for_deletion(server, study):
    shared = create_bucket(server, "rights") | {
        "exchange_options": {"endpoint_url": server["endpoint_url"], "anon": True}
    }
    set_versioning(server, "rights")

    def allow(*extra_actions):
        actions = ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject", *extra_actions]
        resource_arns = ["arn:aws:s3:::rights", f"arn:aws:s3:::rights/exchange/{NORTH}/*"]
        statement = {"Effect": "Allow", "Principal": "*", "Action": actions, "Resource": resource_arns}
        policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
        create_s3_client(server).call_s3("put_bucket_policy", Bucket="rights", Policy=policy)

    allow()
    study.release(**shared)
    withdraw(study, MARKER)
    (problem,), signed = sweep(study, shared)
    assert ("Access Denied" in problem, signed) == (True, 0)
    allow(*re.findall(r"`(s3:\w+)`", (ROOT / "docs/sharing-reference.md").read_text()))
    assert (sweep(study, shared), read_all_object_versions(server, "rights")) == (([], 1), [])


def test_sealing_leaves_no_unencrypted_object_version(server, study, monkeypatch):
    shared = create_bucket(server, "sealed")
    set_versioning(server, "sealed")
    for name, option in (
        ("ACCESS_KEY_ID", "key"),
        ("SECRET_ACCESS_KEY", "secret"),
        ("ENDPOINT_URL", "endpoint_url"),
    ):
        monkeypatch.setenv(f"AWS_{name}", server[option])
    for number in range(3):
        study.release(number, **shared)
    study.harness.change_policy("study", [study.north, study.institute], SEALED_POLICY, RULE)
    assert study.north.comity("key", "seal", shared["exchange"])["changed"]
    study.release(**shared)
    assert not has_the_person(server, "sealed")
    assert sum(data.startswith(MAGIC) for data in read_all_object_versions(server, "sealed")) == 2
    assert copy_to_partner(study, shared) == 3
    withdraw(study, MARKER)
    assert (sweep(study, shared), read_all_object_versions(server, "sealed")) == (([], 4), [])


def test_killed_upload_keeps_old_copy_and_withdrawal_deletes_uploaded_parts(server, study):
    shared = create_bucket(server, "killed")
    study.release(**shared)
    exchange = BucketExchange(shared["exchange"], server)
    before = exchange.read(f"{RELEASED}.csv", 1_000)
    command = [sys.executable, "-c", KILLED, study.north.home, CODE, json.dumps(shared)]
    assert subprocess.run(command, check=False).returncode == -signal.SIGKILL
    assert exchange.read(f"{RELEASED}.csv", 1_000) == before
    with pytest.raises(comity.ReadRefused, match="the step expected generation 2"):
        copy_to_partner(study, shared)
    # The writer's next read makes the copy.
    run_copy_step("released", "summary", **study.build_step_options(study.north, **shared))
    assert copy_to_partner(study, shared) == 20_000
    assert create_s3_client(server).list_multipart_uploads("killed")
    withdraw(study, MARKER)
    assert sweep(study, shared) == ([], 2)
    assert (
        create_s3_client(server).list_multipart_uploads("killed")
        == read_all_object_versions(server, "killed")
        == []
    )


def test_outage_is_retryable_but_bad_credentials_and_missing_bucket_are_not(tmp_path):
    def is_retryable(address, options):
        with pytest.raises(FileError) as raised:
            list(BucketExchange(address, options).iter_copy_names())
        return getattr(raised.value, "retryable", False)

    with run_minio(tmp_path, *find_free_ports(1)) as options:
        address = create_bucket(options, "outage")["exchange"]
        assert not is_retryable(address, options | {"secret": "mistyped"})
        assert not is_retryable("s3://missing/exchange", options)
    assert is_retryable(address, options)
