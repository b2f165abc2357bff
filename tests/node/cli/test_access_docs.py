"""Tests the commands in `docs/access.md` verbatim in a new node directory."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from in_process_nodes import create_short_temp_dir
from ports import find_free_ports
from quick_terminal import QuickTerminal
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[3] / "docs"
RULES = "--taxonomy rules/taxonomy.toml --policy rules/policy.toml"


@pytest.fixture
def terminal() -> Iterator[QuickTerminal]:
    """In a folder with the home of a coalition of one, whose node runs."""
    (port,) = find_free_ports(1)
    with create_short_temp_dir() as directory:
        terminal = QuickTerminal(directory)
        try:
            for command in (
                f"comity node init --member clinic.example --listen 127.0.0.1:{port} node",
                "export COMITY_HOME=$PWD/node",
                "comity policy template rules",
                f"comity coalition new --name ours --card node/card.toml {RULES}",
                "comity coalition join coalition.toml",
                "comity node start",
            ):
                terminal.type(command)
            yield terminal
        finally:
            terminal.close()


def test_credentials_are_issued_delegated_and_revoked_as_documented(terminal: QuickTerminal) -> None:
    terminal.type("comity key new officer.pem")
    page = (DOCS / "access.md").read_text()
    steps = [step for step in iter_page_steps(page) if isinstance(step, DocumentedCommand)]
    for step in steps:
        step.assert_output_matches(terminal.type(step.command))
    listed = terminal.type("comity credential list")
    assert "spiffe://clinic.example/agent/a1" in listed
    assert "spiffe://clinic.example/officer/7f3a" in listed
    (delegation,) = [step.command for step in steps if "--under" in step.command]
    # Whoever leaves out what the page says is told it, all at once.
    plain = (
        "comity credential issue --subject operator/2 --kind person --public op.pub.json --class data-steward"
    )
    terminal.type(f"{plain} --out two.credential")
    output = terminal.type(delegation.replace("op.credential", "two.credential"), status=2)
    advice = "operator/2 with --class data-steward --class agent --delegations 1"
    assert advice in " ".join(output.split())
