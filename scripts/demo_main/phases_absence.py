"""Members that are offline: one of four, an owner, and two of four, and what happens when they return.

In between a credential is revoked. The member that is offline learns of it when it returns.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from comity.node.client import NotPermittedError, StartRequest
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
    with story.phase(
        "one_down", "The Ethics Board's node is killed. The other members decide without its vote"
    ):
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
            f"Killed process {pid}. enrolment -> {metadata['comity/outcome']} with {len(voters)} votes"
            f" ({', '.join(sorted(cast.titles[member] for member in voters))}). {cast.board.title}:"
            f" {votes[cast.board.member]}."
        )
        story.claim(
            "decided_with_one_member_down",
            {
                "the board's node is down": not board.up,
                "the other members decided": voters
                == {cast.north.member, cast.south.member, cast.institute.member},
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
    with story.phase(
        "revoke", "While the Ethics Board is offline, the operator revokes the agent's credential"
    ):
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
            f"The agent has a permit for {DRAFT} but could not start, because its input had been modified."
            f" Its credential is then revoked while the {cast.board.title} is offline. Starting under that"
            f" permit -> {started}"
        )
        # A node asks for one intent at most once a second. Until then it answers with the earlier permit.
        _wait_for_the_next_second(stage, [intent], more_s=1)
        after = as_agent(stage, DRAFT_JOB, DRAFT)
        failure = after.failure()
        story.say(
            f"The input is restored, and the agent retries -> {failure.get('comity/outcome')}:"
            f" {spelled(failure.get('comity/causes', []))}"
        )
        standing = stage.intent(intent)
        story.claim(
            "revocation_refused",
            {
                "the step was permitted before the revocation": bool(permit) and not stopped.made,
                "the permit can no longer be used": started == "adverse_held",
                "the same intent is refused": failure.get("comity/intent") == intent
                and bool(standing["refusal"]),
                "the revocation is the cause": "credential_revoked" in after.codes("comity/causes"),
                "nothing was materialized": not after.made,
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
        stage.node(stage.cast.institute).client("bridge").start_output(
            StartRequest(intent=intent, asset=DRAFT)
        )
    except NotPermittedError as exc:
        return exc.code
    return "started"


def bring_board_back(stage: Stage) -> None:
    """The Ethics Board returns, and reads the records that it missed before it votes."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "caught_up", "The Ethics Board is back online. Before voting, it fetches the records it missed"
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
            f"The board's node has received revocation {stage.revocation[:16]} from {held['member']}. The"
            " agent retries, and the board's first vote after reconnecting is"
            f" {own['votes'][cast.board.member]}: {spelled(own['causes'])}"
        )
        story.claim(
            "caught_up",
            {
                "the board received the record it missed": held["kind"] == "revocation",
                "the board's first vote reflects the revocation": own["votes"][cast.board.member] == "refuse"
                and "credential_revoked" in causes,
                "nothing was materialized": not asked.made,
            },
            records={"revocation": stage.revocation, "intent": intent},
            runs={"refused": asked.id},
        )


def _vote_of_board(stage: Stage, intent: str) -> dict[str, Any]:
    """Wait for the Ethics Board's vote on a partner's intent, and return what its node says about the intent."""
    board = stage.cast.board
    view: dict[str, Any] = {}

    def voted() -> bool:
        view.update(stage.node(board).client().get_intent(intent))
        return board.member in view["votes"]

    until(voted, MEET_S, f"the {board.title} to vote")
    return view


def lose_north(stage: Stage) -> None:
    """A live owner is offline. The others are a quorum, but the intent is deferred, and names the owner."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "owner_down",
        "Clinic North's node is killed. The clinic requires live consent, so steps need its vote",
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
            f"enrolment -> {failure.get('comity/outcome')}, although {len(supporting)} of {len(votes)}"
            f" members support the step ({', '.join(cast.titles[m] for m in supporting)}). Waiting for:"
            f" {spelled(needs)}"
        )
        story.claim(
            "live_owner_deferred",
            {
                "nothing was materialized": run.status == "FAILURE" and not run.made,
                "deferred": (failure.get("comity/outcome"), standing) == ("defer", "deferred"),
                "the missing owner is reported": owners == [cast.north.member],
                "all other members support the step": supporting == others,
            },
            records={"intent": failure.get("comity/intent", "")},
            runs={"deferred": run.id},
        )


def lose_two(stage: Stage) -> None:
    """Two of four are offline and no quorum is possible. The intent is held, and names both."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "two_down", "The Ethics Board's node is also killed. Two of four members are not enough for a quorum"
    ):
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
            f"{DRAFT} -> {failure.get('comity/outcome')}, with {len(votes) - len(silent)} of the 3 required"
            " votes. `comity waiting` lists the members that have not voted:"
            f" {', '.join(cast.titles[m] for m in silent)}."
        )
        story.claim(
            "held_then_executed",
            {
                "nothing was materialized": run.status == "FAILURE" and not run.made,
                "held": (failure.get("comity/outcome"), waiting["standing"]) == ("held", "held"),
                "both offline members are listed": silent == away
                and all(member in output for member in away),
                "the step will resume automatically": waiting["goes_on_by_itself"],
            },
            records={"intent": stage.held},
            runs={"held": run.id},
        )


def bring_both_back(stage: Stage) -> None:
    """The owner and the quorum are back, and both intents go on by themselves."""
    cast, story = stage.cast, stage.story
    with story.phase(
        "both_back",
        "Both nodes are back online. The deferred intent and the held intent resume automatically",
    ):
        waiting = [row["intent"] for row in stage.node(cast.institute).client().list_waiting_intents()]
        deferred = next((intent for intent in waiting if intent != stage.held), "")
        if stage.held not in waiting or not deferred:
            raise DemoError(
                f"Expected one deferred intent and one held intent at the institute, but found: {waiting}"
            )
        for organization in (cast.north, cast.board):
            stage.node(organization).start()
        for organization in (cast.north, cast.board):
            stage.node(organization).wait_until_ready()
        bridge = stage.node(cast.institute).client("bridge")
        # Before any run: this shows that no run asked again.
        outcomes = {
            intent: str(bridge.get_step(intent, GOES_ON_S).outcome) for intent in (deferred, stage.held)
        }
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
    stage.story.say(
        f"{asset} -> {outcome} under the same intent ({intent[:16]}). The next run materializes the asset."
    )
    stage.story.claim(
        claim,
        {
            "the intent resumed automatically": outcome == "execute",
            "the same intent was used": metadata["comity/intent"] == intent,
        },
        records=made_under(metadata),
        runs={"executed": run.id},
    )


def _wait_for_the_next_second(stage: Stage, intents: Iterable[str], more_s: int = 0) -> None:
    """A permit's time is a whole second. If a run begins in a later second, it has not asked for that permit."""
    client = stage.node(stage.cast.institute).client()
    newest = max(
        (row["t"] for row in client.list_decisions() if row["intent"] in set(intents)),
        default=0,
    )
    until(lambda: bool(client.get_status()["now"] > newest + more_s), MEET_S, "the next second")
