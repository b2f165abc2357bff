"""Tests `comity dev` end to end, including that its three node processes stop however the command exits."""

from __future__ import annotations

import importlib.util
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from comity.node.node_dir.node_directory import SOCKET_BYTES_MAX
from comity_process import PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import build_clean_environment
from ports import find_free_ports
from waiting import PollTimer

READY_S = 300.0
END_S = 60.0
MEMBERS = ["first.dev.test", "second.dev.test", "third.dev.test"]
PROJECT = """
import dagster as dg
import pandas as pd

class Wanted(dg.Config):
    least: int

class Real(dg.ConfigurableIOManager):
    def handle_output(self, context, obj): raise SystemExit("nothing is written to the real place")
    def load_input(self, context): return pd.DataFrame({"age": [50]})

@dg.asset
def patients() -> pd.DataFrame:
    print("a project may print what it likes")
    return pd.DataFrame({"age": [30, 40]})

@dg.asset
def counted(patients: pd.DataFrame) -> pd.DataFrame:
    return patients.describe().reset_index()

@dg.asset
def written() -> None:
    pass

@dg.asset(deps=[written])
def late() -> dict:
    return {"a": 1}["b"]

@dg.asset
def asked(config: Wanted, patients) -> pd.DataFrame:
    return patients

@dg.asset(deps=["site"])
def reads(outside: pd.DataFrame) -> pd.DataFrame:
    return outside

defs = dg.Definitions(
    assets=[patients, counted, written, late, asked, reads, dg.AssetSpec("outside")],
    resources={"io_manager": Real()},
)
"""


class DevProcess:
    """One `comity dev --json`, in a process of its own, with its temporary files below `directory`.

    Args:
        fresh_process: it and its nodes are programs that import everything, as on a laptop. Otherwise they are forked.
    """

    def __init__(self, directory: Path, *arguments: object, fresh_process: bool = False) -> None:
        self.errors = directory / "errors.log"
        self.temporary = directory / "t"
        self.temporary.mkdir(exist_ok=True)
        command = ["dev", "--json", *map(str, arguments)]
        environment = build_clean_environment(TMPDIR=str(self.temporary))
        self.process: subprocess.Popen[str] | ComityProcess
        with self.errors.open("ab") as errors:
            if fresh_process:
                self.process = subprocess.Popen(
                    [sys.executable, "-P", "-m", "comity.node.cli", *command],
                    stdout=subprocess.PIPE,
                    stderr=errors,
                    text=True,
                    env=environment,
                    start_new_session=True,
                )
            else:
                self.process = ComityProcess(
                    command, environment, stdout=PIPE, stderr=errors.fileno(), start_new_session=True
                )

    def line(self) -> Any:
        assert self.process.stdout is not None
        assert select.select([self.process.stdout], [], [], READY_S)[0], self.errors.read_text()
        line = self.process.stdout.readline()
        assert line, self.errors.read_text()
        return json.loads(line)

    def end(self, number: signal.Signals) -> int:
        self.process.send_signal(number)
        return self.process.wait(END_S)

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(END_S)
        if self.process.stdout is not None:
            self.process.stdout.close()


def wait_until_exited(pids: list[int]) -> None:
    """Wait until no such process is left; a zombie whose new parent has not looked yet is gone, too."""
    wait = PollTimer(END_S)
    while pids := list(filter(is_alive, pids)):
        wait.pause(pids)


def is_alive(pid: int) -> bool:
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False)
    return bool(state.stdout.strip()) and not state.stdout.startswith("Z")


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_three_nodes_vote_stop_with_command_and_resume_from_kept_folder(temp_dir: Path) -> None:
    folder = temp_dir / "d"
    with closing(DevProcess(temp_dir, "--keep", folder, fresh_process=True)) as first:
        ready = first.line()
        assert "error" not in ready, ready["error"]
        assert (ready["ready"], ready["realm"], ready["kept"]) == (True, "preview/dev", True)
        assert [member["member"] for member in ready["members"]] == MEMBERS
        assert ready["first"]["outcome"] == "execute"
        for member in ready["members"]:
            home = Path(member["home"])
            node_status = run_comity("node", "status", "--home", home, "--json").json
            assert (node_status["votes"], node_status["reachable"], node_status["coalition"]) == (
                True,
                3,
                ready["coalition"],
            )
            assert home.stat().st_mode & 0o777 == 0o700
            assert Path(member["socket"]).is_socket()
        home = ready["members"][0]["home"]
        (decision,) = run_comity("decision", "list", "--home", home, "--json").json
        assert (
            len(run_comity("decision", "show", decision["decision"], "--home", home, "--json").json["votes"])
            == 3
        )
        (version,) = run_comity("lineage", "show", "hello", "--home", home, "--json").json["actuations"]
        assert version["asset"] == "first.dev.test/hello"
        # Nobody can clear away behind a process that is killed; nothing of it runs on all the same.
        pids = [member["pid"] for member in ready["members"]]
        assert all(map(is_alive, pids))
        first.process.kill()
        wait_until_exited(pids)

    with closing(DevProcess(temp_dir, "--keep", folder)) as second:
        second_ready = second.line()
        assert second_ready["coalition"] == ready["coalition"]
        # A second one on the same folder is told so, and takes nothing from the first.
        message = run_comity("dev", "--keep", folder, "--json", status=2).json["error"]["message"]
        assert "running" in message
        assert second.end(signal.SIGINT) == 0
        end = second.line()
        assert (end["ended"], end["reason"], end["kept"]) == (True, "interrupted", True)
        wait_until_exited([member["pid"] for member in second_ready["members"]])
    assert not Path(second_ready["members"][0]["socket"]).exists()
    assert (folder / "site" / "policy.cedar").exists()


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_dagster_project_is_governed_without_editing_its_files(temp_dir: Path) -> None:
    pytest.importorskip("dagster")
    project = temp_dir / "project" / "definitions.py"
    project.parent.mkdir()
    project.write_text(PROJECT)
    with closing(
        DevProcess(temp_dir, "--dagster", project.parent, "--materialize", "*", "--preview-writes", "allow")
    ) as run:
        ready = run.line()
        assert ready["ready"] is True
        end = run.line()
        assert run.process.wait(END_S) == 1, "the function of one asset fails, so the run has failed"
        wait_until_exited([member["pid"] for member in ready["members"]])
    outcomes = {name: outcome for outcome in end["run"]["outcomes"] for name in outcome["assets"]}
    assert {name: outcome["outcome"] for name, outcome in outcomes.items()} == {
        "patients": "execute",
        "counted": "execute",
        "written": "execute",
        "late": "failed",
        "asked": "left out",
        "reads": "execute",
    }
    assert ready["project"]["outside"] == ["outside", "site"]
    assert set(ready["project"]["selected"]) == outcomes.keys() - {"asked"}
    assert "'least'" in outcomes["asked"]["message"]
    assert (outcomes["written"]["bound"], outcomes["counted"]["bound"]) == ("not bound", "bound")
    assert f'File "{project}"' in outcomes["late"]["message"]
    assert end["run"]["first_made_s"] > 0
    # The project is as it was, and nothing of the coalition is left.
    assert project.read_text() == PROJECT
    assert not end["kept"]
    assert list(run.temporary.glob("comity-dev-*")) == []


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_real_data_is_overwritten_only_with_the_printed_option(temp_dir: Path) -> None:
    pytest.importorskip("dagster")
    real_dir = temp_dir / "real"
    (temp_dir / "definitions.py").write_text(
        "import pathlib\nimport dagster as dg\n\n@dg.asset\ndef sold() -> None:\n"
        f"    pathlib.Path({str(real_dir)!r}).touch()\n"
    )
    arguments = ("--dagster", temp_dir, "--materialize", "*")
    with closing(DevProcess(temp_dir, *arguments)) as run:
        assert run.line()["ready"] is True
        (outcome,) = run.line()["run"]["outcomes"]
        assert run.process.wait(END_S) == 1
    assert (outcome["causes"], real_dir.exists()) == (["preview_not_apart"], False)
    with closing(DevProcess(temp_dir, *arguments, *outcome["message"].split("`")[5].split())) as run:
        assert run.line()["ready"] is True
        assert run.line()["run"]["success"]
    assert real_dir.exists()


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_interrupted_run_exits_with_status_130(temp_dir: Path) -> None:
    pytest.importorskip("dagster")
    project = temp_dir / "definitions.py"
    started_marker = temp_dir / "begun"
    project.write_text(
        "import pathlib, time\nimport dagster as dg\n\n@dg.asset\ndef slow():\n"
        f"    pathlib.Path({str(started_marker)!r}).touch()\n    time.sleep({READY_S})\n"
    )
    with closing(
        DevProcess(
            temp_dir,
            "--dagster",
            project,
            "--materialize",
            "*",
            "--unbound",
            "allow",
            "--preview-writes",
            "allow",
        )
    ) as run:
        assert run.line()["ready"] is True
        wait = PollTimer(READY_S)
        while not started_marker.exists():
            wait.pause(run.errors.read_text())
        assert run.end(signal.SIGINT) == 130
        assert run.line()["reason"] == "interrupted"


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_interrupt_during_startup_leaves_no_processes_or_files(temp_dir: Path) -> None:
    folder = temp_dir / "d"
    folder.mkdir()
    with closing(DevProcess(temp_dir, "--keep", folder)) as run:
        deadline = time.monotonic() + READY_S
        while not (started := list_child_pids(run.process.pid)):
            assert time.monotonic() < deadline, run.errors.read_text()
            select.select([], [], [], 0.05)
        assert run.end(signal.SIGTERM) == 130
        assert run.line()["reason"] == "interrupted"
        wait_until_exited(started)
    assert list(folder.iterdir()) == []


def list_child_pids(parent: int) -> list[int]:
    """Before it is ready `comity dev` has started nodes alone."""
    listed = subprocess.run(["ps", "-eo", "pid=,ppid="], capture_output=True, text=True, check=True)
    return [
        int(pid)
        for pid, parent_pid in map(str.split, listed.stdout.splitlines())
        if int(parent_pid) == parent
    ]


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_project_load_error_shows_failing_line(temp_dir: Path) -> None:
    pytest.importorskip("dagster")
    broken_file = temp_dir / "broken.py"
    broken_file.write_text("import json\n\ndef read():\n    return json.loads('{')\n\ndefs = read()\n")
    folder = temp_dir / "d"
    with closing(
        DevProcess(temp_dir, "--dagster", broken_file, "--materialize", "*", "--keep", folder)
    ) as run:
        error = run.line()["error"]
        assert run.process.wait(END_S) == 2
    lines = error["message"].splitlines()
    assert "JSONDecodeError" in lines[0]
    assert any(f'File "{broken_file}", line 4' in line for line in lines)
    assert "importlib" not in error["message"]
    assert not folder.exists()


@pytest.mark.slow
@pytest.mark.xdist_group("dev")
def test_webserver_serves_governed_project_and_stops_with_command(temp_dir: Path) -> None:
    (temp_dir / "project.py").write_text(PROJECT)
    (port,) = find_free_ports(1)
    with closing(DevProcess(temp_dir, "--dagster", temp_dir / "project.py", "--port", port)) as run:
        ready = run.line()
        assert {asset["asset"] for asset in ready["project"]["assets"] if asset["unbound"]} == {"written"}
        query = json.dumps({"query": "{ assetNodes { assetKey { path } } }"}).encode()
        request = urllib.request.Request(  # noqa: S310  our own loopback
            f"{ready['webserver']}/graphql", query, {"content-type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=30) as response:  # noqa: S310
            nodes = json.loads(response.read())["data"]["assetNodes"]
        assert {node["assetKey"]["path"][0] for node in nodes} >= {"patients", "counted", "written", "late"}
        assert run.end(signal.SIGTERM) == 0
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", port)) != 0


# What is given wrong


def get_error_message(*arguments: object) -> str:
    message = run_comity("dev", *arguments, "--json", status=2).json["error"]["message"]
    assert isinstance(message, str)
    return message


def test_rejects_invalid_dagster_project_path(temp_dir: Path) -> None:
    assert "is not an existing file or directory" in get_error_message("--dagster", temp_dir / "nowhere")
    assert "is not an existing file or directory" in get_error_message("--dagster", temp_dir / "nowhere.py")
    (temp_dir / "notes.txt").write_text("")
    assert "not a Python file" in get_error_message("--dagster", temp_dir / "notes.txt")
    assert "no definitions.py" in get_error_message("--dagster", temp_dir)
    (temp_dir / "pyproject.toml").write_text("[tool.dagster]\nmodule_name = 'no module'\n")
    message = "pyproject.toml:2: tool.dagster.module_name: 'no module' is not a valid module name"
    assert message in get_error_message("--dagster", temp_dir)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--once", "nightly"), "Specify one with --dagster"),
        (("--dagster", "a_module", "--once", "nightly", "--materialize", "*"), "cannot be used together"),
        (("--dagster", "a_module", "--partition", "2026-01-01"), "--partition requires"),
    ],
)
def test_rejects_incompatible_options(arguments: tuple[str, ...], message: str) -> None:
    assert message in get_error_message(*arguments)


def test_rejects_unusable_keep_directory(temp_dir: Path) -> None:
    (temp_dir / "letter.txt").write_text("dear")
    assert "not empty" in get_error_message("--keep", temp_dir)
    assert "is not a directory" in get_error_message("--keep", temp_dir / "letter.txt")
    assert [path.name for path in temp_dir.iterdir()] == ["letter.txt"]
    assert "too long" in get_error_message("--keep", temp_dir / ("x" * SOCKET_BYTES_MAX))


def test_rejects_port_that_is_in_use() -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied_socket:
        port = occupied_socket.getsockname()[1]
        message = get_error_message("--dagster", "a_module", "--port", port)
    assert str(port) in message
    assert "--port" in message


def test_error_names_missing_dependency(monkeypatch: pytest.MonkeyPatch) -> None:
    def hide_modules(*missing: str) -> None:
        find = importlib.util.find_spec
        monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name in missing else find(name))

    hide_modules("dagster_webserver")
    (port,) = find_free_ports(1)
    assert "dagster-webserver" in get_error_message("--dagster", "a_module", "--port", port)
    hide_modules("dagster")
    assert "comity[dagster]" in get_error_message("--dagster", "a_module", "--materialize", "*")


def test_help_explains_limitations_and_next_steps() -> None:
    help_text = " ".join(run_comity("dev", "--help").output.replace("│", " ").split())
    for phrase in (
        "disposable",
        "preview/dev",
        "not protected from each other",
        "--materialize",
        "comity node init",
        "govern(defs)",
    ):
        assert phrase in help_text, phrase


def test_lifeline_stops_child_when_stdin_closes(temp_dir: Path) -> None:
    """Without a home it ends at once, so the rope is looked at by itself: a program that waits for ever."""
    arguments = [sys.executable, "-P", "-m", "comity.node.dev.lifeline", sys.executable, "-c"]
    # A shell starts background jobs with SIGINT ignored.
    waiting_script = (
        "import os, signal; signal.signal(2, signal.SIG_DFL); print(os.getpid(), flush=True); signal.pause()"
    )
    guard = subprocess.Popen(
        [*arguments, waiting_script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=dict(os.environ)
    )
    assert guard.stdin is not None
    assert guard.stdout is not None
    pid = int(guard.stdout.readline())
    assert is_alive(pid)
    guard.stdin.close()
    assert guard.wait(END_S) != 0
    wait_until_exited([pid])
    guard.stdout.close()
