"""Tests that a fourth organization can join the running demo by following `docs/coalition-reference.md`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from comity.node.client import NodeClient
from demo_main.nodes import poll_until
from in_process_nodes import create_short_temp_dir
from join_walkthrough import GUIDE_PATH, REGISTRY, JoinWalkthrough
from quick_terminal import QuickTerminal
from served_demo import ServedDemo
from terminal import Terminal
from transcripts import DocumentedCommand, iter_page_steps

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("demo")]

DRAFTER = "institute"
MEMBERS = ("north", "south")
ENROLMENT = f"{REGISTRY}/enrolment"
DEFINITIONS = """\
import os

import dagster as dg
import pandas as pd

from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets

CLINICS = {
    "north": dg.AssetIn(dg.AssetKey(["clinic-north.example", "released"])),
    "south": dg.AssetIn(dg.AssetKey(["clinic-south.example", "released"])),
}


@dg.asset(ins=CLINICS)
def enrolment(north: pd.DataFrame, south: pd.DataFrame) -> pd.DataFrame:
    return pd.DataFrame({"clinic": ["north", "south"], "patients": [len(north), len(south)]})


defs = govern(
    dg.Definitions(
        assets=[enrolment, *partner_assets()],
        executor=dg.in_process_executor,
        resources={
            "io_manager": GovernedFilesIOManager(base="assets", exchange=os.environ["COMITY_EXCHANGE"])
        },
    ),
    purpose="survival_study",
)
"""
FIRST_STEP = """\
```console
you$ comity intent explain --asset enrolment --purpose survival_study \
    --input clinic-north.example/released --input clinic-south.example/released
execute
you$ comity lineage show clinic-north.example/released
derived from internal data, according to clinic-north.example
you$ mkdir dagster
you$ dagster asset materialize --select enrolment -f definitions.py
you$ comity decision list
enrolment  execute
you$ comity lineage show enrolment
owners clinic-north.example, clinic-south.example, registry.example
```
"""
"""In the place of the page's first step: a step that reads the data of two partners."""


@pytest.fixture
def temp_dir() -> Iterator[Path]:
    with create_short_temp_dir() as folder:
        folder.chmod(0o755)
        mail_dir = folder / "mail"
        mail_dir.mkdir()
        mail_dir.chmod(0o1777)
        (folder / "east").mkdir(mode=0o700)
        yield folder


def test_fourth_organization_joins_by_following_docs(running_demo: ServedDemo, temp_dir: Path) -> None:
    assert running_demo.running, "the demo has ended: the test that looks at its end comes after this one"
    assert str(GUIDE_PATH) in "".join(running_demo.stderr_lines)
    contact, *members = (
        Terminal(temp_dir, str(running_demo.directory / f"as-{name}")) for name in (DRAFTER, *MEMBERS)
    )
    with closing(QuickTerminal(temp_dir / "east")) as invitee_terminal:
        names = {"study": "'survival study'"}
        JoinWalkthrough(
            invitee_terminal, invitee_terminal.folder / "node", contact, members, temp_dir / "mail", names
        ).run_guide(first_step=False)
        (invitee_terminal.folder / "definitions.py").write_text(DEFINITIONS)
        invitee_terminal.type(
            f"export DAGSTER_HOME=$PWD/dagster COMITY_EXCHANGE={running_demo.directory}/exchange"
        )
        for step in iter_page_steps(FIRST_STEP):
            assert isinstance(step, DocumentedCommand)
            step.assert_output_matches(invitee_terminal.type(step.command))
        assert_four_members_vote(invitee_terminal, running_demo.directory)


def assert_four_members_vote(invitee: Terminal, demo_dir: Path) -> None:
    """All four nodes are connected and in the new epoch, and each has voted on the intent of the newcomer."""
    east = NodeClient.from_directory(invitee.folder / "node", "reader")
    members = [
        NodeClient.from_directory(demo_dir / name / "node", "reader").with_coalition("survival study")
        for name in (DRAFTER, *MEMBERS)
    ]
    for client in (east, *members):
        poll_until(
            lambda reader=client: reader.get_status()["reachable"] == 4, 60, "all four to be connected"
        )
        status = client.get_status()
        assert (status["epoch"], status["quorum"]) == (4, 3)
    (decision,) = [row for row in east.list_decisions() if row["member"] == REGISTRY]
    decision_details = east.get_decision(decision["decision"])
    assert (decision_details["outcome"], decision_details["assets"]) == ("execute", [ENROLMENT])
    assert len({vote["member"] for vote in decision_details["votes"]}) >= 3
    for client in members:
        (intent,) = [row for row in client.list_intents() if row["member"] == REGISTRY]
        assert (intent["intent"], intent["own_vote"]) == (decision_details["intent"], "execute")
    lineage = east.get_lineage(ENROLMENT)
    assert {materialization["asset"] for materialization in lineage["actuations"]} == {
        ENROLMENT,
        *(f"clinic-{name}.example/released" for name in ("north", "south")),
    }
