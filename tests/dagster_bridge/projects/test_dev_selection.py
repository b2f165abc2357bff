"""Tests which part of a project `comity dev --materialize` selects to run."""

import dagster as dg
import pytest

from comity.dagster_bridge.projects.selection import ProjectError, SelectedJob, build_selected_job


class TripsConfig(dg.Config):
    borough: str
    least: int = 1


class Warehouse(dg.ConfigurableResource):
    url: str


@dg.asset(check_specs=[dg.AssetCheckSpec("own", asset="trips")])
def trips() -> tuple[int, None]: ...


@dg.asset
def on_request(config: TripsConfig, trips: int) -> int: ...


@dg.asset
def report(on_request: int) -> int: ...


@dg.asset(partitions_def=dg.StaticPartitionsDefinition(["north", "south"]))
def clinics() -> int: ...


@dg.asset(group_name="daily")
def summary(clinics: int, trips: int) -> int: ...


@dg.asset(partitions_def=dg.DynamicPartitionsDefinition(name="files"), group_name="files")
def scanned() -> int: ...


@dg.multi_asset(outs={"o": dg.AssetOut(key=["a b", "c d"]), "p": dg.AssetOut(key="p")})
def two() -> tuple[int, int]: ...


@dg.asset
def stored(warehouse: Warehouse) -> int: ...


@dg.asset
def sent(post: Warehouse) -> int: ...


@dg.asset_check(asset=trips)
def many(config: TripsConfig) -> dg.AssetCheckResult: ...


@dg.multi_asset_check(specs=[dg.AssetCheckSpec("a", asset="trips"), dg.AssetCheckSpec("b", asset="report")])
def across() -> tuple[dg.AssetCheckResult, dg.AssetCheckResult]: ...


@dg.asset_check(asset=trips)
def some() -> dg.AssetCheckResult: ...


@pytest.fixture(scope="module")
def project() -> dg.Definitions:
    return dg.Definitions(
        [trips, on_request, report, clinics, summary, scanned, two, stored, sent, dg.AssetSpec("raw")],
        asset_checks=[many, some, across],
        resources={
            "warehouse": Warehouse.configure_at_launch(),
            "post": Warehouse(url=dg.EnvVar("A_VARIABLE_THAT_IS_NOT_SET")),
        },
    )


def select_job(project: dg.Definitions, select: str, partition: str = "") -> SelectedJob:
    with dg.DagsterInstance.ephemeral() as instance:
        return build_selected_job(project, select, partition, instance)


def get_selected_assets(project: dg.Definitions, select: str, partition: str = "") -> set[str]:
    job = select_job(project, select, partition).job
    return {key.to_user_string() for key in job.asset_layer.selected_asset_keys}


def test_selection_accepts_dagster_syntax_and_plain_asset_names(project: dg.Definitions) -> None:
    all_assets = {"trips", "a b/c d", "p"}
    for select, expected in {
        "*": all_assets,
        "trips": {"trips"},
        "a b/c d": {"a b/c d", "p"},  # one function makes both, and cannot make one of them
        'key:"a b/c d"': {"a b/c d", "p"},
        "trips, a b/c d": all_assets,
        'key:"trips" or key:"p"': all_assets,
        "group:default": all_assets,
        "key:t*": {"trips"},
        "+trips": {"trips"},
    }.items():
        assert get_selected_assets(project, select) == expected, select
    assert get_selected_assets(project, "+summary", "north") == {"clinics", "trips", "summary"}
    assert get_selected_assets(project, "trips+1", "north") == {"trips", "summary"}
    assert get_selected_assets(project, "trips, scanned", "a.csv") == {"trips", "scanned"}


def test_unmaterializable_assets_and_their_descendants_are_skipped(project: dg.Definitions) -> None:
    run = select_job(project, "*")
    assert {check.name for check in run.job.asset_layer.asset_graph.asset_check_keys} == {"own", "some"}
    left = run.skipped
    assert set(left) == {
        "on_request",
        "report",
        "clinics",
        "summary",
        "stored",
        "scanned",
        "sent",
        "check many on trips",
    }
    assert "{'ops': {'on_request': {'config': {'borough': '...'}}}}" in left["on_request"]
    assert "'warehouse'" in left["stored"]
    assert left["sent"] == "the environment variable A_VARIABLE_THAT_IS_NOT_SET is not set"
    assert "--partition south" in left["clinics"]
    assert left["report"] == "it depends on on_request"
    assert left["summary"] == "it depends on clinics"
    assert set(select_job(project, "*", "north").skipped) == {
        "on_request",
        "report",
        "stored",
        "scanned",
        "sent",
        "check many on trips",
    }


def test_selection_with_nothing_to_materialize_raises_one_line_error(project: dg.Definitions) -> None:
    for select, partition, *phrases in (
        ("tirps", "", "'tirps' does not match any asset", "trips"),
        ("key:tirps", "", "'key:tirps' does not match any asset", "trips"),
        ("group:dayly", "", "group:daily"),
        ("trips and", "", "not a valid asset selection", "trips"),
        ("raw", "", "'raw' does not match any asset that this project materializes"),
        ("zzz", "", "Available assets", "clinics"),
        ("on_request", "", "on_request", "requires run configuration"),
        ("clinics", "west", "clinics", "no partition 'west'"),
        ("clinics", "", "--partition south"),
    ):
        with pytest.raises(ProjectError) as raised:
            select_job(project, select, partition)
        for phrase in phrases:
            assert phrase in str(raised.value)
        assert "\n" not in str(raised.value)
