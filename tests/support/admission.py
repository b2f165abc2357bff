"""Types docs/join.md: `registry.example` joins a coalition that runs."""

from __future__ import annotations

import json
import re
import shutil
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ports import free_ports
from terminal import Terminal
from transcripts import Typed, steps_of
from waiting import Wait

PAGE = Path(__file__).parents[2] / "docs/join.md"
REGISTRY = "registry.example"
FINGERPRINT = re.compile(r"Roots fingerprint[^:\n]*: ([0-9a-f]{64})")
WITHIN_S = 60.0
_ADDRESS = re.compile(r"[a-z0-9.]+:4001")
_SENT = re.compile(r"\b(registry|next|signed|coalition)\.toml")
_LOOKS = ("comity coalition proposals", "comity coalition show --coalition")
"""The answers of these commands depend on the other nodes, so they may take a moment."""


@dataclass
class Admission:
    """The people of the page. Every address of the page is replaced by one on the loopback.

    Attributes:
        home: the newcomer's node directory. It exists if the newcomer has a node already.
        members: the members that have to sign, without the contact.
        mail: a folder for the files that they send each other.
        names: words of the page, each with the word that this coalition has in its place.
    """

    you: Terminal
    home: Path
    contact: Terminal
    members: Sequence[Terminal]
    mail: Path
    names: Mapping[str, str] = field(default_factory=dict[str, str])
    _address: str = field(default_factory=lambda: f"127.0.0.1:{free_ports(1)[0]}")
    _fingerprint: str = ""

    def follow(self, *, first_step: bool = True) -> None:
        """Do all that the page says, or all before its first step."""
        page = PAGE.read_text()
        for step in steps_of(page if first_step else page[: page.index("## 6. Run your first step")]):
            if not isinstance(step, Typed):
                (self.you.folder / step.name).write_text(self._filled(step.text))
            elif step.command.startswith("comity node init"):
                self._prepare_node(step)
            else:
                for terminal in {"you": [self.you], "contact": [self.contact], "member": self.members}[
                    step.who
                ]:
                    self._type(step, terminal)

    def _prepare_node(self, step: Typed) -> None:
        if not self.home.exists():
            self._type(step, self.you)
        shutil.copy(self.home / "card.toml", self.mail / "registry.toml")

    def _type(self, step: Typed, terminal: Terminal) -> None:
        wanted = Typed(step.who, self._filled(step.command), tuple(map(self._filled, step.shown)))
        if "DIGITS" in wanted.command:
            key = tomllib.loads((self.home / "card.toml").read_text())["organization_key"]["public"]
            wanted = Typed(step.who, wanted.command.replace("DIGITS", key), wanted.shown)
        said = (
            type_until_shown(wanted, terminal)
            if step.command.startswith(_LOOKS)
            else terminal.type(wanted.command)
        )
        wanted.require_shown(said)
        if step.who == "contact" and (found := FINGERPRINT.search(said)):
            self._fingerprint = found[1]
        if step.command == "comity coalition list --json":
            (file,) = [row["file"] for row in json.loads(said) if REGISTRY in row["members"]]
            shutil.copy(file, self.mail / "coalition.toml")

    def _filled(self, text: str) -> str:
        text = _ADDRESS.sub(self._address, text).replace("FINGERPRINT", self._fingerprint)
        assert "0.0.0.0" not in text  # noqa: S104  it is what must not be used
        for word, own in self.names.items():
            text = re.sub(rf"\b{word}\b", own, text)
        return _SENT.sub(rf"{self.mail}/\g<0>", text).replace("~/.comity", str(self.home))


def type_until_shown(step: Typed, terminal: Terminal) -> str:
    """Repeat a command that only looks, until its output has the lines of the page."""
    wait = Wait(WITHIN_S)
    while True:
        said = terminal.type(step.command)
        try:
            step.require_shown(said)
        except AssertionError as exc:
            wait.pause(exc)
        else:
            return said
