"""The coalition changes by a quorum: a new rule while a member is offline, and the dismissal of that member."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.maintenance.proposal_files import get_proposal_path
from comity.node.node_dir.node_directory import NodeDirectory
from demo_main.nodes import MEET_S, until
from demo_main.organizations import Organization
from demo_main.phases_absence import DRAFT, DRAFT_JOB, made_under
from demo_main.phases_work import require_made
from demo_main.preparing import SITE
from demo_main.stage import Stage


def introduce_ballots(stage: Stage) -> None:
    """All four sign the next epoch. It is the last one that needs everybody."""
    cast, story = stage.cast, stage.story
    with story.phase("ballots", "All four members agree that a quorum can change the coalition from now on"):
        others = (cast.north, cast.south, cast.board)
        _change(stage, cast.institute, others, "one_may_be_away", "coalition", "upgrade", "--ballots")
        status = stage.node(cast.institute).client().get_status()
        story.say(
            f"Configuration version (epoch) {status['epoch']} is active. The next change requires"
            f" {status['quorum']} of 4 members."
        )


def changed_policy() -> dict[str, bytes]:
    """The files of the policy, with what Clinic North adds to them."""
    names = ("policy.toml", "policy.cedar")
    return {name: (SITE / name).read_bytes() + (SITE / "added" / name).read_bytes() for name in names}


def change_policy(stage: Stage) -> None:
    """A clinic proposes a rule while the Ethics Board is offline. Two others sign, and the next run is held to it."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "new_rule",
        "The Ethics Board's node is killed. Clinic North proposes a rule, and the remaining members sign it",
    ):
        stage.node(cast.board).kill()
        north = cast.north
        for name, content in changed_policy().items():
            north.account.file(north.place / name, content)
        others = (cast.south, cast.institute)
        epoch = _change(
            stage, north, others, "policy_changed", "policy", "publish", north.place / "policy.toml"
        )
        run = stage.make(DRAFT_JOB)
        require_made(run, DRAFT)
        metadata = run.made[DRAFT]
        decision = stage.decision(cast.institute, metadata["comity/permit"])
        sentences = {cause["message"] for vote in decision["votes"] for cause in _causes(vote)}
        story.say(
            f"Without restarting any node: {DRAFT} -> {metadata['comity/outcome']},"
            f" {metadata.get('comity/rows_withheld')} row withheld. {' '.join(sorted(sentences))}"
        )
        story.claim(
            "policy_changed",
            {
                "the board's node is down": not stage.node(cast.board).up,
                "the decision used the new epoch": decision["epoch"] == epoch,
                "the new rule was applied": (metadata["comity/outcome"], metadata.get("comity/rows_withheld"))
                == ("restrict", 1),
            },
            records={"epoch": epoch, **made_under(metadata)},
            runs={"restricted": run.id},
        )


def dismiss(stage: Stage) -> None:
    """The others dismiss the Ethics Board, which is still offline. Then they decide as three."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "dismissed",
        "The Ethics Board remains offline. The other three members dismiss it and continue without it",
    ):
        others = (cast.north, cast.institute)
        words = ("coalition", "dismiss", cast.board.member)
        epoch = _change(stage, cast.south, others, "partner_silent", *words)
        stage.dismissed = stage.nodes.pop(cast.board.name)
        status = stage.node(cast.institute).client().get_status()
        members = {row["member"] for row in status["members"]}
        run = stage.make("make_enrolment")
        require_made(run, "enrolment")
        metadata = run.made["enrolment"]
        decision = stage.decision(cast.institute, metadata["comity/permit"])
        voters = {vote["member"] for vote in decision["votes"]}
        story.say(
            f"Epoch {status['epoch']} has {len(members)} members. enrolment -> {metadata['comity/outcome']}"
            f" with {len(voters)} votes (quorum {status['quorum']})."
        )
        story.claim(
            "member_dismissed",
            {
                "the board is no longer a member": members == {peer.member for peer in (cast.south, *others)},
                "the decision used the new epoch": decision["epoch"] == epoch,
                "all remaining members voted": voters == members,
            },
            records={"epoch": epoch, **made_under(metadata)},
            runs={"decided": run.id},
        )


def _causes(vote: dict[str, Any]) -> list[dict[str, Any]]:
    return [cause for judged in vote["classes"] for cause in judged["causes"]]


def _change(
    stage: Stage, author: Organization, others: tuple[Organization, ...], reason: str, *words: str | Path
) -> str:
    """Draft the next epoch and propose it; the others sign it. Returns its id when all of them are in it.

    Args:
        words: the command that drafts it.
    """
    file = author.place / f"{reason}.toml"
    stage.comity(author, *words, "--out", file, "--home", author.home)
    proposal = stage.comity(author, "coalition", "propose", file, "--reason", reason, "--home", author.home)

    def sign(other: Organization) -> None:
        copy = get_proposal_path(NodeDirectory(other.home), bytes.fromhex(proposal["draft"]))
        until(copy.exists, MEET_S, f"the proposal to reach {other.title}")
        stage.comity(other, "coalition", "sign", copy, "--yes", "--home", other.home)

    with ThreadPoolExecutor(len(others)) as pool:
        list(pool.map(sign, others))
    for organization in (author, *others):
        # A node writes this file when the epoch is in force for it.
        kept = NodeDirectory(organization.home).coalition
        until(
            lambda kept=kept: len(read_coalition_file(kept).epochs) > proposal["epoch"],
            MEET_S,
            f"{organization.title} to activate epoch {proposal['epoch']}",
        )
    draft: str = proposal["draft"]
    return draft
