"""Tests the policies that Comity generates without a terminal and without options."""

from pathlib import Path

import pytest

from comity.node.coalition.governance_files import read_policy
from command_line import run_comity

SCRIPT = "import comity\nwith comity.step(outputs=['partner_export']) as step: ...\n"
COMMANDS = {
    "init": ("init", "shop.example", "--address", "none", "--home", "node"),
    "json": ("init", "shop.example", "--address", "none", "--home", "node", "--json"),
    "template": ("policy", "template", "comity", "--scripts", "."),
    "example": ("policy", "template", "comity"),
}


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("options", "closed"), [((), ("outgoing",)), (("--open",), ())])
def test_generated_policy_is_closed_unless_open_is_passed(temp_dir, monkeypatch, command, options, closed):
    monkeypatch.chdir(temp_dir)
    Path("job.py").write_text(SCRIPT)
    run_comity(*COMMANDS[command], *options)
    assert read_policy(Path("comity/policy.toml")).policy.closed == closed
    run_comity("policy", "lint", "comity/policy.toml", "--strict")
