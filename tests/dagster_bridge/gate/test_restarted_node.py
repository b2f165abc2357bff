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


class RestartableNode:
    """A node that can be stopped and started, and the time that passes for who waits for it."""

    def __init__(self, home: Path) -> None:
        self.node = FakeNode(home, default_decision=decide_execute)
        self.runs = ExitStack()
        self.now_s = 0.0
        self.restart_after_s: float | None = None
        """When it is started again; None: never."""

    def start(self) -> None:
        self.runs.enter_context(self.node.serve())

    def stop(self) -> None:
        self.runs.close()

    def pause(self, seconds: float) -> None:
        before = self.now_s
        self.now_s = self.now_s + seconds
        if self.restart_after_s is not None and before < self.restart_after_s <= self.now_s:
            self.start()

    def materialize(self, folder: Path, work: Callable[[], None]) -> dg.ExecuteInProcessResult:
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
def restartable_node() -> Iterator[RestartableNode]:
    with create_fake_node_directory() as home:
        restartable_node = RestartableNode(home)
        restartable_node.start()
        yield restartable_node
        restartable_node.stop()


@pytest.mark.slow
def test_output_is_recorded_after_node_restarts(restartable_node: RestartableNode, tmp_path: Path) -> None:
    restartable_node.restart_after_s = WAIT_S - 1
    assert restartable_node.materialize(tmp_path, restartable_node.stop).success
    assert len(restartable_node.node.materializations) == 1
    assert (tmp_path / "released.parquet").is_file()


def test_step_reports_node_not_running_after_wait_times_out(
    restartable_node: RestartableNode, tmp_path: Path
) -> None:
    text, metadata = get_step_failure(
        restartable_node.materialize(tmp_path, restartable_node.stop), "released"
    )
    assert (
        "released was not recorded, so the previous version is unchanged: No Comity node is listening on"
        in text
    )
    assert f"did not start within {WAIT_S:g} s" in text
    assert metadata["comity/causes"] == [{"code": "node_not_running"}]
    assert restartable_node.now_s == pytest.approx(WAIT_S)


def test_record_request_is_not_retried_after_server_error(
    restartable_node: RestartableNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(self: FakeNode, request: object) -> None:
        raise ScriptedApiError(500, "node_fault")

    monkeypatch.setattr(FakeNode, "_record_materialization", fail)
    text, _ = get_step_failure(restartable_node.materialize(tmp_path, lambda: None), "released")
    assert "Cannot confirm that clinic-north.example/released was recorded" in text
    assert (len(restartable_node.node.materializations), restartable_node.now_s) == (1, 0.0)


@pytest.mark.slow
def test_exec_output_is_recorded_after_node_restarts(
    restartable_node: RestartableNode, tmp_path: Path
) -> None:
    (restartable_node.node.home / "node.toml").write_text("")
    workspace = ExecWorkspace(tmp_path, restartable_node.node.home)
    register_file_version(restartable_node.node, workspace.patients, "patients")
    fifo = tmp_path / "working"
    os.mkfifo(fifo)
    with workspace.work.open("a") as work:
        # Opening a pipe waits for its other end: first it says that the command runs, then that it may end.
        work.write(f"open({str(fifo)!r}, 'w').close()\nopen({str(fifo)!r}).close()\n")
    process = workspace.start("--json")
    fifo.open().close()
    restartable_node.stop()
    fifo.open("w").close()
    assert process.stderr is not None
    message = process.stderr.readline()
    assert "Waiting up to 60 s for the node, to record the step's result" in message
    restartable_node.start()
    output, errors = process.communicate(timeout=30)
    result = ExecResult(process.wait(), output, errors)
    assert (result.status, result.json["outputs"]["released"]["became"]) == (0, "promoted")
