"""Derives information about an intent from the node's records, without storing anything.

The information includes the intent's status, votes, inputs, and data classes, and whether the intent has been replaced
or is outdated.

For a partner's intent, the partner's node collects the votes. This node knows only its own votes and whichever other
votes and decisions have reached it.
"""

from __future__ import annotations

from typing import Final, cast

from comity.attestation.authority.epochs import EpochState
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
from comity.node.client.json_values import reason_to_json
from comity.node.client.responses import IntentInput, IntentStatus, IntentVotes
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import has_newer_inputs
from comity.node.derived_state.cause_display import annotate_causes_with_outcomes, select_causes_to_display
from comity.node.derived_state.revocations import get_revocation_status
from comity.node.messages.coded_reasons import convert_need_to_reason
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    PartitionGroup,
    Permit,
    Refusal,
    Start,
    Vote,
)
from comity.protocol.bodies.governance import Revocation
from comity.protocol.bodies.outcome import Cause, Need, merge_reasons
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE
from comity.protocol.serialization.verified import Decision, VerifiedRecord, has_body_type

SEEN: Final = "seen"
"""The status of a partner's intent for which this node has no decision."""
WITHDRAWN: Final = "withdrawn"
SERVED_REASON: Final = "query_served_under_another_permit"
"""The reason in the withdrawal of an agent's intent whose SQL ran anyway. Audit reports show it as words."""


def get_intent_status(core: CoalitionCore, record: VerifiedRecord[Intent]) -> IntentStatus:
    """Return the status of an intent, such as `permitted` or `deferred`.

    The node tracks the status of its own intents directly. If this organization has left the coalition, its undecided
    intents are `deferred`, because they are waiting for it to be readmitted.

    For any other intent, the status follows from the latest decision that this node has received. Without a decision,
    the status is `withdrawn` if the intent's organization has revoked it, and `seen` otherwise.
    """
    tracked = core.requester.peek(record.id)
    if tracked is not None:
        has_left = core.identity.member not in core.record_set.epoch.members
        return "deferred" if has_left and tracked.status in UNDECIDED_STATUSES else tracked.status
    row = core.store.get_intent(record.id)
    if row is not None:
        return cast("IntentStatus", row.status)
    decision = find_latest_decision(core, record)
    if decision is None:
        return WITHDRAWN if get_revocation_status(core, record) == "revoked" else SEEN
    return "permitted" if isinstance(decision.body, Permit) else "refused"


def is_intent_open(core: CoalitionCore, record: VerifiedRecord[Intent]) -> bool:
    """Check whether an intent can still be decided, as far as this node knows. An approval helps only if it can."""
    return (
        get_intent_status(core, record) in (*UNDECIDED_STATUSES, SEEN)
        and core.clock.now() < record.body.expires
    )


def is_served_elsewhere(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether an agent's intent was withdrawn because its query was served under another permit."""
    revocations = _load_member_records(core, intent.id, Revocation, intent.member)
    return any(record.body.reason == SERVED_REASON for record in revocations)


def find_latest_decision(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Decision | None:
    """Return the latest permit or refusal that this node has for an intent. Only the intent's author writes these."""
    decisions: list[Decision] = [*_load_member_records(core, intent.id, Permit, intent.member)]
    decisions += _load_member_records(core, intent.id, Refusal, intent.member)
    return max(decisions, key=lambda r: (r.body.t, r.header.at, r.id), default=None)


def _load_member_records[B: CanonicalStruct](
    core: CoalitionCore, intent: bytes, body_type: type[B], member: str
) -> list[VerifiedRecord[B]]:
    """Load and verify the records of one type that a given member wrote about an intent.

    Filtering by member first avoids verifying other members' records, of which there may be many.
    """
    records = core.store.find_by_subject(intent, KIND_BY_BODY_TYPE[body_type], member=member)
    return core.record_set.get_all((record.id for record in records), body_type)


def find_own_vote(core: CoalitionCore, intent: bytes) -> VerifiedRecord[Vote] | None:
    """Return this organization's latest vote on an intent, or `None`."""
    votes = _load_member_records(core, intent, Vote, core.identity.member)
    return max(votes, key=lambda vote: (vote.body.t, vote.id), default=None)


def get_strictest_vote_outcome(vote: VerifiedRecord[Vote]) -> str:
    """Return the most restrictive outcome in a vote, such as `refuse` or `defer`."""
    return str(
        min((evaluation.outcome.mode for evaluation in vote.body.judgements), key=lambda mode: mode.rank)
    )


def list_departed_owners(core: CoalitionCore, vote: VerifiedRecord[Vote]) -> list[str]:
    """List the organizations whose consent a vote requires but that have left the coalition."""
    owners = {owner for evaluation in vote.body.judgements for owner in evaluation.live}
    return sorted(owners - core.record_set.epoch.members.keys())


def summarize_partner_votes(core: CoalitionCore, record: VerifiedRecord[Intent]) -> IntentVotes:
    """Summarize a partner's intent: each member's latest vote, the reasons for this node's vote, and any decision."""
    newest: dict[str, VerifiedRecord[Vote]] = {}
    for related in core.record_set.list_by_subject(record.id):
        if has_body_type(related, Vote) and related.body.t >= newest.get(related.member, related).body.t:
            newest[related.member] = related
    vote = newest.get(core.identity.member)
    outcomes = [evaluation.outcome for evaluation in vote.body.judgements] if vote is not None else []
    decision = find_latest_decision(core, record)
    departed = list_departed_owners(core, vote) if vote is not None and decision is None else []
    causes = merge_reasons(
        *(outcome.causes for outcome in outcomes),
        tuple(Cause(code="owner_departed", parameters={"member": member}) for member in departed),
    )
    needs = merge_reasons(
        *(outcome.needs for outcome in outcomes),
        tuple(Need(code="membership", parameters={"member": member}) for member in departed),
    )
    kind = decision.header.kind if decision is not None else ""
    epoch = vote.body.epoch if vote is not None else b""
    return {
        "votes": {member: get_strictest_vote_outcome(newest[member]) for member in sorted(newest)},
        "causes": annotate_causes_with_outcomes(
            core, select_causes_to_display(core, causes, "refuse" if kind == "refusal" else "", epoch)
        ),
        "needs": [reason_to_json(convert_need_to_reason(need)) for need in needs],
        "permit": decision.id.hex() if decision is not None and kind == "permit" else "",
        "refusal": decision.id.hex() if decision is not None and kind == "refusal" else "",
    }


def summarize_intent_inputs(
    core: CoalitionCore, intent: Intent, limit: int | None = None
) -> dict[str, IntentInput]:
    """Summarize an intent's inputs for display, keyed by the ID of each input's materialization record.

    If `limit` is given, only that many inputs are included, in ID order.
    """
    return {
        record_id.hex(): _summarize_input(core, record_id)
        for record_id in sorted(intent.collect_input_ids())[:limit]
    }


def _summarize_input(core: CoalitionCore, record_id: bytes) -> IntentInput:
    version = core.record_set.get(record_id, MaterializationRecord)
    if version is None:
        return {"held": False}
    state = version.header.governance
    return {
        "held": True,
        "asset": version.body.asset,
        "partition": version.body.partition,
        "generation": version.body.generation,
        "member": version.member,
        "made_at": version.header.at,
        "owners": list(state.owners) if state is not None else [],
        "data_classes": list(state.data_classes) if state is not None else [],
        "tier": state.tier if state is not None else 0,
    }


def get_governance_at_time(core: CoalitionCore, t: int) -> Governance | None:
    """Return the taxonomy and policies that were active at time `t`."""
    epochs = list(core.record_set.epochs.values())
    epoch = next((epoch for epoch in reversed(epochs) if epoch.body.started <= t), epochs[0])
    return _get_epoch_governance(core, epoch)


def get_intent_governance(
    core: CoalitionCore, intent: VerifiedRecord[Intent], decision: Decision | None = None
) -> Governance | None:
    """Return the taxonomy and policies under which an intent was decided.

    `decision` defaults to the intent's latest decision. If there is none, the result is the taxonomy and policies that
    were active when the intent was signed.
    """
    decided = decision or find_latest_decision(core, intent)
    epoch = core.record_set.epochs.get(decided.body.epoch) if decided is not None else None
    return (
        _get_epoch_governance(core, epoch)
        if epoch is not None
        else get_governance_at_time(core, intent.header.at)
    )


def _get_epoch_governance(core: CoalitionCore, epoch: EpochState) -> Governance | None:
    is_past = epoch.id != core.record_set.epoch.id
    return (
        core.record_set.compile_governance(epoch) if is_past else None
    ) or core.record_set.get_governance()


def get_output_data_classes(
    core: CoalitionCore, intent: Intent, governance: Governance | None
) -> dict[str, list[str]]:
    """Return the data classes of each output of an intent, under the policies in `governance`.

    If those policies assign no data class to an output, the data classes of that output's inputs are returned instead.
    """
    if governance is None:
        return {}
    by_asset: dict[str, list[str]] = {}
    for group in intent.classes:
        rules = [bundle.find_asset_rule(group.asset) for bundle in governance.policies]
        assigned = {rule.data_class for rule in rules if rule is not None}
        by_asset[group.asset] = sorted(assigned or _collect_input_data_classes(core, group))
    return by_asset


def _collect_input_data_classes(core: CoalitionCore, group: PartitionGroup) -> set[str]:
    states = (
        version.header.governance
        for version in core.record_set.get_all(group.collect_input_ids(), MaterializationRecord)
    )
    return {name for state in states if state is not None for name in state.data_classes}


def has_conflicting_outputs(
    old: VerifiedRecord[Intent], new: VerifiedRecord[Intent], *, by_generation: bool
) -> bool:
    """Check whether two intents of a run are mutually exclusive, because they write the same outputs.

    Only intents in the same environment can conflict:

    - If their code differs, they conflict as soon as they share one output partition.
    - If their code is the same, they conflict only if they write exactly the same partitions, because a run may also
      submit an intent for just part of a step.
    """

    def get_output_slots(intent: Intent) -> set[tuple[str, str, int]]:
        items = ((group.asset, item) for group in intent.classes for item in group.items)
        return {(asset, item.partition, item.generation if by_generation else 0) for asset, item in items}

    old_slots = get_output_slots(old.body)
    new_slots = get_output_slots(new.body)
    has_code_changed = old.body.code.digest != new.body.code.digest
    return old.header.realm == new.header.realm and (
        old_slots == new_slots or (has_code_changed and bool(old_slots & new_slots))
    )


def find_replacement_intent(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> str:
    """Return the hex ID of the intent that supersedes a withdrawn or permitted intent, or an empty string."""
    status = get_intent_status(core, intent)
    if status not in (WITHDRAWN, "permitted"):
        return ""
    successors = [
        other
        for other in _list_intents_in_same_run(core, intent)
        if get_intent_status(core, other) != WITHDRAWN
        and (other.header.at > intent.header.at or status == WITHDRAWN or is_intent_open(core, other))
        # Once a version has been written, the next request is for the next generation and doesn't replace this intent.
        and has_conflicting_outputs(
            intent, other, by_generation=status != WITHDRAWN or other.header.at < intent.header.at
        )
    ]
    return max(successors, key=lambda other: (other.header.at, other.id)).id.hex() if successors else ""


def _list_intents_in_same_run(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> list[VerifiedRecord[Intent]]:
    row = core.store.get_intent(intent.id)
    run = intent.body.run.run
    if not run:
        return []
    if row is not None:
        ids = {entry.intent for entry in core.store.list_intents(run=row.run, step=row.step)}
        ids |= {entry.intent for entry in core.store.list_run_rows(row.run) if entry.intent}
    else:
        ids = set(
            core.store.find_intent_ids(core.coalition, run=run, member=intent.member, since=intent.header.at)
        )
    return core.record_set.get_all(ids - {intent.id}, Intent)


def is_pending_with_stale_inputs(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> bool:
    """Check whether one of an intent's inputs has gotten a newer version before the step has started.

    The result is false unless the intent is either still undecided, or permitted with no record that work has begun.
    """
    if not is_intent_open(core, intent):
        if get_intent_status(core, intent) != "permitted":
            return False
        permits = core.store.find_by_subject(intent.id, "permit", member=intent.member)
        work = (record for permit in permits for record in core.record_set.list_permit_records(permit.id))
        if any(isinstance(record.body, Start | MaterializationRecord) for record in work):
            return False
    return has_newer_inputs(core, intent)
