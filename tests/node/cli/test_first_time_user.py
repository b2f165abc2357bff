"""Tests that a new user can set up a two-member coalition with credentials using only the help text.

The test replays the session in `newcomer.md` with real processes.
"""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from command_line import get_root_command, run_comity
from in_process_nodes import DEADLINE_S
from ports import find_free_ports
from quick_terminal import QuickTerminal
from transcripts import DocumentedCommand, iter_page_steps
from waiting import PollTimer

PAGE = Path(__file__).with_name("newcomer.md")
STATUS = re.compile(r"\[status (\d)\]")
FINGERPRINT = re.compile(r"\(compare it over a separate channel\): ([0-9a-f]{64})")
CHOSEN = frozenset(
    {"north", "south", "clinic-south.example", "127.0.0.1:4101", "127.0.0.1:4102", "site", "study", "op.pem"}
)
"""What a newcomer chooses; everything else has to be on the screen before it is typed."""
MISTYPED = frozenset({"data-stewart"})


@dataclass
class SeenOutput:
    """What somebody has read so far, line breaks aside."""

    text: str = ""
    help_texts: dict[str, str] = field(default_factory=dict[str, str])

    def read(self, text: str) -> None:
        self.text += f" {' '.join(text.replace('│', ' ').split())} "

    def read_group(self, command: str, help_text: str) -> None:
        """Help of a group lists its commands by their own names alone."""
        for name in re.findall(r"^│ ([a-z-]+) ", help_text, re.MULTILINE):
            self.read(f"{command} {name}")

    def read_help(self, command: str) -> str:
        """The help of a command, which whoever types it looks at first."""
        if command not in self.help_texts:
            self.help_texts[command] = run_comity(*command.split()[1:], "--help").output
        return self.help_texts[command]

    def require_known(self, arguments: list[str]) -> None:
        """Check that help and output were enough to type this."""
        command = get_command_name(arguments)
        assert command == "comity" or command in self.text, f"nothing has named `{command}` yet"
        help_text = self.read_help(command)
        self.read(help_text)
        for word in arguments[len(command.split()) :]:
            if word.startswith("-"):
                assert re.search(rf"{re.escape(word)}(?![\w-])", help_text), (
                    f"`{command} --help` has no {word}"
                )
            elif word not in CHOSEN | MISTYPED:
                assert re.search(rf"(?<!\w){re.escape(word)}(?!\w)", self.text), (
                    f"nothing has said {word!r} yet"
                )


def get_command_name(arguments: list[str]) -> str:
    """The words that name a command: of a group and of one in it."""
    group = get_root_command()
    name_parts = [arguments[0]]
    for word in arguments[1:]:
        below = getattr(group, "commands", {})
        if word not in below:
            break
        group = below[word]
        name_parts.append(word)
    return " ".join(name_parts)


@pytest.mark.slow
def test_two_member_coalition_can_be_created_from_help_text_alone(temp_dir: Path) -> None:
    terminal = QuickTerminal(temp_dir)
    seen_output = SeenOutput()
    filled: dict[str, str] = dict(zip(("4101", "4102"), map(str, find_free_ports(2)), strict=True))
    try:
        for step in iter_page_steps(PAGE.read_text()):
            assert isinstance(step, DocumentedCommand)
            seen_output.require_known(shlex.split(step.command))
            command = step.command
            for word, value in filled.items():
                command = command.replace(word, value)
            status = next(
                (int(match[1]) for line in step.expected_lines if (match := STATUS.fullmatch(line))), 0
            )
            output = terminal.type(command, status)
            wait = PollTimer(DEADLINE_S)
            while command == "comity credential list --home south" and step.expected_lines[0] not in output:
                # The other node has issued the credential a moment ago.
                wait.pause(output)
                output = terminal.type(command)
            expected_lines = tuple(line for line in step.expected_lines if not STATUS.fullmatch(line))
            DocumentedCommand(step.who, step.command, expected_lines).assert_output_matches(output)
            seen_output.read(output)
            if step.command.endswith((" --help", " --help-all")):
                seen_output.read_group(step.command.rpartition(" ")[0], output)
            fingerprint = FINGERPRINT.search(output)
            if fingerprint is not None:
                filled["FINGERPRINT"] = fingerprint[1]
    finally:
        terminal.close()


def test_screen_rejects_commands_options_and_values_not_yet_shown() -> None:
    seen_output = SeenOutput()
    seen_output.require_known(["comity", "--help"])
    for typed, problem in (
        ("comity taxonomy check taxonomy.toml", "nothing has named `comity taxonomy check`"),
        ("comity init clinic-north.example --hom node", "has no --hom"),
        ("comity init clinic-west.example", "nothing has said 'clinic-west.example'"),
    ):
        with pytest.raises(AssertionError, match=problem):
            seen_output.require_known(typed.split())
