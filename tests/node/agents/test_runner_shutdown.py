"""Tests that a stopping node leaves no runner process and no extracts behind, whatever its runner is doing."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import trio
import trio.testing

from comity.node.agents import runners
from comity.node.client.runner_pipe import JobProcess, JobProcessError
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from study_coalitions import NORTH, run_study_harness

RESPOND_UNLESS_SLOW = """
import sys
for line in sys.stdin:
    if "slow" not in line:
        print("{}", flush=True)
"""


@pytest.fixture(scope="module")
def home():
    with run_study_harness() as harness:
        yield NodeDirectory(harness.member(NORTH).home)


@pytest.mark.parametrize("pause_point", ["before the job", "during the job", "after the job"])
async def test_stopping_leaves_no_process_and_no_extracts(home, monkeypatch, pause_point):
    pause_reached = threading.Event()
    stopped = threading.Event()
    processes = []
    extract = Path(home.extracts, runners.POOL_RUNNER_NAME, "rows.parquet")

    def pause_at(point):
        if pause_point == point:
            extract.parent.mkdir(parents=True)
            extract.touch()
            pause_reached.set()
            assert point == "during the job" or stopped.wait(30)

    class PausingProcess(JobProcess):
        def __init__(self, _, environment):
            super().__init__([sys.executable, "-S", "-c", RESPOND_UNLESS_SLOW], environment)

        def _spawn(self):
            processes.append(super()._spawn())
            pause_at("during the job")
            return processes[-1]

        def run_job(self, *arguments):
            pause_at("before the job")
            result = super().run_job(*arguments)
            pause_at("after the job")
            return result

    async def run_manager():
        try:
            await manager.run()
        finally:
            stopped.set()

    monkeypatch.setattr(runners, "JobProcess", PausingProcess)
    manager = runners.RunnerManager(home, read_config(home.config))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_manager)
        await trio.testing.wait_all_tasks_blocked()
        job = "slow" if pause_point == "during the job" else "quick"
        nursery.start_soon(manager.run_job, runners.POOL_RUNNER_NAME, job)
        assert await trio.to_thread.run_sync(pause_reached.wait, 30)
        nursery.cancel_scope.cancel()
    assert all(process.returncode is not None and process.stdout.closed for process in processes)
    assert len(processes) == (pause_point != "before the job")
    assert not extract.parent.exists()


def test_shutdown_interrupts_job_that_nobody_cancels():
    process = JobProcess([sys.executable, "-S", "-c", RESPOND_UNLESS_SLOW], {})
    is_waiting = threading.Event()
    with ThreadPoolExecutor() as pool:
        # The job polls for cancellation while it waits, and `set` returns `None`, so it is never canceled.
        job = pool.submit(process.run_job, "slow", 20, is_waiting.set)
        assert is_waiting.wait(30)
        process.shut_down()
    assert isinstance(job.exception(), JobProcessError)
    assert not job.exception().timed_out
