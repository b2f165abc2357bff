"""Tests `docs/quickstart.md` by running its commands as written, with real programs, on an existing project."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from example_project import QUICKSTART
from quick_terminal import QuickTerminal
from transcripts import DocumentedCommand, DocumentedFile, iter_page_steps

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
    """Type the commands of `docs/policies.md`, except for the one that the quickstart has, too."""
    for step in iter_page_steps(QUICKSTART.with_name("policies.md").read_text()):
        if step.command != "comity policy publish":
            step.assert_output_matches(terminal.type(step.command))


def test_quickstart_walkthrough_governs_existing_project(temp_dir: Path) -> None:
    page = QUICKSTART.read_text()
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


def test_readme_example_matches_the_quickstart() -> None:
    readme = (QUICKSTART.parents[1] / "README.md").read_text()
    quickstart = QUICKSTART.read_text()
    project, entry = (
        re.findall(rf"^```{language}\n.*?^```$", quickstart, re.MULTILINE | re.DOTALL)[0]
        for language in ("python", "toml")
    )
    assert project in readme
    assert entry in readme
    tested_commands = {
        step.command: step.expected_lines
        for step in iter_page_steps(quickstart)
        if isinstance(step, DocumentedCommand)
    }
    (session,) = re.findall(r"^```console\n.*?^```$", readme, re.MULTILINE | re.DOTALL)
    for step in iter_page_steps(session):
        assert isinstance(step, DocumentedCommand)
        step.assert_output_matches("\n".join(tested_commands[step.command]))
