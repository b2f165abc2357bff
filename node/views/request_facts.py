"""Builds the summary of a request that an approver reads: who is asking, what is withheld, and who gets the data.

The web UI and `comity approve` show the same summary, as a list of labeled facts. The facts are derived from this
node's records and are not signed. For a request that is still open, the node reevaluates its own latest vote as if
every requirement, such as an approval, were met. The functions run on the node's worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import PermittedGroup, list_permitted_groups
from comity.attestation.evaluation.evaluation_context import Evaluation, EvaluationContext, Governance
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.evaluation.unblocking_needs import assume_needs_met, merge_assumed
from comity.attestation.policy.releases import get_release_terms
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.client.responses import RequestFact
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.intent_status import (
    find_latest_decision,
    find_own_vote,
    get_intent_governance,
    is_intent_open,
)
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.node.views import fact_formatting as words
from comity.node.views.approval_scope import build_scope_facts
from comity.node.views.evaluation_traces import find_missing_vote_dependencies, rebuild_evaluation_context
from comity.node.views.pooled_query_facts import describe_pooled_query
from comity.node.views.request_changes import describe_changes_since_approval, describe_code_authorship
from comity.node.views.request_data import (
    DataSummary,
    describe_data,
    list_withheld_output_columns,
    summarize_inputs,
    summarize_output,
)
from comity.protocol.bodies.execution import Claim, GroupEvaluation, Intent, PartitionGroup, Permit, Vote
from comity.protocol.bodies.outcome import OutcomeKind
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import UNBLOCK_SET_MAX
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type

CACHED_DRY_RUNS_MAX: Final = 16
"""The number of dry-run evaluations to cache. Each open browser tab repeats its request on every event, and voting is
blocked during a dry run.
"""
_PREVIEW_PREFIX: Final = "preview/"
_EXTRACTS_NOTICE: Final = "These tables are not modified. The agent's SQL runs on temporary extracts of them."
_REQUESTER_PREFIXES: Final = {
    "person": "The person ",
    "agent": "The agent ",
    "automation": "The automated pipeline ",
}


def build_request_facts(core: CoalitionCore, intent_id: bytes) -> list[RequestFact]:
    """Return the labeled facts that an approver reads about an intent.

    The list is empty if this node lacks the intent or the policies that apply to it.
    """
    intent = core.record_set.get(intent_id, Intent)
    if intent is None:
        return []
    is_waiting = is_intent_open(core, intent)
    governance = core.record_set.get_governance() if is_waiting else get_intent_governance(core, intent)
    if governance is None:
        return []
    input_data = summarize_inputs(core, governance, intent)
    limits = list[tuple[str, list[str]]]()
    recipients = list[tuple[str, tuple[str, ...]]]()
    # Outputs are described together when there are many, but only if they have the same recipients.
    written: dict[tuple[str, ...], list[DataSummary]] = {}
    other_permits = {
        other: _get_permits_by_asset(other, linked_intent)
        for other, linked_intent in list_linked_intents(core, intent.id)
        if other is not core
    }
    for group, state, permitted in _list_outputs_with_permits(core, governance, intent):
        permits = [(core, permitted)] if permitted else []
        permits += [
            (e, other_permit)
            for e, entries in other_permits.items()
            if permitted and (other_permit := entries.get(group.asset))
        ]
        data, withheld_columns = (
            summarize_output(governance, group, state, permitted, input_data),
            list_withheld_output_columns(permits, input_data),
        )
        data = replace(
            data, columns=tuple(column for column in data.columns if column[0] not in withheld_columns)
        )
        recipient_lines = tuple(_describe_recipients(core, governance, intent, group, state))
        written.setdefault(recipient_lines, []).append(data)
        limits.append(
            (
                group.asset,
                _describe_obligations(
                    [permit for _, permit in permits], withheld_columns, is_waiting=is_waiting
                ),
            )
        )
        recipients.append((group.asset, recipient_lines))
    facts = {
        **describe_pooled_query(core, intent),
        "Requester": [_describe_requester(core, intent)],
        "Purpose": [_describe_purpose(intent)],
        "Data read": [*describe_data(input_data, "Your node has no record of its columns.")]
        or ["The request does not list any inputs."],
        "Data written": _describe_extract_outputs(intent.body)
        + [line for entries in written.values() for line in describe_data(entries)],
        "Withheld or masked": words.merge_asset_lines(limits) + _describe_undecided_coalitions(other_permits),
        "Recipients": [
            *words.merge_asset_lines(recipients),
            (
                f"Comity cannot tell who has access to the storage at {intent.member} or what else the code"
                " sends out."
            ),
        ],
        "Code": describe_code_authorship(core, intent),
        "Changes since the last approval": describe_changes_since_approval(
            core, governance, intent, input_data
        ),
    }
    listed = build_scope_facts(core, intent)
    for label, lines in facts.items():
        listed.append({"label": label, "lines": words.to_api_segments(lines)})
    return listed


def _describe_purpose(intent: VerifiedRecord[Intent]) -> str:
    realm = intent.header.realm
    preview = (
        f" This request is for the preview {words.mark_name(realm.removeprefix(_PREVIEW_PREFIX))}, whose outputs are"
        " never used in production."
    )
    return words.mark_name(intent.body.purpose) + (f".{preview}" if realm.startswith(_PREVIEW_PREFIX) else "")


def _describe_undecided_coalitions(
    other_permits: Mapping[CoalitionCore, Mapping[str, PermittedGroup | None]],
) -> list[str]:
    undecided_coalitions = words.join_items(
        words.mark_name(other.name)
        for other, entries in other_permits.items()
        if not entries or None in entries.values()
    )
    return (
        [f"The rules of the coalition {undecided_coalitions} may withhold more."]
        if undecided_coalitions
        else []
    )


def _describe_extract_outputs(intent: Intent) -> list[str]:
    if offered := words.format_assets(
        group.asset for group in intent.classes if group.media_type == OFFER_EXTRACT_MEDIA_TYPE
    ):
        return [
            (
                f"This request only reads the offered table {offered} to answer pooled queries. It does not"
                " modify the table."
            )
        ]
    return [_EXTRACTS_NOTICE] if all(get_extract_source(group.asset) for group in intent.classes) else []


def _describe_requester(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> str:
    chain = [link.body for link in get_credential_chain(intent.body.credential, core.record_set)]
    kind = chain[0].subject_kind if chain and chain[0].subject == intent.body.requester else ""
    prefix = _REQUESTER_PREFIXES.get(kind, "")
    delegators = words.join_items(words.format_subject(link.subject) for link in chain[1:] if kind)
    return (
        prefix
        + words.format_subject(intent.body.requester)
        + (f", on behalf of {delegators}." if delegators else ".")
    )


def _list_outputs_with_permits(
    core: CoalitionCore, governance: Governance, intent: VerifiedRecord[Intent]
) -> list[tuple[PartitionGroup, GovernanceState, PermittedGroup | None]]:
    """Return each output of an intent, with the output's owners and classes and what the permit allows for it.

    If the intent is still open, the result predicts what a permit would allow once every outstanding requirement is
    met.
    """
    groups = intent.body.classes
    decision = find_latest_decision(core, intent)
    vote = find_own_vote(core, intent.id)
    evaluations = vote.body.judgements if vote is not None else ()
    claims = decision.body.claims if has_body_type(decision, Permit) else ()
    # A vote that was cast under older rules doesn't predict the outcome under the current rules.
    is_current = vote is not None and vote.body.epoch == governance.epoch.id and is_intent_open(core, intent)
    if vote is not None and is_current and not find_missing_vote_dependencies(core, vote):
        evaluations = _evaluate_with_needs_met(core, vote.id) or evaluations
        claims = tuple(
            Claim(
                index,
                evaluation.outcome.mode,
                evaluation.outcome.extent,
                evaluation.state,
                evaluation.outcome.obligations,
            )
            for index, evaluation in enumerate(evaluations)
            if evaluation.outcome.mode.rank >= OutcomeKind.RESTRICT.rank
        )
    permitted = {
        e.claim.index: e
        for e in list_permitted_groups(intent.body, (c for c in claims if c.index < len(groups)))
    }
    states = dict(enumerate(evaluation.state for evaluation in evaluations)) | {
        i: e.claim.state for i, e in permitted.items()
    }
    default_state = GovernanceState(0, intent.header.realm, (intent.member,), intent.body.purpose, 0)
    return [
        (
            group,
            states.get(i) or _add_policy_data_classes(governance, group.asset, default_state),
            permitted.get(i),
        )
        for i, group in enumerate(groups)
    ]


def _get_permits_by_asset(core: CoalitionCore, intent_id: bytes) -> dict[str, PermittedGroup | None]:
    """Map each output asset of an intent to what one coalition permits, or would permit, for that asset.

    When several coalitions vote on the same step, the approver's summary calls this for each of the other coalitions.
    """
    intent = core.record_set.get(intent_id, Intent)
    governance = core.record_set.get_governance()
    outputs = (
        _list_outputs_with_permits(core, governance, intent)
        if intent is not None and governance is not None
        else ()
    )
    return {group.asset: permitted for group, _, permitted in outputs}


def _add_policy_data_classes(governance: Governance, asset: str, state: GovernanceState) -> GovernanceState:
    """Return a copy of `state` with the data classes that the coalition's policies assign to `asset`.

    `state` describes an output's owners and classes. If the policies assign no data class, the copy keeps the existing
    ones.
    """
    classes = {rule.data_class for bundle in governance.policies if (rule := bundle.find_asset_rule(asset))}
    return msgspec.structs.replace(state, data_classes=tuple(sorted(classes or state.data_classes)))


@lru_cache(maxsize=CACHED_DRY_RUNS_MAX)
def _evaluate_with_needs_met(core: CoalitionCore, vote_id: bytes) -> tuple[GroupEvaluation, ...]:
    """Reevaluate the intent that a vote was cast on, as if all requirements, such as approvals, were met.

    Meeting one requirement can reveal another, so the evaluation is repeated with the new requirements met too.
    """
    vote = core.record_set.get(vote_id, Vote)
    context: EvaluationContext | None = rebuild_evaluation_context(core, vote) if vote is not None else None
    if vote is None or context is None:
        return ()
    evaluations = vote.body.judgements
    for _ in range(UNBLOCK_SET_MAX):
        granted = merge_assumed(
            context.assumed_needs,
            assume_needs_met(need for evaluation in evaluations for need in evaluation.outcome.needs),
        )
        reevaluation = (
            evaluate_vote_request(replace(context, assumed_needs=granted))
            if granted != context.assumed_needs
            else None
        )
        if not isinstance(reevaluation, Evaluation):
            break
        evaluations, context = reevaluation.classes, replace(context, assumed_needs=granted)
    return evaluations


def _describe_obligations(
    permits: Sequence[PermittedGroup], withheld: Sequence[str], *, is_waiting: bool
) -> list[str]:
    """Return sentences that list what the step must drop or transform in one output.

    Only the records of the result show whether the step has actually met these obligations.
    """
    if not permits:
        unknown = (
            "Your node cannot determine this yet, because it does not expect the request to be permitted"
            " even with all approvals."
        )
        return [unknown if is_waiting else "Your node has no record of a permit for this output."]
    terms = (term for permit in permits for term in permit.claim.obligations)
    obligations = [convert_obligation_to_reason(term).message or words.mark_name(term.code) for term in terms]
    if any(permit.group.listed and permit.group.columns for permit in permits):
        obligations.insert(0, "drop every column that is not on the export's allowlist")
    if withheld:
        obligations.insert(0, f"drop {words.format_columns(withheld)}")
    must, nothing = ("would have to", "Nothing would be") if is_waiting else ("must", "Nothing needs to be")
    return [f"The step {must} {obligation}." for obligation in obligations] or [
        f"{nothing} withheld or masked."
    ]


def _describe_recipients(
    core: CoalitionCore,
    governance: Governance,
    intent: VerifiedRecord[Intent],
    group: PartitionGroup,
    state: GovernanceState,
) -> Iterator[str]:
    """Yield sentences that state who will store or query an output, and which members may receive a copy.

    On the writer's node, the rules of all of that node's coalitions are considered.
    """
    writer = intent.member
    if intent.body.run.orchestrator == EXPORT_ORCHESTRATOR:
        yield f"{writer} sends the output as a file to the export's destination, which cannot be undone."
        return
    if group.external_effect:
        yield (
            "The step has an external effect that cannot be undone, such as sending a message. Its"
            " recipients are not recorded."
        )
    if get_extract_source(group.asset):
        yield f"{words.format_subject(intent.body.requester)} can query the data and pass the results on."
        return
    if intent.header.realm == f"{_PREVIEW_PREFIX}dry_run":
        yield "No one. The result is checked and then deleted."
        return
    yield f"{writer} stores the output."
    other_governances = [
        other.record_set.get_governance()
        for other in core.coalitions.list_active_cores()
        if other is not core
    ]
    others = [
        e
        for e in other_governances
        if writer == core.identity.member and e is not None and e.is_governed(group.asset)
    ]
    policies_and_states = [
        ([b.policy for b in e.policies], _add_policy_data_classes(e, group.asset, state))
        for e in (governance, *others)
    ]
    partners = sorted(
        {member for rules in (governance, *others) for member in rules.epoch.members} - {writer}
    )
    members_by_condition: dict[str, list[str]] = {}
    for member in partners:
        releases = [
            get_release_terms(policies, classified_state, member)
            for policies, classified_state in policies_and_states
        ]
        if not any(release.withheld for release in releases):
            roles = words.join_items(
                words.mark_name(name) for release in releases for name in release.approvals
            )
            is_each = any(release.each_version for release in releases)
            what = f"of each version by a person at {writer}" if is_each else "of the copies"
            needs = f", subject to separate approval {what} (authority class {roles})" if roles else ""
            members_by_condition.setdefault(needs, []).append(member)
    for needs, members in members_by_condition.items():
        yield f"The rules allow {words.join_items(members)} to receive a copy{needs}."
    if partners and not members_by_condition:
        yield "The rules do not allow any other member to receive a copy."
    owners = [owner for owner in state.owners if owner != writer]
    if (
        members_by_condition
        and owners
        and any(policy.releases for policies, _ in policies_and_states for policy in policies)
    ):
        yield f"Copies also require consent from these other owners: {words.join_items(owners)}."
