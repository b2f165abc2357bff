"""`comity policy test`: tries a draft's policies before anybody signs them, on a step to come and on past decisions.

A draft takes the place of the policies in force, and everything else stays: the code that votes judges. Nothing is
stored or sent. These are functions of the core, and run in its thread.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

import msgspec

from comity.attestation.evaluation.claims import list_columns_outside_extent
from comity.attestation.evaluation.evaluation_context import (
    CompiledPolicy,
    EvaluationContext,
    EvaluationFault,
    Governance,
)
from comity.attestation.evaluation.evaluator import evaluate_vote_request
from comity.attestation.policy.rules import compile_rules
from comity.attestation.state_machines.stricter_policies import get_policy_columns
from comity.node.client.governance_schemas import (
    ChangedDecision,
    DecisionTrialRequest,
    DecisionTrialResponse,
    DraftPolicies,
    UnevaluatedDecision,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import require_governance
from comity.node.derived_state.cause_display import select_causes_to_display
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.node.views.evaluation_traces import find_missing_vote_dependencies, rebuild_evaluation_context
from comity.node.views.outdated_assets import find_outdated_assets
from comity.protocol.bodies.execution import MaterializationRecord, PartitionGroup, Vote
from comity.protocol.bodies.governance import Policy, Taxonomy
from comity.protocol.bodies.outcome import Outcome
from comity.protocol.errors import DecodeError
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.name_escaping import unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord, is_decision

PAGE_DECISIONS: Final = 10
"""Decisions of one page. Votes wait while a page is judged."""
_KINDS: Final = ("permit", "refusal")

F = TypeVar("F", bound=CanonicalStruct)


def build_draft_governance(core: CoalitionCore, draft: DraftPolicies) -> Governance:
    """The governance in force with the policies of a draft.

    Raises:
        Refused: the draft is malformed, or the governance in force has not arrived.
    """
    current = require_governance(core)
    bundles: list[CompiledPolicy] = []
    for text in draft.policies:
        data, policy = _decode_draft_body(text, Policy)
        try:
            rules = compile_rules(policy.rules)
            bundles.append(CompiledPolicy(sha256(data), policy, rules, current.edition, core.coalition))
        except DecodeError as exc:
            raise RequestRefusedError("form_invalid", str(exc), 422) from exc
    if not bundles:
        raise RequestRefusedError("form_invalid", "`draft.policies` must contain at least one policy.", 422)
    taxonomy = _decode_draft_body(draft.taxonomy, Taxonomy)[1] if draft.taxonomy else current.taxonomy
    return replace(current, taxonomy=taxonomy, bundles=tuple(bundles))


def _decode_draft_body(text: str, form: type[F]) -> tuple[bytes, F]:
    try:
        data = base64.b64decode(text, validate=True)
        return data, decode(data, form, BODY_BYTES_MAX)
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError(
            "form_invalid", f"Invalid {form.__name__.lower()} body: {exc}", 422
        ) from exc


def copy_core_with_draft(core: CoalitionCore, draft: DraftPolicies) -> CoalitionCore:
    """The core as if a draft were in force. Use it for dry runs only.

    Raises:
        Refused: as `drafted`.
    """
    supposed = copy(core)
    supposed.holdings = core.holdings.with_governance(build_draft_governance(core, draft))
    return supposed


# Past decisions


def replay_decisions(core: CoalitionCore, form: DecisionTrialRequest) -> DecisionTrialResponse:
    """Judge a page of past decisions again, and name those that would have been others under a draft.

    Each is judged on the records that its votes rested on, under the epoch of its time.

    Raises:
        Refused: as `drafted`, or the page is unknown.
    """
    supposed = copy_core_with_draft(core, form.draft)
    decisions, following = _read_decision_page(core, form)
    others: list[ChangedDecision] = []
    unjudged: list[UnevaluatedDecision] = []
    for record in decisions:
        trial = _replay_decision(core, record, supposed)
        if isinstance(trial, UnevaluatedDecision):
            unjudged.append(trial)
        else:
            others += trial
    draft = supposed.holdings.get_governance()
    outdated = find_outdated_assets(core, draft) if draft is not None and not form.before else []
    return DecisionTrialResponse(len(decisions) - len(unjudged), others, unjudged, following, outdated)


def _read_decision_page(core: CoalitionCore, form: DecisionTrialRequest) -> tuple[list[SignedRecord], str]:
    """The newest decisions before a place, permits first, and the place of the next page."""
    kind, before = _KINDS[0], None
    if form.before:
        kind, _, place = form.before.partition(" ")
        try:
            at, record = place.split()
            before = (int(at), bytes.fromhex(record))
        except ValueError:
            before = None
        if kind not in _KINDS or (place and before is None):
            raise RequestRefusedError(
                "form_invalid",
                "The pagination cursor `before` must be the `next` value from a previous page.",
                422,
            )
    decisions = core.store.find_by_kind(kind, coalition=core.coalition, before=before, limit=PAGE_DECISIONS)
    kept = [record for record in decisions if record.header.at >= form.since]
    if len(kept) == PAGE_DECISIONS:
        return kept, f"{kind} {kept[-1].header.at} {kept[-1].id.hex()}"
    return kept, _KINDS[1] if kind == _KINDS[0] else ""


def _replay_decision(
    core: CoalitionCore, record: SignedRecord, supposed: CoalitionCore
) -> list[ChangedDecision] | UnevaluatedDecision:
    """The outputs that the draft in `supposed` would decide otherwise, or why the decision cannot be judged."""
    decision, named = core.holdings.get(record.id), record.id.hex()
    if not is_decision(decision):
        return UnevaluatedDecision(named, "records_missing", "the decision no longer passes verification")
    vote = _pick_representative_vote(core, decision.body.votes)
    if vote is None or find_missing_vote_dependencies(core, vote):
        return UnevaluatedDecision(
            named, "records_missing", "this node is missing records that the votes were based on"
        )
    case, draft = rebuild_evaluation_context(core, vote), supposed.holdings.get_governance()
    if case is None or draft is None:
        return UnevaluatedDecision(
            named, "governance_missing", "this node does not have the epoch in which the decision was made"
        )
    then = replace(case.governance, taxonomy=draft.taxonomy, bundles=draft.bundles)
    asked_then = case.intent.body.classes
    case = _adapt_context_to_governance(case, then)
    judgement = evaluate_vote_request(case)
    if isinstance(judgement, EvaluationFault):
        return UnevaluatedDecision(named, judgement.code, judgement.detail)
    read = [
        version.body.asset
        for version in core.holdings.get_all(case.intent.body.collect_input_ids(), MaterializationRecord)
    ]
    other = partial(ChangedDecision, named, decision.header.at, decision.member)
    if not any(map(draft.is_governed, [*read, *(group.asset for group in case.intent.body.classes)])):
        return [
            other(group.asset, was.outcome.mode.value, "ungoverned")
            for group, was in zip(case.intent.body.classes, vote.body.judgements, strict=True)
        ]
    return [
        other(
            group.asset,
            decided=was.outcome.mode.value,
            foreseen=would.outcome.mode.value,
            causes=_list_added_reasons(supposed, would.outcome, was.outcome),
            causes_gone=_list_added_reasons(core, was.outcome, would.outcome),
            columns_lost=_list_newly_withheld_columns(was.outcome, asked, would.outcome, group),
            columns_gained=_list_newly_withheld_columns(would.outcome, group, was.outcome, asked),
        )
        for asked, group, was, would in zip(
            asked_then, case.intent.body.classes, vote.body.judgements, judgement.classes, strict=True
        )
        if _summarize_effect_on_step(was.outcome, asked) != _summarize_effect_on_step(would.outcome, group)
    ]


def _adapt_context_to_governance(case: EvaluationContext, governance: Governance) -> EvaluationContext:
    """The case as the same step would ask under another governance.

    If a definition declares no columns, the node asks for those that the policy lists. An intent does not tell where
    its columns are from: they count as the policy's if they are the same.
    """

    def adapt_group(group: PartitionGroup) -> PartitionGroup:
        listed = governance.get_export_allowlist(group.asset)
        if listed is not None:
            return msgspec.structs.replace(group, columns=listed, listed=True)
        if group.listed or group.columns in ((), get_policy_columns(case.governance, group.asset)):
            return msgspec.structs.replace(
                group, columns=get_policy_columns(governance, group.asset), listed=False
            )
        return group

    classes = tuple(map(adapt_group, case.intent.body.classes))
    body = msgspec.structs.replace(case.intent.body, classes=classes)
    return replace(case, governance=governance, intent=replace(case.intent, body=body))


def _pick_representative_vote(core: CoalitionCore, votes: Iterable[bytes]) -> VerifiedRecord[Vote] | None:
    """This organization's own vote among those that carry a decision, or else the first that is held."""
    first: VerifiedRecord[Vote] | None = None
    for vote_id in votes:
        vote = core.holdings.get(vote_id, Vote)
        if vote is not None:
            if vote.member == core.identity.member:
                return vote
            first = first or vote
    return first


def _list_newly_withheld_columns(
    was: Outcome, asked: PartitionGroup, then: Outcome, group: PartitionGroup
) -> list[str]:
    """The columns that only the second outcome withholds, or whose class alone does not list them."""
    unlisted = {name for name in asked.columns if group.columns and name not in group.columns}
    withheld = (_find_withheld_columns(then, group) | unlisted) - _find_withheld_columns(was, asked)
    return [unescape_column_name(n) for n in dict.fromkeys((*asked.columns, *group.columns)) if n in withheld]


def _find_withheld_columns(outcome: Outcome, group: PartitionGroup) -> set[str]:
    """The declared columns that an outcome withholds. If nothing may be made, its causes name them."""
    outside = list_columns_outside_extent(outcome.extent, group.columns) if outcome.extent.items else []
    named = {name for cause in outcome.causes for name in str(cause.parameters.get("columns", "")).split(",")}
    return named.intersection(group.columns).union(outside)


def _summarize_effect_on_step(outcome: Outcome, group: PartitionGroup) -> tuple[object, ...]:
    """The parts of an outcome that a step notices. Rules with other names can decide the same."""
    withheld = list_columns_outside_extent(outcome.extent, group.columns) if outcome.extent.items else []
    return outcome.mode, outcome.extent.items, withheld, outcome.obligations


def _list_added_reasons(core: CoalitionCore, outcome: Outcome, other: Outcome) -> list[CodedReason]:
    """The causes and obligations of one outcome that another one lacks, in the words of a core's policies."""
    return [
        *select_causes_to_display(core, [cause for cause in outcome.causes if cause not in other.causes]),
        *(
            convert_obligation_to_reason(term)
            for term in outcome.obligations
            if term not in other.obligations
        ),
    ]
