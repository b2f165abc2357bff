"""A fourth organization joins the running demo by doing what docs/join.md says, and nothing else."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from comity.node.client import NodeClient
from demo_main.nodes import until
from houses import short_folder
from quick_terminal import QuickTerminal
from served_demo import ServedDemo
from terminal import Terminal
from transcripts import Typed, steps_of, words_of

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("demo")]

PAGE = Path(__file__).parents[2] / "docs/join.md"
DRAFTER, MEMBERS = "institute", ("north", "south")
EAST, ENROLMENT = "clinic-east.example", "clinic-east.example/enrolment"
FINGERPRINT = re.compile(r"Fingerprint: ([0-9a-f]{64})")
WORD = re.compile(r"(?<![$_])\b[A-Z]{3,}\b(?![_=])")
"""A word in capitals that is no name of a variable."""


@pytest.fixture
def place() -> Iterator[Path]:
    with short_folder() as folder:
        folder.chmod(0o755)
        mail = folder / "mail"
        mail.mkdir()
        mail.chmod(0o1777)
        (folder / "east").mkdir(mode=0o700)
        yield folder


def free_address() -> str:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{taken.getsockname()[1]}"


def test_a_fourth_organization_joins_as_the_page_says(served: ServedDemo, place: Path) -> None:
    assert served.running, "the demo has ended: the test that looks at its end comes after this one"
    assert str(PAGE) in "".join(served.told)
    page = PAGE.read_text()
    words = {"ADDRESS": free_address(), "MAIL": str(place / "mail"), "DEMO": str(served.place)}
    newcomer = QuickTerminal(place / "east")
    members = {name: Terminal(place, str(served.place / f"as-{name}")) for name in (DRAFTER, *MEMBERS)}
    who = {"newcomer": {EAST: newcomer}, "drafter": {DRAFTER: members[DRAFTER]}}
    who["member"] = {name: members[name] for name in MEMBERS}

    def filled(text: str, **more: str) -> str:
        known = words | more
        assert set(WORD.findall(text)) <= known.keys() & words_of(page), f"what stands for what in {text}?"
        return WORD.sub(lambda word: known[word[0]], text)

    try:
        for step in steps_of(page):
            if not isinstance(step, Typed):
                (newcomer.folder / step.name).write_text(step.text)
                continue
            commands = {name: filled(step.command, MEMBER=name) for name in who[step.who]}
            with ThreadPoolExecutor(len(commands)) as pool:
                said = list(pool.map(Terminal.type, who[step.who].values(), commands.values()))
            for each in said:
                step.require_shown(each)
            if "coalition roots" in step.command:
                (words["FINGERPRINT"],) = FINGERPRINT.findall(*said)
        decided_by_four(newcomer, served.place)
    finally:
        newcomer.close()


def decided_by_four(newcomer: Terminal, demo: Path) -> None:
    """All four nodes are connected and in the new epoch, and each has voted on the intent of the newcomer."""
    east = NodeClient.of_home(newcomer.folder / "node", "reader")
    members = [
        NodeClient.of_home(demo / name / "node", "reader").within("survival study")
        for name in (DRAFTER, *MEMBERS)
    ]
    for each in (east, *members):
        until(lambda each=each: each.status()["reachable"] == 4, 60, "all four to be connected")
        said = each.status()
        assert (said["epoch"], said["quorum"]) == (4, 3)
    (decision,) = [row for row in east.decisions() if row["member"] == EAST]
    shown = east.decision(decision["decision"])
    assert (shown["outcome"], shown["assets"]) == ("execute", [ENROLMENT])
    assert len({vote["member"] for vote in shown["votes"]}) >= 3
    for each in members:
        (intent,) = [row for row in each.intents() if row["member"] == EAST]
        assert (intent["intent"], intent["own_vote"]) == (shown["intent"], "execute")
    lineage = east.lineage(ENROLMENT)
    assert {each["asset"] for each in lineage["actuations"]} == {
        ENROLMENT,
        *(f"clinic-{name}.example/released" for name in ("north", "south")),
    }
