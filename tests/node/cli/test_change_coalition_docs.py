"""Tests the commands in `docs/change-coalition.md` and `docs/join.md` with real node processes.

The coalition has four members that are connected over libp2p, and one invitee.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from comity.node.coalition.memberships import list_memberships
from comity.node.node_dir.node_directory import NodeDirectory
from join_walkthrough import REGISTRY, JoinWalkthrough
from memory_coalition import BOARD, INSTITUTE, NORTH, SOUTH
from organizations import OrganizationProcess, run_organizations
from ports import find_free_ports
from quick_terminal import QuickTerminal
from transcripts import DocumentedCommand, iter_page_steps
from waiting import PollTimer

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[3] / "docs/change-coalition.md").read_text()
WITHIN_S = 60.0
LOOKS = ("comity coalition proposals", "comity coalition show", "comity waiting")
"""The answers of these commands depend on the other nodes, so they may take a moment."""
NEW_POLICY = """\
you$ comity policy publish --coalition study --policy site/policy.toml --yes
"""
POLICY_BY_BALLOT = """\
you$ comity coalition show
Changes must be signed by a quorum of members
you$ comity policy publish site/policy.toml --out policy.toml
you$ comity coalition propose policy.toml --reason policy_changed
member$ comity waiting
Epoch 3, proposed by clinic-north.example (policy_changed), is collecting signatures.
member$ comity coalition sign PROPOSAL
"""
NEW_NODE_KEY = """\
newcomer$ comity coalition rekey --out node.toml
newcomer$ comity coalition propose node.toml --reason key_stolen
member$ comity coalition sign PROPOSAL
"""
WITHDRAWN = """\
newcomer$ comity coalition leave --out leave.toml
newcomer$ comity coalition propose leave.toml --days 7 --reason study_ended
member$ comity coalition withdraw PROPOSAL --reason data_needed
declined: data_needed
newcomer$ comity coalition withdraw DRAFT --reason not_needed
Epoch 7, proposed by registry.example (not_needed), was withdrawn.
"""
CONSEQUENCES = """\
Fault tolerance in epoch 7: a coalition of 4 members needs 3 votes for a decision
and tolerates 1 member that is dishonest or offline.
registry.example writes 1 asset known to this node.
Its existing asset versions remain valid, and bundles that contain them can still be verified.
Its 1 active credential will become invalid, and members will no longer vote on its intents.
"""
SUCCESSOR = """\
you$ comity node init --member MEMBER --listen ADDRESS --organization-key HOME/keys/organization.pem NEW
member$ comity node init --member MEMBER --listen ADDRESS --organization-key HOME/keys/organization.pem NEW
you$ comity coalition create-successor HOME/coalition.toml --card NEW/card.toml --card CARD --home NEW \
    --organization-key HOME/keys/organization.pem --out successor.toml
member$ comity coalition sign successor.toml --home NEW --organization-key HOME/keys/organization.pem
you$ comity coalition join successor.toml --home NEW
member$ comity coalition join successor.toml --home NEW
you$ comity node start --home NEW
you$ comity lineage link HOME --home NEW --organization-key HOME/keys/organization.pem
"""


def block(*lines: str) -> str:
    return f"```console\n{''.join(lines)}```\n"


def signed(file: str) -> str:
    return f"you$ comity coalition propose {file}\nmember$ comity coalition sign PROPOSAL\n"


def in_force(epoch: int) -> str:
    return f"you$ comity coalition show\nCoalition study: epoch {epoch}, established.\n"


class Desk:
    """One organization: its home, and a terminal at which somebody types."""

    def __init__(self, organization: OrganizationProcess) -> None:
        self.organization = organization
        self.home = organization.home
        self.new = f"new-{self.home.name}"
        self.terminal = QuickTerminal(self.home.parent, exported=[f"export COMITY_HOME={self.home}"])

    def epochs(self) -> int:
        """The number of epochs that the node has written into its coalition file."""
        return max(len(membership.file.epochs) for membership in list_memberships(NodeDirectory(self.home)))

    def signing(self) -> list[dict]:
        rows = self.organization.run_command("coalition", "proposals")
        return [row for row in rows if row["state"] == "signing"]

    def proposal(self) -> dict[str, str]:
        """The words of the page that stand for the open proposal."""
        opened = self.signing()
        if not opened:
            return {}
        draft = opened[0]["draft"][:16]
        file = self.home / "proposals" / f"{draft}.toml"
        return {"DRAFT": draft, "PROPOSAL": str(file)} if file.exists() else {}


class Story:
    """The person who types each command on the page."""

    def __init__(self, members: dict[str, OrganizationProcess], newcomer: OrganizationProcess) -> None:
        self.you, *self.others = (Desk(members[name]) for name in (NORTH, SOUTH, INSTITUTE, BOARD))
        self.newcomer = Desk(newcomer)

    def close(self) -> None:
        for desk in (self.you, *self.others, self.newcomer):
            desk.terminal.close()

    def type(self, step: DocumentedCommand) -> None:
        for desk in self._desks(step):
            self._prepare(step, desk)
            self._typed(step, desk)

    def tell(self, text: str) -> None:
        steps = list(iter_page_steps(text))
        assert steps
        for step in steps:
            assert isinstance(step, DocumentedCommand)
            self.type(step)

    def admit(self) -> None:
        """Follow docs/join.md. With ballots, three of the four members are enough."""
        mail = self.you.home.parent / "mail"
        mail.mkdir()
        signers = [desk.terminal for desk in self.others[:2]]
        names = {"partner_export": "released", "research": "study"}
        JoinWalkthrough(
            self.newcomer.terminal, self.newcomer.home, self.you.terminal, signers, mail, names
        ).run_guide()

    def _desks(self, step: DocumentedCommand) -> list[Desk]:
        if step.who != "member":
            return [{"you": self.you, "newcomer": self.newcomer}[step.who]]
        if "PROPOSAL" not in step.command or "show" in step.command:
            return self.others[:1]
        wait = PollTimer(WITHIN_S)
        signing = []
        while not signing:
            # Another member may have proposed it a moment ago.
            wait.pause("no proposal reaches this node")
            signing = self.you.signing()
        (said,) = signing
        members = {each["member"] for each in self.you.organization.run_command("node", "status")["members"]}
        return self.others[: said["needed"] - len(members & set(said["signed"]))]

    def _prepare(self, step: DocumentedCommand, desk: Desk) -> None:
        """Do what happens between two commands of the page."""
        if step.command.startswith("comity coalition rekey --out"):
            desk.terminal.close()
            desk.terminal.nodes.clear()
            desk.terminal.type("comity key lost node")
            desk.terminal.type("comity node start")
        wait = PollTimer(WITHIN_S)
        while desk is self.newcomer and "--out" in step.command and desk.epochs() < self.you.epochs():
            wait.pause("the newcomer lacks the epoch that its draft has to follow")

    def _typed(self, step: DocumentedCommand, desk: Desk) -> str:
        """Type a command. If others take part in the answer, repeat the command until it is as the page says."""
        wait = PollTimer(WITHIN_S)
        words = self._words(desk)
        while re.search("PROPOSAL|DRAFT", step.command) and "DRAFT" not in words:
            wait.pause(f"no proposal reaches {desk.home.name}")
            words |= desk.proposal()
        chosen = re.search(r"epoch (\d+), established", " ".join(step.shown))
        while chosen and desk.organization.run_command("node", "status")["epoch"] < int(chosen[1]):
            # This takes the nodes less time than to show all rules again and again.
            wait.pause(f"epoch {chosen[1]} is not chosen")
        command = re.sub(r"\b[A-Z]{3,}\b", lambda word: words[word[0]], step.command)
        while True:
            said = desk.terminal.type(command)
            try:
                step.require_shown(said)
            except AssertionError as exc:
                if not step.command.startswith(LOOKS):
                    raise
                wait.pause(exc)
            else:
                return said

    def _words(self, desk: Desk) -> dict[str, str]:
        return {
            "HOME": str(desk.home),
            "CARD": str(Path(desk.home.parent, self.others[0].new, "card.toml")),
            "NEW": desk.new,
            "MEMBER": desk.organization.member,
            "ADDRESS": f"127.0.0.1:{find_free_ports(1)[0]}",
        }


@pytest.fixture
def story() -> Iterator[Story]:
    with ExitStack() as stack:
        members = stack.enter_context(run_organizations())
        place = members[NORTH].home.parent
        policy = place / "site/policy.toml"
        policy.write_text(policy.read_text().replace("*/plain/**", "*/counts/**"))
        story = Story(members, OrganizationProcess(REGISTRY, place / "registry"))
        stack.callback(story.close)
        yield story


def test_coalition_changes_work_as_documented(story: Story) -> None:
    policy, ballots, spare_key, dismissal = re.findall(r"(?ms)^```console\n(.*?)^```$", PAGE)
    story.tell(block(NEW_POLICY, policy, in_force(1), ballots, signed("ballots.toml"), in_force(2)))
    file = story.you.home.parent / "site/policy.toml"
    file.write_text(file.read_text().replace("*/counts/**", "*/totals/**"))
    story.tell(block(POLICY_BY_BALLOT, in_force(3)))
    story.admit()
    story.tell(block(in_force(4), spare_key, signed("spare.toml"), in_force(5)))
    story.tell(block(NEW_NODE_KEY, in_force(6), WITHDRAWN))
    story.tell(block(dismissal + CONSEQUENCES, signed("dismiss.toml"), in_force(7), SUCCESSOR))
