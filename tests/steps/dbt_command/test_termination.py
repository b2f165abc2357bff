"""Tests that a dbt job that is stopped cancels its query in the database, and leaves no temporary files."""

import json
import os
import signal
import tempfile
from contextlib import closing

import dagster as dg
import psycopg2
import pytest
from dagster_dbt import DbtCliResource, dbt_assets

from dbt_processes import DBT, DbtProcess, run_dbt
from postgresql_server import run_postgresql
from study_coalitions import wait_until_truthy

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]


@pytest.fixture
def is_query_running(shop):
    """Add a slow model on PostgreSQL, and return a function that checks whether its query is running."""
    shop.start()
    shop.write(slow="{{ config(materialized='table') }} select 1 as id from pg_sleep(40)")
    with run_postgresql("UTC") as url:
        login = {"host": url.partition("host=")[2], "dbname": "postgres", "user": "comity"}
        target = login | {"type": "postgres", "port": 5432, "password": "", "schema": "prod"}
        profiles = {"shop": {"target": "prod", "outputs": {"prod": target}}}
        (shop.folder / "profiles.yml").write_text(json.dumps(profiles))
        with closing(psycopg2.connect(**login)) as connection:
            connection.autocommit = True

            def check():
                with connection.cursor() as cursor:
                    cursor.execute("select from pg_stat_activity where wait_event = 'PgSleep'")
                    return bool(cursor.rowcount)

            yield check


@pytest.fixture
def temp_dir(tmp_path, monkeypatch, is_query_running):
    """The directory for temporary files, in this process and in those that it starts."""
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_command_cleans_up_although_sigterm_is_repeated(shop, is_query_running, temp_dir):
    variables = os.environ | {"COMITY_HOME": str(shop.node.home)}
    process = DbtProcess(["comity", "dbt", "run", "-s", "slow"], env=variables, cwd=shop.folder)
    wait_until_truthy(is_query_running)
    assert list(temp_dir.glob("comity-dbt-*"))
    process.send_signal(signal.SIGTERM)
    for _ in process.stdout:
        process.send_signal(signal.SIGTERM)
    assert process.read_result().returncode != 0
    assert not is_query_running()
    assert not list(temp_dir.glob("comity-dbt-*"))


@pytest.mark.parametrize("error", [dg.DagsterExecutionInterruptedError, dg.RetryRequested, None])
def test_dagster_step_stops_dbt_before_it_ends(shop, is_query_running, temp_dir, error):
    run_dbt([DBT, "parse", "--quiet"], shop.folder).check_returncode()
    processes = []

    @dbt_assets(manifest=shop.folder / "target/manifest.json", select="slow")
    def models(context, dbt: DbtCliResource):
        if context.retry_number:
            raise dg.Failure
        invocation = dbt.cli(["run"], context=context)
        processes.append(invocation.process)
        wait_until_truthy(is_query_running)
        if error is not None:
            raise error
        invocation.process.send_signal(signal.SIGTERM)
        yield from invocation.stream()

    resources = {"dbt": DbtCliResource(shop.folder, dbt_executable=DBT)}
    job = shop.govern(dg.Definitions([models], resources=resources))
    assert not job.execute_in_process(raise_on_error=False).success
    assert not is_query_running()
    assert not list(temp_dir.glob("comity-dbt-*"))
    (process,) = processes
    assert process.poll() is not None
    process.stdout.close()
