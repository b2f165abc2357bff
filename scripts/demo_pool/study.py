"""Sets up an institute and several clinics as a coalition with one table definition for pooled queries.

The pooled query demo and `scripts/bench pool` both use this module.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import duckdb

from comity.node.client import NodeClient, pool_client
from comity.node.coalition.cards import read_card
from comity.node.coalition.invitation_fingerprint import compute_founders_fingerprint
from comity.node.dev.coalition_setup import find_free_ports
from comity.node.dev.processes import (
    POLL_S,
    STARTUP_TIMEOUT_S,
    ChildProcess,
    stop_processes,
    wait_until_node_ready,
)
from comity.node.node_dir.node_directory import NodeDirectory
from demo_short.terminal import RUNNING, CommandFolder, require, run_concurrently

WARDS_SQL: Final = (
    "SELECT ward, count(DISTINCT patient_id) AS patients, avg(days) AS days FROM visits GROUP BY ALL"
)
_VISITS_SQL: Final = """
SELECT $site || '-' || patient AS patient_id,
    CASE WHEN patient < $burns THEN 'burns'
        ELSE ['cardiology', 'oncology', 'surgery'][1 + (md5_number_lower($site || visit) % 3)::INT] END AS ward,
    $sexes[1 + patient % 2] AS sex,
    18 + (md5_number_lower($site || patient) % 73)::INT AS age,
    2015 + (md5_number_upper($site || visit) % 11)::INT AS year,
    1 + (md5_number_lower($site || visit) % 14)::INT AS days
FROM (SELECT range AS visit, range // 2 AS patient FROM range($rows))
"""


class Member(CommandFolder):
    """An organization with a node. `commands` lists every command that was run in its folder."""

    def __init__(self, place: Path, name: str) -> None:
        super().__init__(place / name)
        self.name, self.home = f"{name}.example", NodeDirectory(self.path / "node")
        self.commands: list[str] = []

    def start(self, command: str, *, speaks: bool = False) -> ChildProcess:
        self.commands.append(command)
        return super().start(command, speaks=speaks)

    def create_client(self, role: str = "bridge") -> NodeClient:
        return NodeClient.from_directory(self.home.path, role).with_coalition("study")

    def write_visits(
        self, file: str, rows: int, burns: int, sexes: Sequence[str] = ("female", "male")
    ) -> None:
        """Write a synthetic table with two visits per patient. `burns` is the number of patients in the burns ward."""
        values = {"site": self.path.name, "rows": rows, "burns": burns, "sexes": list(sexes)}
        path = str(self.path / file).replace("'", "''")
        with duckdb.connect() as database:
            database.execute("SET enable_progress_bar = false")
            database.execute(f"COPY ({_VISITS_SQL}) TO '{path}'", values)


class Study:
    """The institute and clinics of a study. Only the institute opens a port, so it relays between the clinics."""

    def __init__(self, place: Path, clinics: Sequence[str]) -> None:
        self.members = [Member(place, name) for name in ("institute", *clinics)]
        self.institute, *self.clinics = self.members
        self.nodes: list[ChildProcess] = []

    @property
    def roots(self) -> Path:
        return self.institute.home.list_coalitions()[-1].roots

    def init_nodes(self) -> None:
        addresses = {self.institute: f"127.0.0.1:{find_free_ports(1)[0]}"} | dict.fromkeys(
            self.clinics, "none"
        )
        run_concurrently(
            {
                member: f"comity init {member.name} --closed --address {address}"
                for member, address in addresses.items()
            }
        )

    def start(self) -> None:
        # `--until-eof` stops each node when this program exits, whatever the reason.
        command = "comity node start --json --until-eof --log-file node.log"
        self.nodes = [member.start(command, speaks=True) for member in self.members]
        for node in self.nodes:
            wait_until_node_ready(node)

    def stop(self) -> None:
        _stop_processes(self.nodes)

    def create_coalition(self, options: str = "") -> str:
        """Create the coalition with one invitation. Return the invite command, without options that skip prompts."""
        self.institute.write_visits("visits.csv", 1_000, 50)
        # In practice, people would compare the fingerprint over the phone.
        fingerprint = compute_founders_fingerprint(
            read_card(member.home.card).to_member_entry().to_member() for member in self.members
        )
        prompt_options = f"--fingerprint {fingerprint.hex()} --automation data-steward --json"
        members = " ".join(f"--member {clinic.name}" for clinic in self.clinics)
        command = f"comity coalition invite --name study --table visits.csv {members}"
        invite_process = self.institute.start(f"{command} {options} {prompt_options}", speaks=True)
        invitation = json.loads(invite_process.read_line(STARTUP_TIMEOUT_S))
        require("codes" in invitation, f"the invitation contains codes: {invitation}")
        run_concurrently(
            {
                clinic: f"comity coalition join {invitation['codes'][clinic.name]} {prompt_options}"
                for clinic in self.clinics
            }
        )
        invite_process.output.read()
        require(invite_process.process.wait() == 0, "the invitation succeeds")
        _stop_processes([invite_process])
        return command

    def wait_until_voting(self) -> None:
        def are_all_voting() -> bool:
            states = (member.create_client("reader").get_status() for member in self.members)
            return all(state["votes"] and state["reachable"] == len(self.members) for state in states)

        _wait_until(are_all_voting, "all nodes are connected and voting")

    def wait_for_offers(self, table: str = "visits") -> None:
        client = self.institute.create_client()

        def has_all_offers() -> bool:
            offers = {
                offered.terms.name: offered.offers for offered in pool_client.list_offered_tables(client)
            }
            return len(offers[table]) == len(self.clinics)

        _wait_until(has_all_offers, "the institute has received all offers")


def _stop_processes(children: Sequence[ChildProcess]) -> None:
    stop_processes(children)
    for child in children:
        RUNNING.remove(child)


def _wait_until(holds: Callable[[], bool], claim: str) -> None:
    deadline = time.monotonic() + STARTUP_TIMEOUT_S
    while not holds():
        require(time.monotonic() < deadline, claim)
        time.sleep(POLL_S)
