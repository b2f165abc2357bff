"""Tests sealing with multiple coalitions, withdrawals, reports, buckets, workers, previews, and rollbacks."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import duckdb
import fsspec
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import comity
import command_line
from agents import create_agent, create_query_member
from comity.libraries.os_utils.memory_folder import MEMORY_VARIABLE
from comity.node.client import NodeError
from comity.node.client.key_transport import KeysRequest, KeyUnwrapper, Recipient
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.exchange.sealing import MAGIC
from ports import find_free_ports
from s3_server import create_bucket, read_all_object_versions, run_s3_server, set_versioning
from script_clinic import read_all_files, run_copy_step, run_source_step
from sealed_study import (
    MARKER,
    RELEASED,
    SEALED_POLICY,
    UNSEALED_POLICY,
    SealedStudy,
    build_marked_table,
    create_sealed_study,
    fetch_decryption_keys,
    find_unencrypted_files,
)
from study_coalitions import (
    INSTITUTE,
    NORTH,
    STUDY_POLICY,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    run_study_harness,
    use_founding_edition,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

WITHDRAWALS = build_asset_rule(
    "cohort",
    '@mode("restrict") @reason("consent") @obliges("without_listed(column=name, list=people, within_days=0)")',
)


@pytest.fixture
def study_harness():
    with run_study_harness() as harness:
        yield harness


def test_own_policy_seals_study_copy_and_withdrawal_revokes_key_access(study_harness, tmp_path, monkeypatch):
    monkeypatch.setenv(MEMORY_VARIABLE, str(tmp_path))
    monkeypatch.setattr("comity.node.periodic_tasks.REFRESH_INTERVAL_S", 0.5)
    study = SealedStudy(
        study_harness, create_query_member(study_harness, NORTH), study_harness.member(INSTITUTE)
    )
    north = study.north
    institute = study.institute
    north_options = study.build_step_options(study.north)
    # Gossip may or may not tell the clinic of the institute's versions.
    file = NodeDirectory(institute.home).config
    write_config(file, replace(read_config(file), gossip=False), replace=True)
    study_harness.create_coalition(
        "home", [north], 'sealed = ["health"]\n' + build_policy_toml({"*/**": "health"}), WITHDRAWALS
    )
    study_harness.create_coalition("study", [north, institute], STUDY_POLICY)
    north.comity("node", "backup", study.backup)

    def withdraw(*names):
        run_source_step(
            comity.Asset("people", subject="name"),
            pd.DataFrame({"name": ["nobody", *names]}),
            **north_options,
        )

    withdraw()
    run_source_step("cohort", build_marked_table(), **north_options)
    version = run_copy_step("cohort", "released", **north_options).versions[0].record
    assert (study.shared / f"{RELEASED}.parquet").read_bytes().startswith(MAGIC)
    assert find_unencrypted_files(study_harness.directory) == []
    # A later request for `pooled` would bring its version to the clinic.
    permitted = institute.step("pooled", RELEASED)
    check = Recipient(KeyUnwrapper().public)
    assert study.read_as_institute().equals(build_marked_table())
    assert {role for _, role, _ in study.list_key_holders()} == {"write", "permit"}
    assert fetch_decryption_keys(institute, permitted)
    assert north.bridge.fetch_keys(KeysRequest(check, to_check=version)).wrapped

    agent = create_agent(north, "--read", "**", "--coalition", "home")
    assert (MARKER,) in agent.query_rows("SELECT name FROM cohort")
    assert find_unencrypted_files(tmp_path)

    withdraw(MARKER)
    wait_until_truthy(lambda: north.bridge.list_out_of_date_versions("exchange"))
    with pytest.raises(NodeError):
        fetch_decryption_keys(institute, permitted)
    with pytest.raises(NodeError, match="out of date"):
        north.bridge.fetch_keys(KeysRequest(check, to_check=version))
    north_options["store"].copy_approved(north.bridge)
    assert not (study.shared / f"{RELEASED}.parquet").exists()
    assert len(north.comity("node", "prune", "--out-of-date", north.home / "data", "--yes")["versions"]) == 2
    assert {Path(name).name for name in read_all_files(north.home / "data") if name.endswith("parquet")} == {
        "people.parquet"
    }
    assert find_unencrypted_files(tmp_path) == []

    # The institute has shared its result with nobody.
    def list_deletion_flags():
        outdated_results = north.comity("uses", "released", "--downstream", "--coalition", "study")[
            "out_of_date"
        ]
        return [result["deleted"] for result in outdated_results if result["asset"] == f"{INSTITUTE}/pooled"]

    wait_until_truthy(lambda: list_deletion_flags() == [0])
    institute.comity("node", "prune", "--out-of-date", institute.home / "data", "--yes")
    wait_until_truthy(lambda: list_deletion_flags() == [1])

    for member in (north, institute):
        report = study_harness.directory / f"report-{member.name}"
        member.comity("audit", "--out", report, "--coalition", "study")
        command_line.run_comity("verify", report, "--roots", report / "roots.toml", status=0)


def test_bucket_is_sealed_in_place_and_readable_by_partner(study_harness):
    study = create_sealed_study(study_harness, UNSEALED_POLICY)
    with run_s3_server() as options, pytest.MonkeyPatch.context() as patch:
        shared = {"exchange": create_bucket(options, "sealed").address, "exchange_options": options}
        objects = fsspec.filesystem("s3", use_listings_cache=False, **options)
        for name, value in (("ACCESS_KEY_ID", "key"), ("SECRET_ACCESS_KEY", "secret")):
            patch.setenv(f"AWS_{name}", options[value])
        patch.setenv("AWS_ENDPOINT_URL", options["endpoint_url"])

        def list_sealed_flags():
            paths = [path for path in objects.find("sealed") if not path.endswith(".comity")]
            return [objects.cat(path).startswith(MAGIC) for path in paths]

        set_versioning(options, "sealed")
        north_options = study.build_step_options(study.north, **shared)
        run_source_step("released", build_marked_table(), **north_options)
        assert set(list_sealed_flags()) == {False}
        study_harness.change_policy("study", [study.north, study.institute], SEALED_POLICY)
        assert study.north.comity("key", "seal", shared["exchange"])["changed"]
        # One sidecar and its ciphertext are all that is left.
        assert sorted(data.startswith(MAGIC) for data in read_all_object_versions(options, "sealed")) == [
            False,
            True,
        ]
        assert set(list_sealed_flags()) == {True}
        assert study.read_as_institute(**study.build_step_options(study.institute, **shared)).equals(
            build_marked_table()
        )
        run_source_step("released", build_marked_table(2), **north_options)
        assert set(list_sealed_flags()) == {True}
        # The bucket keeps the version before, which may have been in clear.
        current = objects.glob("sealed/**/*.versions/*")[0]
        objects.pipe_file(f"{current[:-64]}{'0' * 64}", b"PAR1")
        study.north.comity("key", "seal", shared["exchange"])
        assert list_sealed_flags() == [True, True]
        assert study.read_as_institute(**study.build_step_options(study.institute, **shared)).equals(
            build_marked_table(2)
        )


def test_data_stays_sealed_with_rollback_preview_worker_and_large_table(study_harness, monkeypatch):
    study = create_sealed_study(study_harness)
    north = study.north
    north_options = study.build_step_options(study.north)

    def read(asset, *kind, **options):
        with comity.step(inputs=[asset], outputs=["summary"], **north_options | options) as step:
            value = step.read(asset, *kind)
            if not isinstance(value, duckdb.DuckDBPyRelation):
                return value
            assert value.query("t", "SELECT current_setting('temp_directory')").fetchall() == [("",)]
            return value.df()

    versions = [
        run_source_step("patients", build_marked_table(number), **north_options).versions[0].record
        for number in (1, 2)
    ]
    north.comity("verification", "publish", versions[1], "--failed")
    wait_until_truthy(lambda: north.get_latest_version("patients")["actuation"] == versions[0])
    assert read("patients").equals(build_marked_table(1))

    north.comity("preview", "start", "pr-1", "--class", "data-steward")
    with monkeypatch.context() as preview:
        preview.setenv("COMITY_PREVIEW", "pr-1")
        run_copy_step("patients", "released", **north_options)
        assert read("released").equals(build_marked_table(1))

    large = pd.DataFrame({"name": MARKER, "days": np.random.default_rng(1).random(2_500_000)})
    run_source_step("drafts/large", large, **north_options)
    assert (north.home / "data/drafts/large.parquet").stat().st_size > 2**24
    for kind in (pd.DataFrame, pl.DataFrame, pa.Table, duckdb.DuckDBPyRelation):
        assert len(read("drafts/large", kind)) == len(large)

    file = NodeDirectory(north.home).config
    write_config(
        file, replace(read_config(file), workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}"), replace=True
    )
    study_harness.restart(north)
    study_harness.wait_until_connected(north, "study")
    issued = north.comity("worker", "issue", "etl", "--asset", "released", "--asset", "summary")
    for name, value in issued["variables"].items():
        monkeypatch.setenv(name, value)
    run_copy_step("patients", "released", store=north_options["store"])
    assert read("released", home=None).equals(build_marked_table(1))
    assert find_unencrypted_files(study_harness.directory) == []


def test_sealed_output_to_older_edition_coalition_is_refused(study_harness):
    study = SealedStudy(study_harness, study_harness.member(NORTH), study_harness.member(INSTITUTE))
    study_harness.create_coalition("home", [study.north], SEALED_POLICY)
    with use_founding_edition(Edition.THIRD):
        study_harness.create_coalition("study", [study.north, study.institute], STUDY_POLICY)
    study.north.comity("node", "backup", study.backup)
    run_source_step("patients", build_marked_table(), **study.build_step_options(study.north))
    with pytest.raises(comity.StepRefused, match="comity coalition upgrade --coalition study"):
        study.release()


@pytest.mark.quick
def test_sealing_reports_file_unknown_to_restored_node(study_harness):
    north = study_harness.member(NORTH)
    own_dir = study_harness.directory / "own"
    study_harness.create_coalition("home", [north], SEALED_POLICY)
    file = back_up_node(north)
    run_source_step("patients", build_marked_table(), home=north.home, store=own_dir)
    north.comity("key", "unseal", own_dir)
    restore_node(study_harness, north, file)
    assert "the node has no record of it" in north.run_for_output("key", "seal", own_dir, status=1)
