"""Members that are offline: one of four, an owner, and two of four, and what happens when they return.

In between a credential is revoked. The member that is offline learns of it when it returns.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from comity.node.client import NotPermittedError, StartForm
from demo_main.nodes import MEET_S, until
from demo_main.phases_work import as_agent, require_made, spelled
from demo_main.processes import DemoError
from demo_main.runs import Run
from demo_main.stage import Stage
from demo_main.tampering import one_value_changed

ABSENT_WAIT_S: Final = "8"
"""How long the institute's step waits: longer than votes are waited for (5 s), so that it sees who is silent."""
GOES_ON_S: Final = 90.0
"""Until an intent goes on after the missing members have returned."""
DRAFT: Final = "drafts/events_by_ecog"
DRAFT_JOB: Final = "make_events_by_ecog"


def lose_board(stage: Stage) -> None:
    """One of four members is down: the others decide without its vote."""
    cast, story = stage.cast, stage.story
    with story.phase("one_down", "The Ethics Board's node is killed; the others decide without its vote"):
        board = stage.node(cast.board)
        pid = board.pid
        board.kill()
        run = stage.make("make_enrolment")
        require_made(run, "enrolment")
        metadata = run.made["enrolment"]
        permit = stage.decision(cast.institute, metadata["comity/permit"])
        voters = {vote["member"] for vote in permit["votes"]}
        votes = stage.intent(metadata["comity/intent"])["votes"]
        story.say(
            f"process {pid} was killed; enrolment -> {metadata['comity/outcome']} with {len(voters)} votes: "
            f"{', '.join(sorted(cast.titles[member] for member in voters))}; "
            f"{cast.board.title}: {votes[cast.board.member]}"
        )
        story.claim(
            "decided_with_one_member_down",
            {
                "the board is down": not board.up,
                "the others decided": voters == {cast.north.member, cast.south.member, cast.institute.member},
            },
            records=made_under(metadata)
            | {f"vote_{vote['member']}": vote["vote"] for vote in permit["votes"]},
            runs={"decided": run.id},
        )


def made_under(metadata: Any) -> dict[str, str]:
    """The records that a materialization names."""
    return {
        "intent": metadata["comity/intent"],
        "permit": metadata["comity/permit"],
        "actuation": metadata["comity/record"],
    }


def revoke(stage: Stage) -> None:
    """Revoke the agent's credential. Work that it may do but has not begun is refused, and so are its new requests."""
    cast, story = stage.cast, stage.story
    with story.phase("revoke", "While the Ethics Board is away, the operator revokes the agent's credential"):
        with one_value_changed(cast.institute.assets / "pooled.parquet", "time"):
            stopped = as_agent(stage, DRAFT_JOB, DRAFT)
        intent = str(stopped.failure().get("comity/intent", ""))
        permit = stage.intent(intent)["permit"]
        operator = cast.operator
        done = stage.commands.comity(
            operator.account,
            operator.place,
            *("credential", "revoke", stage.credentials[cast.agent.path], "--reason", "key_lost"),
            *("--under", stage.credentials[operator.path], "--key", operator.key),
            *("--home", operator.organization.home),
        )
        stage.revocation = done["revocation"]
        started = _start_refused(stage, intent)
        story.say(
            f"the agent has a permit for {DRAFT}, but could not begin, because its input had been changed. Its "
            f"credential is revoked, while {cast.board.title} is offline. A start under that permit -> {started}"
        )
        # A node asks for one intent at most once a second. Until then it answers with the earlier permit.
        _wait_for_the_next_second(stage, [intent], more_s=1)
        after = as_agent(stage, DRAFT_JOB, DRAFT)
        failure = after.failure()
        story.say(
            f"the agent asks again, with the restored input -> {failure.get('comity/outcome')}: "
            f"{spelled(failure.get('comity/causes', []))}"
        )
        standing = stage.intent(intent)
        story.claim(
            "revocation_refused",
            {
                "it was permitted before": bool(permit) and not stopped.made,
                "the permit starts nothing more": started == "adverse_held",
                "the same intent is refused": failure.get("comity/intent") == intent
                and bool(standing["refusal"]),
                "for the revocation": "credential_revoked" in after.codes("comity/causes"),
                "nothing was made": not after.made,
            },
            records={
                "intent": intent,
                "permit": permit,
                "revocation": stage.revocation,
                "refusal": standing["refusal"],
            },
            runs={"permitted": stopped.id, "refused": after.id},
        )


def _start_refused(stage: Stage, intent: str) -> str:
    """The code with which the institute's node refuses to begin work under an intent's permit."""
    try:
        stage.node(stage.cast.institute).client("bridge").start(StartForm(intent=intent, asset=DRAFT))
    except NotPermittedError as exc:
        return exc.code
    return "started"


def bring_board_back(stage: Stage) -> None:
    """The Ethics Board returns, and reads the records that it missed before it votes."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "caught_up", "The Ethics Board is back. Before it votes, it reads the records that it missed"
    ):
        board = stage.node(cast.board)
        board.start()
        board.wait_until_ready()
        stage.node(cast.institute).wait_until_connected(*(peer.member for peer in cast.organizations))
        board.wait_until_voting()
        stage.look_at_decisions()
        held = stage.record(cast.board, stage.revocation)
        asked = as_agent(stage, DRAFT_JOB, DRAFT)
        intent = str(asked.failure().get("comity/intent", ""))
        own = _vote_of_board(stage, intent)
        causes = [cause["code"] for cause in own["causes"]]
        story.say(
            f"it has the revocation {stage.revocation[:16]} of {held['member']}. The agent asks again, and the "
            f"first vote of {cast.board.title} after its return is {own['votes'][cast.board.member]}: "
            f"{spelled(own['causes'])}"
        )
        story.claim(
            "caught_up",
            {
                "it holds what it missed": held["kind"] == "revocation",
                "its first vote knows it": own["votes"][cast.board.member] == "refuse"
                and "credential_revoked" in causes,
                "nothing was made": not asked.made,
            },
            records={"revocation": stage.revocation, "intent": intent},
            runs={"refused": asked.id},
        )


def _vote_of_board(stage: Stage, intent: str) -> dict[str, Any]:
    """Wait for the Ethics Board's vote on a partner's intent, and return what its node says about the intent."""
    board = stage.cast.board
    view: dict[str, Any] = {}

    def voted() -> bool:
        view.update(stage.node(board).client().intent(intent))
        return board.member in view["votes"]

    until(voted, MEET_S, f"the vote of {board.title}")
    return view


def lose_north(stage: Stage) -> None:
    """A live owner is offline. The others are a quorum, but the intent is deferred, and names the owner."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "owner_down", "Clinic North's node is killed. Its consent is live, so its vote is needed"
    ):
        stage.node(cast.north).kill()
        run = stage.make("make_enrolment", COMITY_WAIT_S=ABSENT_WAIT_S)
        failure = run.failure()
        needs = failure.get("comity/needs", [])
        owners = [need["parameters"].get("member") for need in needs if need["code"] == "consent"]
        votes = failure.get("comity/votes", {})
        standing = stage.intent(failure["comity/intent"])["standing"]
        others = sorted(peer.member for peer in (cast.south, cast.institute, cast.board))
        supporting = sorted(member for member, mode in votes.items() if mode in ("execute", "restrict"))
        story.say(
            f"enrolment -> {failure.get('comity/outcome')} although {len(supporting)} of {len(votes)} support it "
            f"({', '.join(cast.titles[m] for m in supporting)}): {spelled(needs)}"
        )
        story.claim(
            "live_owner_deferred",
            {
                "nothing was made": run.status == "FAILURE" and not run.made,
                "deferred": (failure.get("comity/outcome"), standing) == ("defer", "deferred"),
                "the owner is named": owners == [cast.north.member],
                "all others support it": supporting == others,
            },
            records={"intent": failure.get("comity/intent", "")},
            runs={"deferred": run.id},
        )


def lose_two(stage: Stage) -> None:
    """Two of four are offline and no quorum is possible. The intent is held, and names both."""
    cast, story = stage.cast, stage.story
    with story.phase("two_down", "The Ethics Board's node is killed, too. Two of four members are no quorum"):
        stage.node(cast.board).kill()
        run = stage.make(DRAFT_JOB, COMITY_WAIT_S=ABSENT_WAIT_S)
        failure = run.failure()
        stage.held = str(failure.get("comity/intent", ""))
        votes = failure.get("comity/votes", {})
        away = sorted((cast.north.member, cast.board.member))
        words = ("waiting", "--home", cast.institute.home)
        waiting: dict[str, Any] = next(
            (row for row in stage.comity(cast.institute, *words) if row["intent"] == stage.held),
            {"standing": "", "votes": {}, "goes_on_by_itself": False},
        )
        output = stage.commands.run(cast.institute.account, cast.institute.place, "comity", *words).output
        silent = sorted(member for member, mode in waiting["votes"].items() if mode == "silent")
        story.say(
            f"{DRAFT} -> {failure.get('comity/outcome')}: {len(votes) - len(silent)} votes of 3; `comity waiting` "
            f"names the members without a vote: {', '.join(cast.titles[m] for m in silent)}"
        )
        story.claim(
            "held_then_executed",
            {
                "nothing was made": run.status == "FAILURE" and not run.made,
                "held": (failure.get("comity/outcome"), waiting["standing"]) == ("held", "held"),
                "it names the two": silent == away and all(member in output for member in away),
                "it goes on by itself": waiting["goes_on_by_itself"],
            },
            records={"intent": stage.held},
            runs={"held": run.id},
        )


def bring_both_back(stage: Stage) -> None:
    """The owner and the quorum are back, and both intents go on by themselves."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "both_back", "Both nodes are back. The deferred intent and the held intent go on by themselves"
    ):
        waiting = [row["intent"] for row in stage.node(cast.institute).client().waiting()]
        deferred = next((intent for intent in waiting if intent != stage.held), "")
        if stage.held not in waiting or not deferred:
            raise DemoError(
                f"other intents wait at the institute than the deferred one and the held one: {waiting}"
            )
        for organization in (cast.north, cast.board):
            stage.node(organization).start()
        for organization in (cast.north, cast.board):
            stage.node(organization).wait_until_ready()
        bridge = stage.node(cast.institute).client("bridge")
        # Before any run: this shows that no run asked again.
        outcomes = {intent: str(bridge.step(intent, GOES_ON_S).outcome) for intent in (deferred, stage.held)}
        _wait_for_the_next_second(stage, outcomes)
        for intent, job, asset, claim in (
            (deferred, "make_enrolment", "enrolment", "owner_back_executed"),
            (stage.held, DRAFT_JOB, DRAFT, "held_then_executed"),
        ):
            run = stage.make(job)
            require_made(run, asset)
            _went_on(stage, claim, intent, run, asset, outcomes[intent])
        stage.look_at_decisions()


def _went_on(stage: Stage, claim: str, intent: str, run: Run, asset: str, outcome: str) -> None:
    metadata = run.made[asset]
    stage.story.say(f"{asset} -> {outcome} under the same intent {intent[:16]}; the next run makes it")
    stage.story.claim(
        claim,
        {"by itself": outcome == "execute", "the same intent": metadata["comity/intent"] == intent},
        records=made_under(metadata),
        runs={"executed": run.id},
    )


def _wait_for_the_next_second(stage: Stage, intents: Iterable[str], more_s: int = 0) -> None:
    """A permit's time is a whole second. If a run begins in a later second, it has not asked for that permit."""
    client = stage.node(stage.cast.institute).client()
    newest = max(
        (row["t"] for row in client.decisions() if row["intent"] in set(intents)),
        default=0,
    )
    until(lambda: bool(client.status()["now"] > newest + more_s), MEET_S, "the next second")
