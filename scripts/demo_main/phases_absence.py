"""Demo phases in which members go offline and return: first one of four, then an owner, and then two of four.

Along the way, a credential is revoked. The offline member learns of the revocation when it reconnects.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from comity.node.client import NotPermittedError, StartRequest
from demo_main.nodes import CONNECT_TIMEOUT_S, poll_until
from demo_main.phases_work import format_reasons, require_materialized, run_job_as_agent
from demo_main.processes import DemoError
from demo_main.runs import RunSummary
from demo_main.stage import DemoState
from demo_main.tampering import temporarily_change_value

ABSENT_WAIT_S: Final = "8"
"""How long the institute's step waits. This exceeds the node's 5 s wait for votes, so the step can report which members
did not vote.
"""
RESUME_TIMEOUT_S: Final = 90.0
"""How long to wait for an intent to resume after the offline members have returned."""
DRAFT: Final = "drafts/events_by_ecog"
DRAFT_JOB: Final = "make_events_by_ecog"


def decide_with_board_offline(stage: DemoState) -> None:
    """Kill the Ethics Board's node, and check that the other three members decide without its vote."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "one_down", "The Ethics Board's node is killed. The other members decide without its vote"
    ):
        board = stage.get_node(cast.board)
        pid = board.pid
        board.kill()
        run = stage.run_institute_job("make_enrolment")
        require_materialized(run, "enrolment")
        metadata = run.made["enrolment"]
        permit = stage.fetch_decision(cast.institute, metadata["comity/permit"])
        voters = {vote["member"] for vote in permit["votes"]}
        votes = stage.fetch_intent(metadata["comity/intent"])["votes"]
        story.print_message(
            f"Killed process {pid}. enrolment -> {metadata['comity/outcome']} with {len(voters)} votes"
            f" ({', '.join(sorted(cast.titles[member] for member in voters))}). {cast.board.title}:"
            f" {votes[cast.board.member]}."
        )
        story.record_check(
            "decided_with_one_member_down",
            {
                "the board's node is down": not board.is_running,
                "the other members decided": voters
                == {cast.north.member, cast.south.member, cast.institute.member},
            },
            records=get_record_ids(metadata)
            | {f"vote_{vote['member']}": vote["vote"] for vote in permit["votes"]},
            runs={"decided": run.id},
        )


def get_record_ids(metadata: Any) -> dict[str, str]:
    """Return the IDs of the intent, permit, and materialization record from a materialization's metadata."""
    return {
        "intent": metadata["comity/intent"],
        "permit": metadata["comity/permit"],
        "actuation": metadata["comity/record"],
    }


def revoke_agent_credential(stage: DemoState) -> None:
    """Revoke the agent's credential, and check that its unused permit and its new requests are both refused."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "revoke", "While the Ethics Board is offline, the operator revokes the agent's credential"
    ):
        with temporarily_change_value(cast.institute.assets / "pooled.parquet", "time"):
            stopped = run_job_as_agent(stage, DRAFT_JOB, DRAFT)
        intent = str(stopped.get_failure_metadata().get("comity/intent", ""))
        permit = stage.fetch_intent(intent)["permit"]
        operator = cast.operator
        response = stage.commands.run_comity(
            operator.account,
            operator.place,
            *("credential", "revoke", stage.credentials[cast.agent.path], "--reason", "key_lost"),
            *("--under", stage.credentials[operator.path], "--key", operator.key),
            *("--home", operator.organization.home),
        )
        stage.revocation = response["revocation"]
        started = _try_start_step(stage, intent)
        story.print_message(
            f"The agent has a permit for {DRAFT} but could not start, because its input had been modified."
            f" Its credential is then revoked while the {cast.board.title} is offline. Starting under that"
            f" permit -> {started}"
        )
        # A node requests votes on an intent at most once per second. Until then, it responds with the earlier permit.
        _wait_for_the_next_second(stage, [intent], more_s=1)
        after = run_job_as_agent(stage, DRAFT_JOB, DRAFT)
        failure = after.get_failure_metadata()
        story.print_message(
            f"The input is restored, and the agent retries -> {failure.get('comity/outcome')}:"
            f" {format_reasons(failure.get('comity/causes', []))}"
        )
        intent_details = stage.fetch_intent(intent)
        story.record_check(
            "revocation_refused",
            {
                "the step was permitted before the revocation": bool(permit) and not stopped.made,
                "the permit can no longer be used": started == "adverse_held",
                "the same intent is refused": failure.get("comity/intent") == intent
                and bool(intent_details["refusal"]),
                "the revocation is the cause": "credential_revoked"
                in after.list_reason_codes("comity/causes"),
                "nothing was materialized": not after.made,
            },
            records={
                "intent": intent,
                "permit": permit,
                "revocation": stage.revocation,
                "refusal": intent_details["refusal"],
            },
            runs={"permitted": stopped.id, "refused": after.id},
        )


def _try_start_step(stage: DemoState, intent: str) -> str:
    """Try to start work under an intent's permit at the institute. Return the refusal code, or "started"."""
    try:
        stage.get_node(stage.cast.institute).create_client("bridge").start_output(
            StartRequest(intent=intent, asset=DRAFT)
        )
    except NotPermittedError as exc:
        return exc.code
    return "started"


def restart_board(stage: DemoState) -> None:
    """Restart the Ethics Board's node, and check that it fetches the records it missed before it votes."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "caught_up", "The Ethics Board is back online. Before voting, it fetches the records it missed"
    ):
        board = stage.get_node(cast.board)
        board.start()
        board.wait_until_ready()
        stage.get_node(cast.institute).wait_until_connected(*(peer.member for peer in cast.organizations))
        board.wait_until_voting()
        stage.collect_decisions()
        revocation_record = stage.fetch_record(cast.board, stage.revocation)
        run = run_job_as_agent(stage, DRAFT_JOB, DRAFT)
        intent = str(run.get_failure_metadata().get("comity/intent", ""))
        board_view = _wait_for_board_vote(stage, intent)
        causes = [cause["code"] for cause in board_view["causes"]]
        story.print_message(
            f"The board's node has received revocation {stage.revocation[:16]} from {revocation_record['member']}. The"
            " agent retries, and the board's first vote after reconnecting is"
            f" {board_view['votes'][cast.board.member]}: {format_reasons(board_view['causes'])}"
        )
        story.record_check(
            "caught_up",
            {
                "the board received the record it missed": revocation_record["kind"] == "revocation",
                "the board's first vote reflects the revocation": board_view["votes"][cast.board.member]
                == "refuse"
                and "credential_revoked" in causes,
                "nothing was materialized": not run.made,
            },
            records={"revocation": stage.revocation, "intent": intent},
            runs={"refused": run.id},
        )


def _wait_for_board_vote(stage: DemoState, intent: str) -> dict[str, Any]:
    """Wait for the Ethics Board to vote on a partner's intent, and return the intent's details from its node."""
    board = stage.cast.board
    view: dict[str, Any] = {}

    def has_voted() -> bool:
        view.update(stage.get_node(board).create_client().get_intent(intent))
        return board.member in view["votes"]

    poll_until(has_voted, CONNECT_TIMEOUT_S, f"the {board.title} to vote")
    return view


def defer_with_owner_offline(stage: DemoState) -> None:
    """Kill Clinic North's node, and check that a step using its data is deferred even though a quorum supports it.

    The clinic requires live consent, which means that it must vote on each step. The deferral must report the clinic as
    the missing owner.
    """
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "owner_down",
        "Clinic North's node is killed. The clinic requires live consent, so steps need its vote",
    ):
        stage.get_node(cast.north).kill()
        run = stage.run_institute_job("make_enrolment", COMITY_WAIT_S=ABSENT_WAIT_S)
        failure = run.get_failure_metadata()
        needs = failure.get("comity/needs", [])
        owners = [need["parameters"].get("member") for need in needs if need["code"] == "consent"]
        votes = failure.get("comity/votes", {})
        status = stage.fetch_intent(failure["comity/intent"])["standing"]
        others = sorted(peer.member for peer in (cast.south, cast.institute, cast.board))
        supporting = sorted(member for member, mode in votes.items() if mode in ("execute", "restrict"))
        story.print_message(
            f"enrolment -> {failure.get('comity/outcome')}, although {len(supporting)} of {len(votes)}"
            f" members support the step ({', '.join(cast.titles[m] for m in supporting)}). Waiting for:"
            f" {format_reasons(needs)}"
        )
        story.record_check(
            "live_owner_deferred",
            {
                "nothing was materialized": run.status == "FAILURE" and not run.made,
                "deferred": (failure.get("comity/outcome"), status) == ("defer", "deferred"),
                "the missing owner is reported": owners == [cast.north.member],
                "all other members support the step": supporting == others,
            },
            records={"intent": failure.get("comity/intent", "")},
            runs={"deferred": run.id},
        )


def run_without_quorum(stage: DemoState) -> None:
    """Kill a second node to prevent a quorum, and check that the waiting intent lists both offline members."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "two_down", "The Ethics Board's node is also killed. Two of four members are not enough for a quorum"
    ):
        stage.get_node(cast.board).kill()
        run = stage.run_institute_job(DRAFT_JOB, COMITY_WAIT_S=ABSENT_WAIT_S)
        failure = run.get_failure_metadata()
        stage.held = str(failure.get("comity/intent", ""))
        votes = failure.get("comity/votes", {})
        offline = sorted((cast.north.member, cast.board.member))
        arguments = ("waiting", "--home", cast.institute.home)
        waiting: dict[str, Any] = next(
            (row for row in stage.run_comity(cast.institute, *arguments) if row["intent"] == stage.held),
            {"standing": "", "votes": {}, "goes_on_by_itself": False},
        )
        output = stage.commands.run(cast.institute.account, cast.institute.place, "comity", *arguments).output
        silent = sorted(member for member, mode in waiting["votes"].items() if mode == "silent")
        story.print_message(
            f"{DRAFT} -> {failure.get('comity/outcome')}, with {len(votes) - len(silent)} of the 3 required"
            " votes. `comity waiting` lists the members that have not voted:"
            f" {', '.join(cast.titles[m] for m in silent)}."
        )
        story.record_check(
            "held_then_executed",
            {
                "nothing was materialized": run.status == "FAILURE" and not run.made,
                "held": (failure.get("comity/outcome"), waiting["standing"]) == ("held", "held"),
                "both offline members are listed": silent == offline
                and all(member in output for member in offline),
                "the step will resume automatically": waiting["goes_on_by_itself"],
            },
            records={"intent": stage.held},
            runs={"held": run.id},
        )


def restart_offline_nodes(stage: DemoState) -> None:
    """Restart both offline nodes, and check that the two waiting intents resume automatically."""
    cast = stage.cast
    story = stage.story
    with story.track_phase(
        "both_back",
        "Both nodes are back online. The deferred intent and the held intent resume automatically",
    ):
        waiting = [
            row["intent"] for row in stage.get_node(cast.institute).create_client().list_waiting_intents()
        ]
        deferred = next((intent for intent in waiting if intent != stage.held), "")
        if stage.held not in waiting or not deferred:
            raise DemoError(
                f"Expected one deferred intent and one held intent at the institute, but found: {waiting}"
            )
        for organization in (cast.north, cast.board):
            stage.get_node(organization).start()
        for organization in (cast.north, cast.board):
            stage.get_node(organization).wait_until_ready()
        bridge = stage.get_node(cast.institute).create_client("bridge")
        # Read the outcomes before starting any run, to show that the intents resumed without a new request.
        outcomes = {
            intent: str(bridge.get_step(intent, RESUME_TIMEOUT_S).outcome)
            for intent in (deferred, stage.held)
        }
        _wait_for_the_next_second(stage, outcomes)
        for intent, job, asset, claim in (
            (deferred, "make_enrolment", "enrolment", "owner_back_executed"),
            (stage.held, DRAFT_JOB, DRAFT, "held_then_executed"),
        ):
            run = stage.run_institute_job(job)
            require_materialized(run, asset)
            _check_intent_resumed(stage, claim, intent, run, asset, outcomes[intent])
        stage.collect_decisions()


def _check_intent_resumed(
    stage: DemoState, claim: str, intent: str, run: RunSummary, asset: str, outcome: str
) -> None:
    metadata = run.made[asset]
    stage.story.print_message(
        f"{asset} -> {outcome} under the same intent ({intent[:16]}). The next run materializes the asset."
    )
    stage.story.record_check(
        claim,
        {
            "the intent resumed automatically": outcome == "execute",
            "the same intent was used": metadata["comity/intent"] == intent,
        },
        records=get_record_ids(metadata),
        runs={"executed": run.id},
    )


def _wait_for_the_next_second(stage: DemoState, intents: Iterable[str], more_s: int = 0) -> None:
    """Wait until the node's clock is past the latest decision on `intents`, plus `more_s` seconds.

    A permit's timestamp is in whole seconds, so a run that starts in a later second cannot have requested that permit.
    """
    client = stage.get_node(stage.cast.institute).create_client()
    newest = max(
        (row["t"] for row in client.list_decisions() if row["intent"] in set(intents)),
        default=0,
    )
    poll_until(
        lambda: bool(client.get_status()["now"] > newest + more_s), CONNECT_TIMEOUT_S, "the next second"
    )
