"""Tests that finished work is not lost when the node restarts while a step's function or a command is running."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import dagster as dg
import pandas as pd
import pytest

from comity.dagster_bridge import GovernedFilesIOManager
from comity.dagster_bridge.gate.gate import Gate, GateOptions
from comity.dagster_bridge.introspection.internals import install_gate
from comity.steps.evidence.measurement import measure_code
from dagster_runs import get_step_failure
from exec_runs import ExecResult, ExecWorkspace, register_file_version
from fake_node import FakeNode, ScriptedApiError, create_fake_node_directory, decide_execute

WAIT_S = 10.0


class Stopped:
    """A node that can be stopped and started, and the time that passes for who waits for it."""

    def __init__(self, home: Path) -> None:
        self.node = FakeNode(home, otherwise=decide_execute)
        self.runs = ExitStack()
        self.now_s = 0.0
        self.back_s: float | None = None
        """When it is started again; None: never."""

    def start(self) -> None:
        self.runs.enter_context(self.node.serve())

    def stop(self) -> None:
        self.runs.close()

    def pause(self, seconds: float) -> None:
        before = self.now_s
        self.now_s = self.now_s + seconds
        if self.back_s is not None and before < self.back_s <= self.now_s:
            self.start()

    def make(self, folder: Path, work: Callable[[], None]) -> dg.ExecuteInProcessResult:
        """Make an asset whose function does this."""

        @dg.asset
        def released() -> pd.DataFrame:
            work()
            return pd.DataFrame({"n": [1]})

        options = GateOptions(
            code=measure_code(Path(__file__).parent), home=self.node.home, wait_max_s=WAIT_S
        )
        install_gate(released.op, Gate(options, pause=self.pause, clock=lambda: self.now_s))
        store = GovernedFilesIOManager(base=str(folder), home=str(self.node.home))
        return dg.materialize([released], resources={"io_manager": store}, raise_on_error=False)


@pytest.fixture
def stopped() -> Iterator[Stopped]:
    with create_fake_node_directory() as home:
        stopped = Stopped(home)
        stopped.start()
        yield stopped
        stopped.stop()


@pytest.mark.slow
def test_output_is_recorded_after_node_restarts(stopped: Stopped, tmp_path: Path) -> None:
    stopped.back_s = WAIT_S - 1
    assert stopped.make(tmp_path, stopped.stop).success
    assert len(stopped.node.materializations) == 1
    assert (tmp_path / "released.parquet").is_file()


def test_step_reports_node_not_running_after_wait_times_out(stopped: Stopped, tmp_path: Path) -> None:
    text, metadata = get_step_failure(stopped.make(tmp_path, stopped.stop), "released")
    assert (
        "released was not recorded, so the previous version is unchanged: No Comity node is listening on"
        in text
    )
    assert f"did not start within {WAIT_S:g} s" in text
    assert metadata["comity/causes"] == [{"code": "node_not_running"}]
    assert stopped.now_s == pytest.approx(WAIT_S)


def test_record_request_is_not_retried_after_server_error(
    stopped: Stopped, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(self: FakeNode, form: object) -> None:
        raise ScriptedApiError(500, "node_fault")

    monkeypatch.setattr(FakeNode, "_actuate", fail)
    text, _ = get_step_failure(stopped.make(tmp_path, lambda: None), "released")
    assert "Cannot confirm that clinic-north.example/released was recorded" in text
    assert (len(stopped.node.materializations), stopped.now_s) == (1, 0.0)


@pytest.mark.slow
def test_exec_output_is_recorded_after_node_restarts(stopped: Stopped, tmp_path: Path) -> None:
    (stopped.node.home / "node.toml").write_text("")
    bench = ExecWorkspace(tmp_path, stopped.node.home)
    register_file_version(stopped.node, bench.patients, "patients")
    working = tmp_path / "working"
    os.mkfifo(working)
    with bench.work.open("a") as work:
        # Opening a pipe waits for its other end: first it says that the command runs, then that it may end.
        work.write(f"open({str(working)!r}, 'w').close()\nopen({str(working)!r}).close()\n")
    process = bench.start("--json")
    working.open().close()
    stopped.stop()
    working.open("w").close()
    assert process.stderr is not None
    said = process.stderr.readline()
    assert "Waiting up to 60 s for the node, to record the step's result" in said
    stopped.start()
    output, errors = process.communicate(timeout=30)
    done = ExecResult(process.wait(), output, errors)
    assert (done.status, done.json["outputs"]["released"]["became"]) == (0, "promoted")
