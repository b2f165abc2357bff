"""Tests the walkthrough in `docs/dagster.md` by running its commands as written, with real programs."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from example_project import DAGSTER_GUIDE, read_walkthrough
from quick_terminal import QuickTerminal
from transcripts import DocumentedFile, iter_page_steps

pytestmark = pytest.mark.slow

CHOSEN = {"comity init clinic.example": "comity init clinic.example --listen 127.0.0.1:0"}
"""The node of a test listens on any free port, also if other tests make nodes at the same time."""


def edit_rules(page: str, folder: Path) -> None:
    """Make the change that the page has people make in an editor."""
    (entry,) = re.findall(r"^```toml\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    policy = folder / "policy.toml"
    proposed_entry = "".join(entry.splitlines(keepends=True)[:-2])
    assert proposed_entry in policy.read_text()
    policy.write_text(policy.read_text().replace(proposed_entry, entry))


def run_policy_page_commands(terminal: QuickTerminal) -> None:
    """Type the commands of `docs/policies.md`, except for the one that the walkthrough has, too."""
    for step in iter_page_steps(DAGSTER_GUIDE.with_name("policies.md").read_text()):
        if step.command != "comity policy publish":
            step.assert_output_matches(terminal.type(step.command))


def test_dagster_walkthrough_governs_existing_project(temp_dir: Path) -> None:
    page = read_walkthrough()
    terminal = QuickTerminal(temp_dir)
    tables = list[list[str]]()
    try:
        for step in iter_page_steps(page):
            if isinstance(step, DocumentedFile):
                (temp_dir / step.name).write_text(step.text)
                continue
            if step.command.startswith("comity policy publish"):
                edit_rules(page, temp_dir / "comity")
            output = terminal.type(CHOSEN.get(step.command, step.command))
            step.assert_output_matches(output)
            if "read_pickle" in step.command:
                assert output.split() == " ".join(step.expected_lines).split()
                tables.append(step.expected_lines[0].split())
        run_policy_page_commands(terminal)
    finally:
        terminal.type("comity node stop")
        terminal.close()
    assert tables == [["email", "ward", "days"]]
