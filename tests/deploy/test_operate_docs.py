"""Tests that the node's guide and reference use valid `comity` commands and values that match the deployment files."""

from __future__ import annotations

import re

from command_line import find_usage_error
from doc_commands import extract_commands, find_invalid_commands
from system_tools import ROOT

PAGE = (ROOT / "docs/operate.md").read_text() + (ROOT / "docs/node-reference.md").read_text()
UNIT = (ROOT / "deploy/comity-node.service").read_text()
IMAGE = (ROOT / "deploy/Dockerfile").read_text()


def test_documented_commands_exist() -> None:
    lines = extract_commands(PAGE)
    assert len(lines) >= 5
    assert find_invalid_commands(PAGE) == []


def test_documented_upgrade_commands_exist() -> None:
    page = (ROOT / "docs/upgrade.md").read_text().partition("## Compatibility")[0]
    assert extract_commands(page)
    assert find_invalid_commands(page) == []


def test_documented_container_arguments_are_valid_command() -> None:
    init_commands = re.findall(r"comity-node \\\n +(init .*)$", PAGE, re.MULTILINE)
    assert len(init_commands) == 1
    assert find_usage_error(f"comity {init_commands[0]}") == ""


def test_documented_containers_use_restart_policy_and_host_network() -> None:
    assert re.findall(r"--restart (\S+)", PAGE) == ["unless-stopped"]
    assert re.findall(r"--network (\S+)", PAGE) == ["host"]


def test_documented_paths_and_users_match_deployment_files() -> None:
    assert "ExecStart=/opt/comity/bin/comity node start\n" in UNIT
    assert "COMITY_HOME=/var/lib/comity " in UNIT
    assert "User=comity\n" in UNIT
    assert "USER 10001:10001\n" in IMAGE
    for phrase in ("/opt/comity", "/var/lib/comity", "user `comity`", "10001"):
        assert phrase in PAGE


def test_docs_create_user_and_node_directory_before_init() -> None:
    """`useradd --system` makes none, and the user may make nothing in /var/lib."""
    install_command = "install -d -m 0700 -o comity -g comity /var/lib/comity\n"
    assert PAGE.index("useradd ") < PAGE.index(install_command) < PAGE.index("$ comity init ")
