"""Follows "Join a coalition with files" in the manual, to add `registry.example` to a running coalition."""

from __future__ import annotations

import json
import re
import shutil
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manual_sections import read_section
from ports import find_free_ports
from terminal import Terminal
from transcripts import DocumentedCommand, iter_page_steps
from waiting import PollTimer

GUIDE_PATH = Path(__file__).parents[2] / "docs/coalition-reference.md"
REGISTRY = "registry.example"
FINGERPRINT = re.compile(r"Roots fingerprint[^:\n]*: ([0-9a-f]{64})")
TIMEOUT_S = 60.0
_ADDRESS = re.compile(r"[a-z0-9.]+:4001")
_EXCHANGED_FILE = re.compile(r"\b(registry|next|signed|coalition)\.toml")
_POLLED_COMMANDS = ("comity coalition proposals", "comity coalition show --coalition")
"""Commands whose output depends on the other nodes, so the expected output may take a moment to appear."""


@dataclass
class JoinWalkthrough:
    """A run of the guide, with a terminal for each person in the guide.

    Every network address in the guide is replaced by a loopback address.

    Attributes:
        home: The invitee's node directory. It exists if the invitee already has a node.
        members: The terminals of the members that must sign, excluding the invitee's contact.
        mail: A folder for the files that the participants send each other.
        names: Maps names in the guide to the names that this coalition uses instead.
    """

    you: Terminal
    home: Path
    contact: Terminal
    members: Sequence[Terminal]
    mail: Path
    names: Mapping[str, str] = field(default_factory=dict[str, str])
    _address: str = field(default_factory=lambda: f"127.0.0.1:{find_free_ports(1)[0]}")
    _fingerprint: str = ""

    def run_guide(self, *, first_step: bool = True) -> None:
        """Run the whole guide, or stop before its section "Run your first step" if `first_step` is false."""
        page = read_section(GUIDE_PATH.name, "Join a coalition with files")
        for step in iter_page_steps(page if first_step else page[: page.index("### Run your first step")]):
            if not isinstance(step, DocumentedCommand):
                (self.you.folder / step.name).write_text(self._substitute_placeholders(step.text))
            elif step.command.startswith("comity node init"):
                self._prepare_node(step)
            else:
                for terminal in {"you": [self.you], "contact": [self.contact], "member": self.members}[
                    step.who
                ]:
                    self._run_command(step, terminal)

    def _prepare_node(self, step: DocumentedCommand) -> None:
        if not self.home.exists():
            self._run_command(step, self.you)
        shutil.copy(self.home / "card.toml", self.mail / "registry.toml")

    def _run_command(self, step: DocumentedCommand, terminal: Terminal) -> None:
        expected = DocumentedCommand(
            step.who,
            self._substitute_placeholders(step.command),
            tuple(map(self._substitute_placeholders, step.expected_lines)),
        )
        if "DIGITS" in expected.command:
            key = tomllib.loads((self.home / "card.toml").read_text())["organization_key"]["public"]
            expected = DocumentedCommand(
                step.who, expected.command.replace("DIGITS", key), expected.expected_lines
            )
        output = (
            retry_until_output_matches(expected, terminal)
            if step.command.startswith(_POLLED_COMMANDS)
            else terminal.type(expected.command)
        )
        expected.assert_output_matches(output)
        if step.who == "contact" and (match := FINGERPRINT.search(output)):
            self._fingerprint = match[1]
        if step.command == "comity coalition list --json":
            (file,) = [row["file"] for row in json.loads(output) if REGISTRY in row["members"]]
            shutil.copy(file, self.mail / "coalition.toml")

    def _substitute_placeholders(self, text: str) -> str:
        text = _ADDRESS.sub(self._address, text).replace("FINGERPRINT", self._fingerprint)
        assert "0.0.0.0" not in text  # noqa: S104  asserts that this address is not used
        for word, replacement in self.names.items():
            text = re.sub(rf"\b{word}\b", replacement, text)
        return _EXCHANGED_FILE.sub(rf"{self.mail}/\g<0>", text).replace("~/.comity", str(self.home))


def retry_until_output_matches(step: DocumentedCommand, terminal: Terminal) -> str:
    """Repeat a read-only command until its output contains the lines that the guide shows, and return the output."""
    wait = PollTimer(TIMEOUT_S)
    while True:
        output = terminal.type(step.command)
        try:
            step.assert_output_matches(output)
        except AssertionError as exc:
            wait.pause(exc)
        else:
            return output
