"""Tests the commands in `docs/change-coalition.md` and the guide to joining, with real node processes.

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
you$ comity policy publish --coalition study --policy site/policy.toml --accept-loss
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


def build_console_block(*lines: str) -> str:
    return f"```console\n{''.join(lines)}```\n"


def build_signing_lines(file: str) -> str:
    return f"you$ comity coalition propose {file}\nmember$ comity coalition sign PROPOSAL\n"


def build_in_force_lines(epoch: int) -> str:
    return f"you$ comity coalition show\nCoalition study: epoch {epoch}, established.\n"


class Workstation:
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

    def get_proposal_placeholders(self) -> dict[str, str]:
        """The words of the page that stand for the open proposal."""
        opened = self.signing()
        if not opened:
            return {}
        draft = opened[0]["draft"][:16]
        file = self.home / "proposals" / f"{draft}.toml"
        return {"DRAFT": draft, "PROPOSAL": str(file)} if file.exists() else {}


class DocsScenario:
    """The person who types each command on the page."""

    def __init__(self, members: dict[str, OrganizationProcess], invitee: OrganizationProcess) -> None:
        self.you, *self.others = (Workstation(members[name]) for name in (NORTH, SOUTH, INSTITUTE, BOARD))
        self.invitee = Workstation(invitee)

    def close(self) -> None:
        for workstation in (self.you, *self.others, self.invitee):
            workstation.terminal.close()

    def type(self, step: DocumentedCommand) -> None:
        for workstation in self._select_workstations(step):
            self._prepare(step, workstation)
            self._type_command(step, workstation)

    def tell(self, text: str) -> None:
        steps = list(iter_page_steps(text))
        assert steps
        for step in steps:
            assert isinstance(step, DocumentedCommand)
            self.type(step)

    def admit(self) -> None:
        """Join with files. With ballots, three of the four members are enough."""
        mail_dir = self.you.home.parent / "mail"
        mail_dir.mkdir()
        signers = [workstation.terminal for workstation in self.others[:2]]
        names = {"partner_export": "released", "research": "study"}
        JoinWalkthrough(
            self.invitee.terminal, self.invitee.home, self.you.terminal, signers, mail_dir, names
        ).run_guide()

    def _select_workstations(self, step: DocumentedCommand) -> list[Workstation]:
        if step.who != "member":
            return [{"you": self.you, "newcomer": self.invitee}[step.who]]
        if "PROPOSAL" not in step.command or "show" in step.command:
            return self.others[:1]
        wait = PollTimer(WITHIN_S)
        signing = []
        while not signing:
            # Another member may have proposed it a moment ago.
            wait.pause("no proposal reaches this node")
            signing = self.you.signing()
        (proposal,) = signing
        members = {
            member["member"] for member in self.you.organization.run_command("node", "status")["members"]
        }
        return self.others[: proposal["needed"] - len(members & set(proposal["signed"]))]

    def _prepare(self, step: DocumentedCommand, workstation: Workstation) -> None:
        """Do what happens between two commands of the page."""
        if step.command.startswith("comity coalition rekey --out"):
            workstation.terminal.close()
            workstation.terminal.nodes.clear()
            workstation.terminal.type("comity key lost node")
            workstation.terminal.type("comity node start")
        wait = PollTimer(WITHIN_S)
        while (
            workstation is self.invitee
            and "--out" in step.command
            and workstation.epochs() < self.you.epochs()
        ):
            wait.pause("the newcomer lacks the epoch that its draft has to follow")

    def _type_command(self, step: DocumentedCommand, workstation: Workstation) -> str:
        """Type a command. If others take part in the answer, repeat the command until it is as the page says."""
        wait = PollTimer(WITHIN_S)
        placeholders = self._build_placeholders(workstation)
        while re.search("PROPOSAL|DRAFT", step.command) and "DRAFT" not in placeholders:
            wait.pause(f"no proposal reaches {workstation.home.name}")
            placeholders |= workstation.get_proposal_placeholders()
        chosen = re.search(r"epoch (\d+), established", " ".join(step.expected_lines))
        while chosen and workstation.organization.run_command("node", "status")["epoch"] < int(chosen[1]):
            # This takes the nodes less time than to show all rules again and again.
            wait.pause(f"epoch {chosen[1]} is not chosen")
        command = re.sub(r"\b[A-Z]{3,}\b", lambda word: placeholders[word[0]], step.command)
        while True:
            output = workstation.terminal.type(command)
            try:
                step.assert_output_matches(output)
            except AssertionError as exc:
                if not step.command.startswith(LOOKS):
                    raise
                wait.pause(exc)
            else:
                return output

    def _build_placeholders(self, workstation: Workstation) -> dict[str, str]:
        return {
            "HOME": str(workstation.home),
            "CARD": str(Path(workstation.home.parent, self.others[0].new, "card.toml")),
            "NEW": workstation.new,
            "MEMBER": workstation.organization.member,
            "ADDRESS": f"127.0.0.1:{find_free_ports(1)[0]}",
        }


def add_policy_entry(policy: Path, pattern: str) -> None:
    policy.write_text(f'{policy.read_text()}\n[[assets]]\npattern = "{pattern}"\ndata_class = "plain"\n')


@pytest.fixture
def scenario() -> Iterator[DocsScenario]:
    with ExitStack() as stack:
        members = stack.enter_context(run_organizations())
        directory = members[NORTH].home.parent
        add_policy_entry(directory / "site/policy.toml", "*/counts/**")
        scenario = DocsScenario(members, OrganizationProcess(REGISTRY, directory / "registry"))
        stack.callback(scenario.close)
        yield scenario


def test_coalition_changes_work_as_documented(scenario: DocsScenario) -> None:
    policy, ballots, spare_key, dismissal = re.findall(r"(?ms)^```console\n(.*?)^```$", PAGE)
    scenario.tell(
        build_console_block(
            NEW_POLICY,
            policy,
            build_in_force_lines(1),
            ballots,
            build_signing_lines("ballots.toml"),
            build_in_force_lines(2),
        )
    )
    add_policy_entry(scenario.you.home.parent / "site/policy.toml", "*/totals/**")
    scenario.tell(build_console_block(POLICY_BY_BALLOT, build_in_force_lines(3)))
    scenario.admit()
    scenario.tell(
        build_console_block(
            build_in_force_lines(4), spare_key, build_signing_lines("spare.toml"), build_in_force_lines(5)
        )
    )
    scenario.tell(build_console_block(NEW_NODE_KEY, build_in_force_lines(6), WITHDRAWN))
    scenario.tell(
        build_console_block(
            dismissal + CONSEQUENCES, build_signing_lines("dismiss.toml"), build_in_force_lines(7), SUCCESSOR
        )
    )
