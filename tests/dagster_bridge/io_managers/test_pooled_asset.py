"""Tests pooled query assets in Dagster runs."""

import functools

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern, pooled_asset
from comity.dagster_bridge.introspection.internals import get_op_function
from comity.node.launching.ticket_tags import TICKET_TAG
from comity.protocol.errors import ConfigError
from fake_node import decide_execute
from launch_gate_project import open_launch_queue
from pooling_study import (
    TOTAL_SQL,
    WARDS_SQL,
    build_pooling_policy,
    build_visits_table,
    create_officer_options,
    create_pooling_study,
    get_latest_query,
    offer_table,
)
from study_coalitions import INSTITUTE, NORTH, SOUTH, run_study_harness

SQL = WARDS_SQL.format("visits")


def run(assets, home, folder, *, tags=None, **options):
    resources = {
        "io_manager": GovernedFilesIOManager(base=str(folder / "data")),
        "duckdb": GovernedDuckDBIOManager(database=str(folder / "tables.duckdb")),
        "plain": dg.InMemoryIOManager(),
    }
    defs = govern(dg.Definitions(assets, resources=resources), home=home, wait_max_s=10, **options)
    return defs.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False, tags=tags)


def get_failure_data(result):
    (event,) = result.get_step_failure_events()
    return event.step_failure_data.user_failure_data


@pytest.mark.slow
def test_missing_site_response_defers_and_sites_own_downstream_assets(tmp_path):
    wards = pooled_asset("wards", SQL, sites=[NORTH, SOUTH], wait_max_s=0, retry_policy=dg.RetryPolicy())
    total = pooled_asset(
        "total",
        TOTAL_SQL.format("visits"),
        partial=True,
        wait_max_s=0,
        io_manager_key="duckdb",
        key_prefix="study",
    )

    @dg.asset
    def paper(wards: pd.DataFrame, total: pd.DataFrame) -> pd.DataFrame:
        assert (list(wards.patients), list(total.patients_low)) == ([60], [20])
        return wards

    assert {key.to_user_string() for key in wards.dependency_keys} == {
        "north_example/answers",
        "south_example/answers",
    }
    with run_study_harness() as harness:
        institute, north, south = create_pooling_study(harness, build_pooling_policy("visits"))
        offer_table(north, institute, "visits", build_visits_table(east=40), "--approval", "officer")
        offer_table(south, institute, "visits", build_visits_table(east=20))
        deferred_result = run([wards], institute.home, tmp_path)
        assert deferred_result.retry_attempts_for_node("wards") == 1
        assert get_failure_data(deferred_result).metadata["comity/outcome"].value == "defer"
        assert get_failure_data(deferred_result).metadata["comity/sites"].value == {
            NORTH: "waits",
            SOUTH: "answered",
        }

        north.comity(
            "release",
            "approve",
            get_latest_query(north, "visits")["answer_asset"],
            "--to",
            INSTITUTE,
            "--yes",
            *create_officer_options(north),
        )
        result = run([wards, total, paper], institute.home, tmp_path)
        assert result.success, get_failure_data(result)
        (materialization,) = result.asset_materializations_for_node("wards")
        assert materialization.metadata["comity/sites"].value == {NORTH: "answered", SOUTH: "answered"}
        assert materialization.metadata["comity/cuts"].value == {NORTH: None, SOUTH: None}
        # Two pooled assets, each with its figures, and the paper.
        assert len(institute.list_records("home", "actuation")) == 5
        for name in ("wards", "paper"):
            assert institute.get_latest_version(name, "study")["governance"]["owners"] == [
                INSTITUTE,
                NORTH,
                SOUTH,
            ]


@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize(
    ("manager", "options", "message"),
    [
        ("plain", {}, "only Comity's IO managers"),
        ("io_manager", {"credential": "preview/pr-1"}, "cannot run in a preview"),
        ("io_manager", {"ticket": "ticket"}, "has no launch ticket"),
        ("io_manager", {"tags": {TICKET_TAG: "ticket"}}, "has no launch ticket"),
    ],
)
def test_unsupported_pooled_asset_setup_fails_with_reason(tmp_path, manager, options, message):
    result = run([pooled_asset("wards", SQL, io_manager_key=manager)], tmp_path, tmp_path, **options)
    assert message in get_failure_data(result).description


def test_pooled_asset_fails_on_local_node_without_sites(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_LOCAL", "1")
    # The report of the refusal would start the node.
    monkeypatch.setattr("comity.dagster_bridge.gate.gate.Gate.on_step_failure", lambda *_: None)
    (tmp_path / "definitions.py").touch()
    result = run([pooled_asset("wards", SQL)], None, tmp_path, code_root=tmp_path)
    assert "no sites to query" in get_failure_data(result).description


@pytest.mark.parametrize("options", [{"sites": NORTH}, {"partitions_def": None}, {"wait_max_s": -1}])
def test_invalid_option_is_rejected_at_definition_time(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        pooled_asset("wards", SQL, **options)


@pytest.mark.slow
def test_function_imitating_pooled_asset_is_still_gated(node, tmp_path):
    @dg.asset(name="wards")
    @functools.wraps(get_op_function(pooled_asset("wards", SQL).op))
    def wrapped():
        return pd.DataFrame({"patients": [1]})

    run([wrapped], node.home, tmp_path)
    assert [request.step for request in node.steps] == ["wards"]


LAUNCHED = """
import dagster as dg
from comity.dagster_bridge import govern, pooled_asset

@dg.asset
def b(a): ...

@dg.asset
def other(): ...

defs = dg.Definitions([pooled_asset("a", "SELECT count(*) FROM visits", sites=["north.example"]), b, other])
GOVERN
"""


@pytest.mark.slow
def test_launch_gate_skips_pooled_assets(node, tmp_path):
    node.default_decision = decide_execute
    node.set_governed_patterns("*/**")
    with open_launch_queue(tmp_path, node, definitions=LAUNCHED) as queue:
        runs = [queue.submit("a", "b", "other"), queue.submit("a")]
        queue.run_daemon_iterations()
        # The second request only checks quorums.
        requested = sorted(
            ([unit.step for unit in request.steps], request.later) for request in node.launches
        )
        assert requested == [([], []), (["other"], [])]
        assert sorted(queue.launched_run_ids) == sorted(runs)
