"""Tests that overlapping dbt jobs wait for each other, with `comity dbt` and under Dagster."""

import os
import secrets
import signal
from concurrent.futures import ThreadPoolExecutor

import dagster as dg
import pytest
from dagster_dbt import DbtCliResource, dbt_assets

from comity.dagster_bridge import govern
from comity.node.client import OutputSpec, StartRequest
from comity.node.client.lease_schemas import LeaseEndRequest, LeaseRequest
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_schemas import PartitionName
from dbt_processes import DBT, DbtProcess, run_dbt
from dbt_shop import select

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]


def request_lease(shop, asset):
    """Request a lease as another job would, and return its status and the request that releases it."""
    request = LeaseRequest(secrets.token_hex(32), "other-run", "other", [PartitionName(asset)])
    return shop.node.bridge.request_lease(request).status, LeaseEndRequest(request.id)


def is_free(shop, asset):
    status, end = request_lease(shop, asset)
    shop.node.bridge.release_lease(end)
    return status == "held"


def test_command_waits_for_the_source_of_a_view_and_releases_its_lease(shop, monkeypatch):
    shop.start()
    shop.write(
        recent=select("customers", materialized="view"), reader=select("recent"), broken="select absent"
    )
    shop.dbt("build").expect(1, reader="success", broken="error")
    status, end = request_lease(shop, "customers")
    assert status == "held"

    run = shop.dbt("--json", "run", "-s", "reader", COMITY_LEASE_WAIT_S="1").expect(1, reader="error")
    assert (run.report["outcome"], run.report["models"]["reader"]["causes"]) == ("defer", ["lease_held"])
    assert "other-run" in run.output
    shop.node.bridge.release_lease(end)
    assert is_free(shop, "reader")
    shop.dbt("retry", COMITY_LEASE_WAIT_S="0").expect(0, reader="success")


def test_simultaneous_commands_take_turns_on_one_duckdb_file(shop):
    shop.start()

    def build(name):
        return shop.dbt("build", "--target-path", name).expect(0)

    with ThreadPoolExecutor() as pool:
        list(pool.map(build, ["hourly", "nightly"]))
    assert shop.node.get_latest_version("repeat_buyers")["generation"] == 2
    assert set(shop.inspect().values()) == {"matches"}


def test_sigterm_releases_the_lease(shop):
    shop.start()
    shop.write(slow="select count(*) as n from range(3000000000) where hash(range) = 0")
    variables = os.environ | {"COMITY_HOME": str(shop.node.home)}
    process = DbtProcess(["comity", "dbt", "run", "-s", "slow"], env=variables, cwd=shop.folder)
    assert any(b"START" in line for line in process.stdout)
    assert not is_free(shop, "slow")

    process.send_signal(signal.SIGTERM)
    assert process.read_result().returncode != 0
    assert is_free(shop, "slow")


def test_job_without_a_lease_that_dies_leaves_a_gap(shop):
    def start_and_die():
        step = shop.node.step([OutputSpec("customers", reversible=True)])
        shop.node.bridge.start_output(StartRequest(step.intent, "customers"))

    def list_gaps():
        request = RelationsRequest(inputs=[PartitionName("customers")], with_gaps=True)
        return shop.node.bridge.find_relations(request).inputs[0].gaps

    shop.start()
    shop.dbt("seed").expect(0)
    start_and_die()
    assert list_gaps() == ["unfinished_start"]
    shop.dbt("seed").expect(0)
    assert list_gaps() == []

    # This job reads its hook from a pipe, so it is still running when the other one starts.
    pipe = shop.harness.directory / "pipe"
    os.mkfifo(pipe)
    with (shop.folder / "dbt_project.yml").open("a") as file:
        file.write(f"\non-run-start: from read_csv('{pipe}', columns={{n:'int'}}, auto_detect=false)\n")
    with ThreadPoolExecutor() as pool:
        job = pool.submit(shop.dbt, "seed")
        with pipe.open("w"):
            start_and_die()
        job.result().expect(0)
    assert list_gaps() == ["unfinished_start"]


def test_dagster_step_holds_its_lease_for_each_attempt(shop, monkeypatch):
    monkeypatch.setenv("COMITY_LEASE_WAIT_S", "0")
    monkeypatch.chdir(shop.folder)
    shop.start()
    shop.write(recent=select("customers", materialized="view"), reader=select("recent"))
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    observations = []

    @dbt_assets(manifest=shop.folder / "target/manifest.json", retry_policy=dg.RetryPolicy(max_retries=1))
    def models(context, dbt: DbtCliResource):
        observations.append(is_free(shop, "customers"))
        if len(observations) == 1:
            raise ValueError("The first attempt fails.")
        yield from dbt.cli(["build"], context=context).stream()

    defs = govern(
        dg.Definitions([models], resources={"dbt": DbtCliResource(shop.folder, dbt_executable=DBT)}),
        home=shop.node.home,
        code_root=shop.folder,
        purpose="study",
    )
    job = defs.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process().success
    assert observations == [False, False]

    assert request_lease(shop, "customers")[0] == "held"
    result = job.execute_in_process(asset_selection=[dg.AssetKey("reader")], raise_on_error=False)
    assert not result.success
    assert observations == [False, False]
    assert is_free(shop, "reader")
