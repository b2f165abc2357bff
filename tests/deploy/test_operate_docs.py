"""docs/operate.md: its commands are those of `comity`, and its figures those of the files that it is about."""

from __future__ import annotations

import re

from command_line import find_usage_error
from doc_commands import extract_commands, find_invalid_commands
from system_tools import ROOT

PAGE = (ROOT / "docs/operate.md").read_text()
UNIT = (ROOT / "deploy/comity-node.service").read_text()
IMAGE = (ROOT / "deploy/Dockerfile").read_text()


def test_commands_of_the_page_exist() -> None:
    lines = extract_commands(PAGE)
    assert len(lines) >= 5
    assert find_invalid_commands(PAGE) == []


def test_what_the_container_is_told_is_a_command_too() -> None:
    told = re.findall(r"comity-node \\\n +(init .*)$", PAGE, re.MULTILINE)
    assert len(told) == 1
    assert find_usage_error(f"comity {told[0]}") == ""


def test_container_survives_a_reboot_and_prometheus_survives_the_container() -> None:
    assert re.findall(r"--restart (\S+)", PAGE) == ["unless-stopped"]
    assert re.findall(r"--network (\S+)", PAGE) == ["host"]


def test_places_and_users_are_those_of_the_files() -> None:
    assert "ExecStart=/opt/comity/bin/comity node start\n" in UNIT
    assert "COMITY_HOME=/var/lib/comity " in UNIT
    assert "User=comity\n" in UNIT
    assert "USER 10001:10001\n" in IMAGE
    for phrase in ("/opt/comity", "/var/lib/comity", "user `comity`", "10001"):
        assert phrase in PAGE


def test_the_home_is_there_for_its_user_before_it_is_filled() -> None:
    """`useradd --system` makes none, and the user may make nothing in /var/lib."""
    made = "install -d -m 0700 -o comity -g comity /var/lib/comity\n"
    assert PAGE.index("useradd ") < PAGE.index(made) < PAGE.index("$ comity node init ")
