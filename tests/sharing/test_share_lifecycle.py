"""Tests stopped partitions, and the warnings about shared data that Dagster no longer has."""

from __future__ import annotations

import shlex

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import govern, partner_assets, partner_sensor
from comity.node.client import NodeClient, read_worker_access, share_client
from comity.node.node_dir.shared_files import SharedFileStore
from comity.steps.lifecycle import sharing
from dagster_runs import get_step_failure, materialize
from ports import find_free_ports
from sealed_study import EACH_VERSION, RELEASED, UNSEALED_POLICY
from shared_study import build_large_table, create_shared_study
from study_coalitions import NORTH, SOUTH, back_up_node, restore_node, run_study_harness, wait_until_truthy

pytestmark = [pytest.mark.slow_file, pytest.mark.xdist_group("share_lifecycle")]


@pytest.fixture(scope="module")
def study():
    with run_study_harness() as harness:
        study = create_shared_study(
            harness, shares=False, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}"
        )
        harness.create_coalition("home", [study.institute], UNSEALED_POLICY)
        yield study


@pytest.fixture
def instance():
    with dg.DagsterInstance.ephemeral() as dagster_instance:
        yield dagster_instance


def define(name, definition=None):
    @dg.asset(name=name, partitions_def=definition)
    def source(context):
        return pd.DataFrame({"key": [str(context.partition_key) if definition else ""]})

    return source


def run(study, instance, *assets, **options):
    """Run the first asset at the clinic, and return the arguments of the commands that the run's warnings suggest."""
    select = [assets[0].key.to_user_string()]
    result = materialize(study.north, *assets, select=select, instance=instance, wait_max_s=20.0, **options)
    assert result.success
    text = "\n".join(entry.user_message for entry in instance.all_logs(result.run_id) if entry.level >= 30)
    assert "Could not compare" not in text
    return [shlex.split(line)[1:] for line in text.splitlines() if line.startswith("comity share")]


def read(study, name, **input_options):
    """Return the partitions that the institute receives, or the cause of its failure."""

    @dg.asset(ins={"rows": dg.AssetIn([NORTH, name], **input_options)})
    def total(rows: pd.DataFrame) -> pd.DataFrame:
        return rows

    home = study.institute.home
    project = govern(dg.Definitions([*partner_assets(home), total]), home=home, code_root=home)
    result = project.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False)
    if result.success:
        return sorted(result.output_for_node("total").key)
    return get_step_failure(result, "total")[1]["comity/causes"][0]["code"]


def fetch(study, partition, member=None):
    source = comity.Asset(RELEASED, partition=partition)
    try:
        with study.open_reading_step(source, member=member) as step:
            step.write("pooled", rows := step.read(RELEASED, partition=partition))
    except comity.StepError as exc:
        return exc.codes
    return rows.days[0]


def count_files(study, name):
    folder = SharedFileStore(study.north.home / "shared", 0).get_folder(f"{NORTH}/{name}")
    return len(list(folder.glob("*/*")))


def test_wiped_partition_is_reported_stopped_skipped_and_resumed(study, instance, caplog):
    wiped_key = "-it's $HOME 100%"
    definition = dg.StaticPartitionsDefinition([wiped_key, "b"])
    study.north.comity("share", "sales")
    assert run(study, instance, define("sales", definition), partition=wiped_key) == []
    instance.wipe_assets([dg.AssetKey("sales")])
    assert run(study, instance, define("sales", definition), partition=wiped_key) == []
    instance.wipe_assets([dg.AssetKey("sales")])
    (command,) = run(study, instance, define("sales", definition), partition="b")
    assert count_files(study, "sales") == 3
    assert study.north.comity(*command)[0]["stopped_partitions"] == {wiped_key: "stopped"}
    assert (count_files(study, "sales"), read(study, "sales")) == (1, ["b"])
    assert len(study.institute.get_latest_version("total", "study")["inputs"]) == 1

    partition_mapping = dg.SpecificPartitionsPartitionMapping([wiped_key, "b"])
    assert read(study, "sales", partition_mapping=partition_mapping) == "asset_not_shared"
    assert read(
        study, "sales", partition_mapping=partition_mapping, metadata={"allow_missing_partitions": True}
    ) == ["b"]
    sensor = partner_sensor(
        "new", watch=[f"{NORTH}/sales"], job=dg.define_asset_job("all"), home=study.institute.home
    )
    assert [request.partition_key for request in sensor(dg.build_sensor_context()).run_requests] == ["b"]

    version = study.release(pd.DataFrame({"key": [wiped_key]}), comity.Asset("sales", partition=wiped_key))
    # `caplog.text` would be JSON if an earlier test has configured a node's logging.
    logged = "\n".join(caplog.messages)
    study.north.comity(*shlex.split(logged.split("`comity ")[-1].partition("`")[0]))
    study.north.comity("invalidate", version, "--check", "wrong")
    assert (count_files(study, "sales"), read(study, "sales")) == (1, ["b"])
    assert run(study, instance, define("sales", definition), partition=wiped_key) == []
    assert read(study, "sales") == [wiped_key, "b"]


def test_deleted_dynamic_key_is_reported_unless_a_script_wrote_the_partition(study, instance):
    sites = dg.DynamicPartitionsDefinition(name="sites")
    definition = dg.MultiPartitionsDefinition(
        {"day": dg.DailyPartitionsDefinition("2024-01-01"), "site": sites}
    )
    instance.add_dynamic_partitions("sites", ["a", "b"])
    study.north.comity("share", "visits")
    study.release(1, comity.Asset("visits", partition="2024-01-02|a"))
    assert run(study, instance, define("visits", definition), partition="2024-01-01|a") == []
    instance.delete_dynamic_partition("sites", "a")
    (command,) = run(study, instance, define("other"), define("visits", definition))
    assert study.north.comity(*command)[0]["stopped_partitions"] == {"2024-01-01|a": "stopped"}
    assert run(study, instance, define("other"), define("visits", definition)) == []


def test_removed_or_wiped_asset_is_reported_only_where_it_was_written(study, instance):
    study.north.comity("share", "old")
    assert run(study, instance, define("old")) == []
    assert run(study, instance, define("new"), define("old")) == []
    assert run(study, instance, define("new"), location="elsewhere") == []
    with dg.DagsterInstance.ephemeral() as other:
        assert run(study, other, define("new"), define("old")) == []
    (command,) = run(study, instance, define("new"))
    instance.wipe_assets([dg.AssetKey("old")])
    assert run(study, instance, define("new"), define("old")) == [command]
    study.north.comity(*command)
    assert (count_files(study, "old"), run(study, instance, define("new"))) == (0, [])


def test_warning_about_a_renamed_asset_lists_its_stopped_partitions(study, instance):
    keys = ["served", "retracted"]
    study.north.comity("share", "former")
    for key in keys:
        run(study, instance, define("former", dg.StaticPartitionsDefinition(keys)), partition=key)
    study.north.comity("share", "former", "--stop", "--partition", "retracted")
    (command,) = run(study, instance, define("renamed"))
    messages = (entry.user_message for entry in instance.all_logs(instance.get_runs(limit=1)[0].run_id))
    (warning,) = (message for message in messages if shlex.join(command) in message)
    assert [repr(key) in warning for key in keys] == [False, True]
    study.north.comity(*command)


def test_listing_is_requested_once_per_run_and_limited_to_the_callers_scope(study):
    study.north.comity("share", "listed")
    study.release(1, "listed")
    assert not study.institute.step("first").lists_served_assets
    assert study.north.step("first", run="once").lists_served_assets
    assert share_client.list_served_assets(study.north.bridge, "once")
    assert not study.north.step("second", run="once").lists_served_assets
    for asset, expected in (("listed", [f"{NORTH}/listed"]), ("unrelated", [])):
        variables = study.north.comity("worker", "issue", asset, "--asset", asset)["variables"]
        worker = NodeClient.from_worker_access(read_worker_access(variables))
        assert [served.asset for served in share_client.list_served_assets(worker, "once")] == expected


def test_stop_discards_an_upload_in_progress(study, monkeypatch):
    def upload_and_stop(*arguments, **query):
        is_kept = share_client.upload_file_part(*arguments, **query)
        assert count_files(study, "large") == is_kept
        study.north.comity("share", "large", "--stop", "--partition", "a")
        return is_kept

    study.north.comity("share", "large")
    monkeypatch.setattr(sharing, "upload_file_part", upload_and_stop)
    study.release(build_large_table(3), comity.Asset("large", partition="a"))
    assert count_files(study, "large") == 0


def test_invalid_request_changes_nothing(study):
    study.north.comity("share", "kept")
    study.release(1, comity.Asset("kept", partition="a"))
    for arguments in (
        ["kept", "--partition", "typo"],
        ["kept", "--partition", ""],
        ["kept", "--to", SOUTH],
        ["unshared"],
        [],
    ):
        study.north.comity("share", *arguments, "--stop", "--partition", "a", status=2)
    assert count_files(study, "kept") == 1


def test_stop_applies_per_coalition_and_survives_restart_and_restore(study_harness):
    study = create_shared_study(study_harness)
    south = study_harness.member(SOUTH)
    study_harness.create_coalition("region", [study.north, south], UNSEALED_POLICY)
    study.north.comity("share", "released", "--to", SOUTH)
    study.release(7, comity.Asset("released", partition="a"))
    study.north.comity("share", "released", "--stop", "--partition", "a", "--coalition", "study")
    study_harness.restart(study.north)
    assert (fetch(study, "a"), fetch(study, "a", south)) == (["asset_not_shared"], 7)
    study.north.comity("share", "released", "--stop", "--partition", "a")
    assert (fetch(study, "a", south), study.list_shared_generations()) == (["asset_not_shared"], [])
    restore_node(study_harness, study.north, back_up_node(study.north))
    assert [share["stopped_partitions"] for share in study.north.comity("share")] == [{"a": "stopped"}] * 2


def test_stop_follows_a_share_that_moves_to_another_coalition(study_harness):
    study = create_shared_study(study_harness)
    south = study_harness.member(SOUTH)
    study_harness.create_coalition("region", [study.north, south], UNSEALED_POLICY)
    study.release(7, comity.Asset("released", partition="a"))
    study.north.comity("share", "released", "--stop", "--partition", "a")
    study.north.comity("share", "released", "--stop")
    study.north.comity("share", "released", "--to", SOUTH)
    study.release(7, comity.Asset("released", partition="a"))
    assert fetch(study, "a", south) == ["asset_not_shared"]


def test_stop_covers_released_and_pending_results(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    officer = study.create_release_officer()
    asset = comity.Asset("released", partition="a")
    study.release(1, asset)
    officer("approve", "released", "--yes")
    wait_until_truthy(study.institute.bridge.list_partner_assets)
    for number in (2, 3):
        study.release(number, asset)
    assert study.list_shared_generations() == ["1", "2", "3"]
    study.north.comity("share", "released", "--stop", "--partition", "a")
    officer("approve", "released", "--yes")
    assert (fetch(study, "a"), study.list_shared_generations()) == (["asset_not_shared"], [])


def test_reader_in_two_coalitions_skips_only_partitions_that_both_have_stopped(study_harness):
    study = create_shared_study(study_harness)
    study_harness.create_coalition("region", [study.north, study.institute], UNSEALED_POLICY)
    study.north.comity("share", "released", "--coalition", "region")
    for days, partition in enumerate("abcd"):
        study.release(days + 1, comity.Asset("released", partition=partition))
    for coalition, partition in (("study", "a"), ("region", "b")):
        stop = ("--stop", "--partition", partition, "--partition", "d", "--coalition", coalition)
        study.north.comity("share", "released", *stop)
    listed = study.institute.bridge.list_partner_assets(complete=True)
    assert {row.partition for row in listed if row.is_partition_stopped} == {"d"}
    with study.open_reading_step(*(comity.Asset(RELEASED, partition=key) for key in "abc")) as step:
        assert [step.read(RELEASED, partition=key).days[0] for key in "abc"] == [1, 2, 3]
        step.write("pooled", step.read(RELEASED, partition="a"))
