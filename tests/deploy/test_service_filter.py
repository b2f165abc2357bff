"""The node does its main jobs under the unit's limits on system calls. That needs no systemd as the first process."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from http import HTTPStatus
from pathlib import Path

import pytest

import unit_filter
from agents import PATIENTS, agent, configure, put
from comity.node.maintenance.service_unit import write_service_unit
from comity.node.node_dir.node_directory import NodeDirectory
from command_line import comity
from houses import environment, short_folder
from machine_tools import ROOT, said_by, tool
from metrics_read import http_get
from pooling import TOTAL, offer, terms, visits
from ports import free_ports
from studies import INSTITUTE, NORTH, Member, Studies

UNIT = ROOT / "deploy/comity-node.service"
COMITY = (sys.executable, "-P", "-m", "comity.node.cli")
END_S = 60.0
ASSETS = '[[assets]]\npattern = "*/patients"\ndata_class = "health"\n'


@pytest.fixture(scope="module")
def filtered(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """The words that put a command under the filter."""
    groups = tmp_path_factory.mktemp("filter") / "groups"
    groups.write_text(said_by(tool("systemd-analyze", "systemd"), "syscall-filter", "--no-pager"))
    return [sys.executable, "-P", unit_filter.__file__, str(UNIT), str(groups)]


def test_the_unit_of_a_home_has_the_same_filter(tmp_path: Path) -> None:
    written = write_service_unit(NodeDirectory(tmp_path)).read_text()
    assert unit_filter.settings_in(written) == unit_filter.settings_in(UNIT.read_text())


@pytest.mark.parametrize(
    "statement",
    [
        "os.nice(1)",
        "mmap.mmap(-1, 1, prot=mmap.PROT_WRITE | mmap.PROT_EXEC)",
        "socket.socket(socket.AF_PACKET, socket.SOCK_RAW)",
        "os.fchmod(os.memfd_create('own'), 0o4700)",
    ],
)
def test_the_filter_forbids_what_the_unit_forbids(filtered: list[str], statement: str) -> None:
    program = f"import mmap, os, socket; {statement}"
    assert re.search(r"\[Errno (1|97)\]", said_by(*filtered, sys.executable, "-c", program, status=1))


class Services(Studies):
    """Each node is a process under the filter."""

    def __init__(self, place: Path, filtered: list[str]) -> None:
        self.place, self._filtered = place, filtered
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, member: Member) -> None:
        words = [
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
            [*self._filtered, *COMITY, *words],
            env=environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self.processes.append(process)
        assert process.stdout is not None
        assert json.loads(process.stdout.readline())["ready"]
        assert "Seccomp:\t2" in Path(f"/proc/{process.pid}/status").read_text()
        member.stop = process.terminate

    def member(self, name: str) -> Member:
        member = Member(name, self.place / name.partition(".")[0])
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        comity("node", "init", "--member", name, "--listen", listen, "--purpose", "study", member.home)
        return member


@pytest.mark.slow
def test_a_node_does_its_main_jobs_under_the_filter(filtered: list[str]) -> None:
    with short_folder() as place:
        here, (port,) = Services(place, filtered), free_ports(1)
        north, institute = here.member(NORTH), here.member(INSTITUTE)
        configure(north, agents_data=("data",), agents_results="results", page_listen=f"127.0.0.1:{port}")
        try:
            here.found("study", [north, institute], terms("visits") + ASSETS)
            put(north, "patients", PATIENTS)
            assert agent(north).rows("SELECT count(*) FROM patients") == [(7,)]
            assert "limits landlock seccomp" in Path(f"{north.home}.log").read_text()

            offer(north, institute, "visits", visits(east=20))
            assert institute.comity("pool", TOTAL.format("visits"))["rows"][0]["patients"] == 20

            said_by(*filtered, *COMITY, "node", "backup", place / "backup", "--home", north.home)

            request = f"GET / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\n\r\n"
            status, page = http_get(("127.0.0.1", port), request)
            assert (status, "<html" in page) == (HTTPStatus.OK, True)
            assert north.comity("page")["link"]
        finally:
            for process in here.processes:
                process.communicate(timeout=END_S)
        assert [process.returncode for process in here.processes] == [0, 0]
