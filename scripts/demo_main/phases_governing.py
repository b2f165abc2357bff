"""Demo phases in which a quorum changes the coalition, by adding a rule and dismissing an offline member."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.maintenance.proposal_files import get_proposal_path
from comity.node.node_dir.node_directory import NodeDirectory
from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.organizations import Organization
from demo_main.phases_absence import DRAFT, DRAFT_JOB, get_record_ids
from demo_main.phases_work import require_materialized
from demo_main.preparing import SITE
from demo_main.stage import DemoState


def enable_ballots(stage: DemoState) -> None:
    """Have all four members sign an epoch that enables ballots, after which a quorum can change the coalition."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "ballots", "All four members agree that a quorum can change the coalition from now on"
    ):
        others = (cast.north, cast.south, cast.board)
        _propose_and_sign_epoch(
            stage, cast.institute, others, "one_may_be_away", "coalition", "upgrade", "--ballots"
        )
        status = stage.get_node(cast.institute).create_client().get_status()
        story.print_message(
            f"Configuration version (epoch) {status['epoch']} is active. The next change requires"
            f" {status['quorum']} of 4 members."
        )


def build_amended_policy() -> dict[str, bytes]:
    """Return the contents of the policy files, by name, with Clinic North's additions appended."""
    names = ("policy.toml", "policy.cedar")
    return {name: (SITE / name).read_bytes() + (SITE / "added" / name).read_bytes() for name in names}


def change_policy(stage: DemoState) -> None:
    """Add a rule while the Ethics Board is offline, and check that the rule applies to the next run.

    Clinic North proposes the rule, and the two other online members sign it.
    """
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "new_rule",
        "The Ethics Board's node is killed. Clinic North proposes a rule, and the remaining members sign it",
    ):
        stage.get_node(cast.board).kill()
        north = cast.north
        for name, content in build_amended_policy().items():
            north.account.write_file(north.place / name, content)
        others = (cast.south, cast.institute)
        epoch = _propose_and_sign_epoch(
            stage, north, others, "policy_changed", "policy", "publish", north.place / "policy.toml"
        )
        run = stage.run_institute_job(DRAFT_JOB)
        require_materialized(run, DRAFT)
        metadata = run.made[DRAFT]
        decision = stage.fetch_decision(cast.institute, metadata["comity/permit"])
        messages = {cause["message"] for vote in decision["votes"] for cause in _list_vote_causes(vote)}
        story.print_message(
            f"Without restarting any node: {DRAFT} -> {metadata['comity/outcome']},"
            f" {metadata.get('comity/rows_withheld')} row withheld. {' '.join(sorted(messages))}"
        )
        story.record_check(
            "policy_changed",
            {
                "the board's node is down": not stage.get_node(cast.board).is_running,
                "the decision used the new epoch": decision["epoch"] == epoch,
                "the new rule was applied": (metadata["comity/outcome"], metadata.get("comity/rows_withheld"))
                == ("restrict", 1),
            },
            records={"epoch": epoch, **get_record_ids(metadata)},
            runs={"restricted": run.id},
        )


def dismiss_board(stage: DemoState) -> None:
    """Have the other members dismiss the offline Ethics Board, and check that the three of them still decide steps."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "dismissed",
        "The Ethics Board remains offline. The other three members dismiss it and continue without it",
    ):
        others = (cast.north, cast.institute)
        arguments = ("coalition", "dismiss", cast.board.member)
        epoch = _propose_and_sign_epoch(stage, cast.south, others, "partner_silent", *arguments)
        stage.dismissed = stage.nodes.pop(cast.board.name)
        status = stage.get_node(cast.institute).create_client().get_status()
        members = {row["member"] for row in status["members"]}
        run = stage.run_institute_job("make_enrolment")
        require_materialized(run, "enrolment")
        metadata = run.made["enrolment"]
        decision = stage.fetch_decision(cast.institute, metadata["comity/permit"])
        voters = {vote["member"] for vote in decision["votes"]}
        story.print_message(
            f"Epoch {status['epoch']} has {len(members)} members. enrolment -> {metadata['comity/outcome']}"
            f" with {len(voters)} votes (quorum {status['quorum']})."
        )
        story.record_check(
            "member_dismissed",
            {
                "the board is no longer a member": members == {peer.member for peer in (cast.south, *others)},
                "the decision used the new epoch": decision["epoch"] == epoch,
                "all remaining members voted": voters == members,
            },
            records={"epoch": epoch, **get_record_ids(metadata)},
            runs={"decided": run.id},
        )


def _list_vote_causes(vote: dict[str, Any]) -> list[dict[str, Any]]:
    return [cause for evaluation in vote["classes"] for cause in evaluation["causes"]]


def _propose_and_sign_epoch(
    stage: DemoState, author: Organization, others: tuple[Organization, ...], reason: str, *words: str | Path
) -> str:
    """Draft and propose the next epoch, have `others` sign it, and return its ID once every signer has activated it.

    Args:
        words: The arguments of the `comity` command that drafts the epoch.
    """
    file = author.place / f"{reason}.toml"
    stage.run_comity(author, *words, "--out", file, "--home", author.home)
    proposal = stage.run_comity(
        author, "coalition", "propose", file, "--reason", reason, "--home", author.home
    )

    def sign_proposal(other: Organization) -> None:
        copy = get_proposal_path(NodeDirectory(other.home), bytes.fromhex(proposal["draft"]))
        poll_until(copy.exists, CONNECT_TIMEOUT_S, f"the proposal to reach {other.title}")
        stage.run_comity(other, "coalition", "sign", copy, "--yes", "--home", other.home)

    with ThreadPoolExecutor(len(others)) as pool:
        list(pool.map(sign_proposal, others))
    for organization in (author, *others):
        # A node rewrites this file when it activates the epoch.
        kept = NodeDirectory(organization.home).coalition
        poll_until(
            lambda kept=kept: len(read_coalition_file(kept).epochs) > proposal["epoch"],
            CONNECT_TIMEOUT_S,
            f"{organization.title} to activate epoch {proposal['epoch']}",
        )
    draft: str = proposal["draft"]
    return draft
