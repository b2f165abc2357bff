"""Tests that a partner's partitioned asset maps to downstream partitions like an asset in the same project."""

from __future__ import annotations

import warnings
from datetime import datetime
from itertools import count

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets, partner_sensor
from comity.dagster_bridge.introspection.partitionings import build_partitions_definition, to_partitioning
from comity.protocol.exchange.frames import SharesFrame, ShareTerms, decode_response, encode_frame
from dagster_runs import get_step_failure, materialize
from shared_study import create_shared_study
from study_coalitions import NORTH, run_study_harness

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.xdist_group("partner_partitions"),
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
]

DAILY = dg.DailyPartitionsDefinition("2024-02-01", end_date="2024-03-04")
MONTHLY = dg.MonthlyPartitionsDefinition("2024-02-01")
WEEKLY = dg.WeeklyPartitionsDefinition("2024-02-05", day_offset=1)
HOURLY = dg.HourlyPartitionsDefinition(
    "2024-10-27-00:00", end_date="2024-10-28-01:00", timezone="Europe/Berlin"
)
BERLIN_DAILY = dg.DailyPartitionsDefinition("2024-10-27", timezone="Europe/Berlin")
WARDS = dg.StaticPartitionsDefinition(["south", "north", "east"])
ONE_WEEK = dg.DailyPartitionsDefinition("2024-02-05", end_date="2024-02-12")
MULTI = dg.MultiPartitionsDefinition({"ward": WARDS, "day": ONE_WEEK})
WEEKLY_BY_WARD = dg.MultiPartitionsDefinition({"ward": WARDS, "week": WEEKLY})
with warnings.catch_warnings(action="ignore"):
    BY_DIMENSION = dg.MultiPartitionMapping(
        {
            "day": dg.DimensionPartitionMapping("week", dg.TimeWindowPartitionMapping()),
            "ward": dg.DimensionPartitionMapping("ward", dg.IdentityPartitionMapping()),
        }
    )
LAST_THREE = dg.TimeWindowPartitionMapping(start_offset=-2)
SOURCES = {"daily": DAILY, "hourly": HOURLY, "wards": WARDS, "multi": MULTI}
_NUMBERS = count()


@pytest.fixture(scope="module")
def study():
    with run_study_harness() as harness:
        study = create_shared_study(harness, shares=False)
        for name, definition in SOURCES.items():
            write(study, name, definition, definition.get_partition_keys())
        yield study


def write(study, name, definition, keys, **options):
    @dg.asset(name=name, partitions_def=definition)
    def source(context):
        return {key: pd.DataFrame({"key": [str(key)]}) for key in context.partition_keys}

    study.north.comity("share", name)
    tags = {"dagster/asset_partition_range_start": keys[0], "dagster/asset_partition_range_end": keys[-1]}
    resources = {"io_manager": GovernedFilesIOManager(base=str(study.north.home / "data"))}
    assert materialize(
        study.north, source, tags=tags, resources=resources, wait_max_s=20.0, **options
    ).success


def write_by_script(study, keys):
    name = f"script_{next(_NUMBERS)}"
    study.north.comity("share", name)
    for key in keys:
        study.release(pd.DataFrame({"key": [key]}), comity.Asset(name, partition=key))
    return name


def define_reader(name, definition, mapping=None, metadata=None, **options):
    source = dg.AssetIn([NORTH, name], partition_mapping=mapping, metadata=metadata)

    @dg.asset(ins={"rows": source}, partitions_def=definition, **options)
    def total(rows: pd.DataFrame) -> pd.DataFrame:
        return rows

    return total


def define_project(study, *assets, **options):
    home = study.institute.home
    definitions = dg.Definitions(assets=[*partner_assets(home), *assets], **options)
    return govern(definitions, home=home, code_root=home, wait_max_s=20.0)


def run(definitions, key, instance=None):
    """Return the partitions that the reader loaded, or the text of its failure."""
    job = definitions.resolve_implicit_global_asset_job_def()
    result = job.execute_in_process(partition_key=key, instance=instance, raise_on_error=False)
    return (
        sorted(result.output_for_node("total").key)
        if result.success
        else get_step_failure(result, "total")[0]
    )


class KeyLoader(dg.IOManager):
    def handle_output(self, context, obj):
        pass

    def load_input(self, context):
        return pd.DataFrame({"key": list(map(str, context.asset_partition_keys))})


@pytest.mark.parametrize(
    ("name", "definition", "mapping", "key", "size"),
    [
        ("daily", MONTHLY, None, "2024-02-01", 29),
        ("daily", WEEKLY, None, "2024-02-12", 7),
        ("daily", DAILY, None, "2024-02-12", 1),
        ("daily", DAILY, LAST_THREE, "2024-03-01", 3),
        ("daily", dg.HourlyPartitionsDefinition("2024-02-01-00:00"), None, "2024-02-03-05:00", 1),
        ("hourly", BERLIN_DAILY, None, "2024-10-27", 25),
        ("wards", None, None, None, 3),
        ("wards", None, dg.LastPartitionMapping(), None, 1),
        ("wards", None, dg.SpecificPartitionsPartitionMapping(["north"]), None, 1),
        ("wards", WARDS, dg.StaticPartitionMapping({"north": "east", "south": "east"}), "east", 2),
        ("wards", MULTI, None, "2024-02-06|north", 1),
        ("multi", ONE_WEEK, None, "2024-02-06", 3),
        ("multi", WARDS, None, "north", 7),
        ("multi", WEEKLY_BY_WARD, BY_DIMENSION, "north|2024-02-05", 7),
    ],
)
def test_mapping_loads_the_same_partitions_as_within_one_project(study, name, definition, mapping, key, size):
    definitions = [
        dg.AssetSpec([NORTH, name], partitions_def=SOURCES[name]),
        define_reader(name, definition, mapping),
    ]
    expected = run(dg.Definitions(assets=definitions, resources={"io_manager": KeyLoader()}), key)
    assert len(expected) == size
    assert run(define_project(study, define_reader(name, definition, mapping)), key) == expected


@pytest.mark.quick
@pytest.mark.parametrize(
    "definition",
    [
        *SOURCES.values(),
        dg.DailyPartitionsDefinition(
            "19690301", fmt="%Y%m%d", hour_offset=6, end_offset=-1, timezone="Asia/Kolkata"
        ),
        dg.DailyPartitionsDefinition(
            "2024-01-01", exclusions=["0 0 * * 6", datetime.fromisoformat("2024-01-03")]
        ),
        dg.TimeWindowPartitionsDefinition("2024-01", fmt="%Y-%m", cron_schedule="0 0 1 */3 *"),
    ],
)
def test_partitions_definition_round_trips_through_encoding(definition):
    terms = ShareTerms(f"{NORTH}/a", partitioning=to_partitioning(definition, None))
    (received,) = decode_response(encode_frame(SharesFrame(terms=(terms,)))).terms
    assert build_partitions_definition(received.partitioning) == definition


def test_incomplete_window_fails_and_triggers_no_run_unless_allowed(study):
    days = ONE_WEEK.get_partition_keys()
    write(study, "gaps", DAILY, days[:5])

    def request_runs(reader):
        sensor = partner_sensor("new", watch=[f"{NORTH}/gaps"], target=[reader], home=study.institute.home)
        context = dg.build_sensor_context(definitions=define_project(study, reader, sensors=[sensor]))
        return [request.partition_key for request in sensor.evaluate_tick(context).run_requests]

    strict = define_reader("gaps", WEEKLY)
    assert "no valid version of partition 2024-02-10" in run(define_project(study, strict), days[0])
    assert request_runs(strict) == []
    lenient_reader = define_reader("gaps", WEEKLY, metadata={"allow_missing_partitions": True})
    assert run(define_project(study, lenient_reader), days[0]) == days[:5]
    assert request_runs(lenient_reader) == [days[0]]
    write(study, "gaps", DAILY, days[5:])
    assert request_runs(strict) == [days[0]]


def test_sensor_without_target_drives_automation_conditions(study):
    week = dg.WeeklyPartitionsDefinition("2024-02-05", day_offset=1, end_date="2024-02-12")
    reader = define_reader("daily", week, automation_condition=dg.AutomationCondition.eager())
    sensor = partner_sensor("new", watch=[f"{NORTH}/daily"], home=study.institute.home)
    project = define_project(study, reader, sensors=[sensor])
    with dg.DagsterInstance.ephemeral() as instance:
        before = dg.evaluate_automation_conditions(project, instance)
        tick = sensor.evaluate_tick(dg.build_sensor_context(definitions=project))
        for event in tick.asset_events:
            instance.report_runless_asset_event(event)
        after = dg.evaluate_automation_conditions(project, instance, cursor=before.cursor)
        assert (before.total_requested, after.get_requested_partitions(reader.key)) == (0, {"2024-02-05"})
    assert not sensor.evaluate_tick(
        dg.build_sensor_context(definitions=project, cursor=tick.cursor)
    ).asset_events


def test_dynamic_keys_are_sent_in_order_and_only_once_materialized(study):
    with dg.DagsterInstance.ephemeral() as instance:
        instance.add_dynamic_partitions("sites", ["b", "a", "confidential"])
        write(study, "sites", dg.DynamicPartitionsDefinition(name="sites"), ["b", "a"], instance=instance)
    (spec,) = (spec for spec in partner_assets(study.institute.home) if spec.key.path[1] == "sites")
    assert spec.partitions_def.get_partition_keys() == ["b", "a"]


def test_dynamic_dimension_is_mapped_once_the_reader_declares_it(study):
    sites = dg.DynamicPartitionsDefinition(name="sites")
    multi_partitions = dg.MultiPartitionsDefinition({"day": DAILY, "site": sites})
    with dg.DagsterInstance.ephemeral() as instance:
        instance.add_dynamic_partitions("sites", ["b", "a"])
        write(study, "by_site", sites, ["b", "a"], instance=instance)
        project = define_project(study, define_reader("by_site", multi_partitions))
        assert "dg.AssetSpec(" in run(project, "2024-02-01|a", instance)
        declared = dg.AssetSpec([NORTH, "by_site"], partitions_def=sites)
        project = define_project(study, declared, define_reader("by_site", multi_partitions))
        assert run(project, "2024-02-01|a", instance) == ["a"]


def test_sensor_never_runs_a_partitioned_target_without_a_partition(study):
    name = write_by_script(study, [""])
    reader = define_reader(name, DAILY)
    sensor = partner_sensor("new", watch=[f"{NORTH}/{name}"], target=[reader], home=study.institute.home)
    context = dg.build_sensor_context(definitions=define_project(study, reader, sensors=[sensor]))
    assert "The target is partitioned" in sensor.evaluate_tick(context).skip_message


@pytest.mark.parametrize(
    ("keys", "definition", "mapping", "reason"),
    [
        (["2024-02-01", "2024-02-02"], MONTHLY, None, "different time periods"),
        (["2024-02-01"], MONTHLY, None, "different time periods"),
        (["2024-02-01-00:00"], DAILY, None, "has no partition"),
        (["2024-02-01"], DAILY, LAST_THREE, "requires the time windows"),
        (["2024-02-02"], DAILY, None, "has no partition 2024-02-01"),
        (["p9", "p10"], DAILY, dg.LastPartitionMapping(), "order of the upstream partitions"),
    ],
)
def test_unknown_partitioning_is_not_guessed(study, keys, definition, mapping, reason):
    reader = define_reader(write_by_script(study, keys), definition, mapping)
    message = run(define_project(study, reader), "2024-02-01")
    assert reason in message
    assert "dg.AssetSpec(" in message


@pytest.mark.parametrize(
    ("keys", "definition"), [(["2024-02-01"], DAILY), (["2024-02-01", "2024-03-01"], MONTHLY)]
)
def test_unknown_partitioning_is_read_by_matching_keys(study, keys, definition):
    assert (
        run(define_project(study, define_reader(write_by_script(study, keys), definition)), keys[0])
        == keys[:1]
    )


def test_reader_can_declare_an_unknown_partitioning(study):
    days = DAILY.get_partition_keys()[:3]
    name = write_by_script(study, days)
    declared = dg.AssetSpec([NORTH, name], partitions_def=DAILY, metadata={"comity/asset": f"{NORTH}/{name}"})
    assert run(define_project(study, declared, define_reader(name, DAILY, LAST_THREE)), days[2]) == days


def test_truncated_listing_is_not_read_as_all_partitions(study_harness, monkeypatch):
    monkeypatch.setattr("comity.node.derived_state.published_assets.PARTNER_SLOTS_MAX", 1)
    study = create_shared_study(study_harness, shares=False)
    reader = define_reader(write_by_script(study, ["a", "b"]), None)
    assert "only 1 of them could be listed" in run(define_project(study, reader), None)


def test_reader_caches_partitioning_and_follows_writer_changes(study_harness):
    study = create_shared_study(study_harness, shares=False)
    write(study, "released", DAILY, ["2024-02-01", "2024-02-02"])
    study.north.comity("share", "released", "--stop")
    study.north.comity("share", "released")
    partner_assets(study.institute.home)
    study.north.stop()
    study_harness.restart(study.institute)
    assert [spec.partitions_def for spec in partner_assets(study.institute.home)] == [DAILY]
    study_harness.start(study.north)
    for member in (study.north, study.institute):
        study_harness.wait_until_connected(member, "study")
    study.release()
    assert [spec.partitions_def for spec in partner_assets(study.institute.home)] == [None]
