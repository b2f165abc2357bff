"""Runs three overlapping `comity dbt` jobs in a loop on PostgreSQL, and kills one of them at a random time.

The test runs only if `COMITY_OVERLAP_S` gives its duration in seconds. It can take two minutes longer than that.
"""

import json
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest

from comity.node.api.leases import LEASE_S
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.stored_data_schemas import PartitionName
from command_line import run_comity
from dbt_processes import DbtProcess
from dbt_shop import select
from postgresql_server import run_postgresql

DURATION_S = float(os.environ.get("COMITY_OVERLAP_S", "0"))
JOB_S_MAX = 30.0
"""The allowance for the job that is next in line to finish."""
JOBS = {"nightly": "customers+", "hourly": "people+", "export": "repeat_buyers reader"}

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not DURATION_S, reason="COMITY_OVERLAP_S is not set")]


def test_tables_match_their_records_after_a_job_is_killed(shop):
    shop.start()
    shop.write(
        people="select *, clock_timestamp() as built_at from {{ ref('customers') }}",
        history=select("people", materialized="incremental"),
        reader=select("history"),
    )
    processes = {}
    finishes = []

    def repeat_job(name):
        while time.monotonic() < deadline:
            command = ["comity", "dbt", "build", "-s", *JOBS[name].split(), "--target-path", f"target/{name}"]
            variables = os.environ | {"COMITY_HOME": str(shop.node.home)}
            processes[name] = DbtProcess(command, env=variables, cwd=shop.folder)
            result = processes[name].read_result()
            if result.returncode == -signal.SIGKILL:
                continue
            assert result.returncode == 0, result.stdout.decode()
            finishes.append(time.monotonic())

    with run_postgresql("UTC") as url, ThreadPoolExecutor() as pool:
        host = url.partition("host=")[2]
        target = {"type": "postgres", "host": host, "port": 5432, "user": "comity", "password": ""}
        target |= {"dbname": "postgres", "schema": "prod"}
        profiles = {"shop": {"target": "prod", "outputs": {"prod": target}}}
        (shop.folder / "profiles.yml").write_text(json.dumps(profiles))
        shop.dbt("build").expect(0)

        deadline = time.monotonic() + DURATION_S
        jobs = [pool.submit(repeat_job, name) for name in JOBS]
        threading.Event().wait(random.uniform(0.2, 0.9) * DURATION_S)
        processes[random.choice(list(JOBS))].kill()
        killed_at = time.monotonic()
        for job in jobs:
            job.result()
        inspection = run_comity(
            "inspect", "*", "--dbt", shop.folder, "--home", shop.node.home, "--json", status=None
        )

    result = {entry["asset"]: entry["status"] for entry in inspection.json["assets"]}
    times = sorted([killed_at, *finishes])
    longest_pause_s = max(later - earlier for earlier, later in pairwise(times))
    assert longest_pause_s < LEASE_S + JOB_S_MAX
    request = RelationsRequest(inputs=list(map(PartitionName, result)), with_gaps=True)
    with_gaps = {model.asset for model in shop.node.bridge.find_relations(request).inputs if model.gaps}
    assert result.keys() == {"customers", "people", "history", "reader", "repeat_buyers"}
    assert {
        asset for asset, status in result.items() if status not in ("matches", "columns_match")
    } <= with_gaps
