"""Tests that the node's main features work under the systemd unit's system call filter, without booting systemd."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from http import HTTPStatus
from pathlib import Path

import pytest

import systemd_seccomp
from agents import PATIENTS, create_agent, update_node_config, write_asset_version
from comity.node.maintenance.service_unit import write_service_unit
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from in_process_nodes import build_clean_environment, create_short_temp_dir
from metrics_scraper import send_raw_http_request
from pooling_study import TOTAL_SQL, build_pooling_policy, build_visits_table, offer_table
from ports import find_free_ports
from study_coalitions import INSTITUTE, NORTH, StudyHarness, StudyMember
from system_tools import ROOT, require_tool, run_tool

UNIT = ROOT / "deploy/comity-node.service"
COMITY = (sys.executable, "-P", "-m", "comity.node.cli")
END_S = 60.0
ASSETS = '[[assets]]\npattern = "*/patients"\ndata_class = "health"\n'


@pytest.fixture(scope="module")
def filter_command(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The words that put a command under the filter."""
    groups = tmp_path_factory.mktemp("filter") / "groups"
    groups.write_text(run_tool(require_tool("systemd-analyze", "systemd"), "syscall-filter", "--no-pager"))
    return [sys.executable, "-P", systemd_seccomp.__file__, str(UNIT), str(groups)]


def test_generated_unit_has_same_syscall_filter_as_shipped_unit(tmp_path: Path) -> None:
    written = write_service_unit(NodeDirectory(tmp_path)).read_text()
    assert systemd_seccomp.parse_filter_settings(written) == systemd_seccomp.parse_filter_settings(
        UNIT.read_text()
    )


@pytest.mark.parametrize(
    "statement",
    [
        "os.nice(1)",
        "mmap.mmap(-1, 1, prot=mmap.PROT_WRITE | mmap.PROT_EXEC)",
        "socket.socket(socket.AF_PACKET, socket.SOCK_RAW)",
        "os.fchmod(os.pipe()[0], 0o4700)",
    ],
)
def test_filter_blocks_syscalls_that_unit_forbids(filter_command: list[str], statement: str) -> None:
    program = f"import mmap, os, socket; {statement}"
    assert re.search(r"\[Errno (1|97)\]", run_tool(*filter_command, sys.executable, "-c", program, status=1))


class Services(StudyHarness):
    """Each node is a process under the filter."""

    def __init__(self, directory: Path, filter_command: list[str]) -> None:
        self.directory = directory
        self._filtered = filter_command
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, member: StudyMember) -> None:
        arguments = [
            "node",
            "start",
            "--json",
            "--until-eof",
            "--home",
            member.home,
            "--log-file",
            f"{member.home}.log",
        ]
        process = subprocess.Popen(
            [*self._filtered, *COMITY, *arguments],
            env=build_clean_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.processes.append(process)
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["ready"]
        assert "Seccomp:\t2" in Path(f"/proc/{process.pid}/status").read_text()
        member.stop = process.terminate

    def member(self, name: str) -> StudyMember:
        member = StudyMember(name, self.directory / name.partition(".")[0])
        listen = f"127.0.0.1:{find_free_ports(1)[0]}"
        run_comity("node", "init", "--member", name, "--listen", listen, "--purpose", "study", member.home)
        return member


@pytest.mark.slow
def test_main_node_features_work_under_syscall_filter(filter_command: list[str]) -> None:
    with create_short_temp_dir() as directory:
        services = Services(directory, filter_command)
        (port,) = find_free_ports(1)
        north = services.member(NORTH)
        institute = services.member(INSTITUTE)
        update_node_config(
            north, agents_data=("data",), agents_results="results", page_listen=f"127.0.0.1:{port}"
        )
        try:
            services.create_coalition("study", [north, institute], build_pooling_policy("visits") + ASSETS)
            write_asset_version(north, "patients", PATIENTS)
            assert create_agent(north).query_rows("SELECT count(*) FROM patients") == [(7,)]
            assert "limits landlock seccomp" in Path(f"{north.home}.log").read_text()

            offer_table(north, institute, "visits", build_visits_table(east=20))
            assert institute.comity("pool", TOTAL_SQL.format("visits"))["rows"][0]["patients"] == 20

            run_tool(*filter_command, *COMITY, "node", "backup", directory / "backup", "--home", north.home)

            request = f"GET / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n"
            status, page = send_raw_http_request(("127.0.0.1", port), request)
            assert (status, "<html" in page) == (HTTPStatus.OK, True)
            assert north.comity("page")["link"]
        finally:
            for process in services.processes:
                process.communicate(timeout=END_S)
        assert [process.returncode for process in services.processes] == [0, 0]
