"""Tests `comity node start --detach` and `comity node stop` with real processes."""

from __future__ import annotations

import json
import os
import socket
from dataclasses import replace

import pytest

from comity.libraries.os_utils.process_lock import find_listening_pid, is_node_process_running
from comity.node.node_dir.config import read_config, write_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.retention_rules import find_file_retention_rule
from comity_process import PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import (
    build_clean_environment,
    create_member,
    create_short_temp_dir,
    create_signing_context,
    draft_test_coalition,
    join_coalition,
    sign_coalition_file,
)
from ports import find_free_ports

pytestmark = pytest.mark.slow


def start_detached(home: NodeDirectory, *options: str, status: int = 0) -> tuple[str, str]:
    """`communicate` fails if the node holds a pipe of the command."""
    arguments = ["node", "start", "--detach", "--home", str(home.path), *options]
    with ComityProcess(arguments, build_clean_environment(), stdin=PIPE, stdout=PIPE, stderr=PIPE) as process:
        output = process.communicate(timeout=60)
    assert process.returncode == status, output
    return output


def test_detached_node_reports_startup_and_stops_gracefully() -> None:
    with create_short_temp_dir() as directory:
        home = create_member(directory, "clinic.example")
        join_coalition(sign_coalition_file(draft_test_coalition([home]), home), home)
        stop = ("node", "stop", "--home", home.path, "--json")
        try:
            with socket.create_server(("127.0.0.1", 0)) as occupied_socket:
                port = occupied_socket.getsockname()[1]
                output, errors = start_detached(home, "--listen", f"127.0.0.1:{port}", "--json", status=2)
            assert str(port) in errors
            assert json.loads(output)["error"]["code"] == "config_wrong"
            assert " is ready: listening on " in start_detached(home, "--verbose")[0]
            assert (
                create_signing_context(home).create_reader_client().get_status()["member"] == "clinic.example"
            )
            pid = find_listening_pid(home.socket)
            assert pid
            assert os.getsid(pid) == pid
        finally:
            stopped = run_comity(*stop).json["stopped"]
        assert stopped
        assert not is_node_process_running(home.path)
        assert not home.socket.exists()
        assert "SIGTERM" in (home.logs / "node.log").read_text()
        assert find_file_retention_rule("logs/node.log")
        # This process is no node, although it listens there.
        with socket.create_server(str(home.socket), family=socket.AF_UNIX):
            assert not run_comity(*stop).json["stopped"]


def test_node_with_only_a_worker_port_does_not_claim_to_have_no_port() -> None:
    with create_short_temp_dir() as directory:
        home = create_member(directory, "clinic.example")
        (port,) = find_free_ports(1)
        join_coalition(sign_coalition_file(draft_test_coalition([home]), home), home)
        config = replace(read_config(home.config), workers_listen=f"127.0.0.1:{port}")
        write_config(home.config, config, replace=True)
        try:
            assert (
                " is ready: not listening for other nodes,"
                in start_detached(home, "--address", "none", "--verbose")[0]
            )
            socket.create_connection(("127.0.0.1", port)).close()
        finally:
            run_comity("node", "stop", "--home", home.path)
        assert "not listening for other nodes" in run_comity("config", "check", "--home", home.path).output
