"""Implements `comity policy test`, which tries unsigned draft policies on a future step and on past decisions.

The test runs the same evaluation code as a real vote, with the draft in place of the active policies. Nothing is stored
or sent. These functions run on the node's worker thread.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Final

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
from comity.node.views.inherited_protections import iter_inheritance_changes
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
"""The number of decisions on one page. Votes have to wait while a page is evaluated."""
_KINDS: Final = ("permit", "refusal")


def build_draft_governance(core: CoalitionCore, draft: DraftPolicies) -> Governance:
    """Return a copy of the coalition's active configuration that uses a draft's policies.

    If the draft has a taxonomy, the copy uses that too.

    Raises:
        `RequestRefusedError`: if the draft is malformed, or the node hasn't received the active taxonomy and policies.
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
    return replace(current, taxonomy=taxonomy, policies=tuple(bundles))


def _decode_draft_body[F: CanonicalStruct](text: str, body_type: type[F]) -> tuple[bytes, F]:
    try:
        data = base64.b64decode(text, validate=True)
        return data, decode(data, body_type, BODY_BYTES_MAX)
    except (ValueError, DecodeError) as exc:
        raise RequestRefusedError(
            "form_invalid", f"Invalid {body_type.__name__.lower()} body: {exc}", 422
        ) from exc


def copy_core_with_draft(core: CoalitionCore, draft: DraftPolicies) -> CoalitionCore:
    """Return a shallow copy of a `CoalitionCore` that behaves as if draft policies were active.

    Use the copy only for dry runs.

    Raises:
        `RequestRefusedError`: if the draft is malformed, or the node hasn't received the active taxonomy and policies.
    """
    draft_core = copy(core)
    draft_core.record_set = core.record_set.with_governance(build_draft_governance(core, draft))
    return draft_core


# Past decisions


def replay_decisions(core: CoalitionCore, request: DecisionTrialRequest) -> DecisionTrialResponse:
    """Reevaluate a page of past decisions under draft policies, and report those that would have changed.

    Each decision is evaluated with the records that its votes depended on, under the epoch that was active at the time.

    Raises:
        `RequestRefusedError`: if the draft is malformed, the node hasn't received the active taxonomy and policies, or
            the page cursor is invalid.
    """
    draft_core = copy_core_with_draft(core, request.draft)
    decisions, next_cursor = _read_decision_page(core, request)
    changed: list[ChangedDecision] = []
    unevaluated: list[UnevaluatedDecision] = []
    for record in decisions:
        trial = _replay_decision(core, record, draft_core)
        if isinstance(trial, UnevaluatedDecision):
            unevaluated.append(trial)
        else:
            changed += trial
    draft = draft_core.record_set.get_governance()
    outdated = find_outdated_assets(core, draft) if draft is not None and not request.before else []
    inheriting = [] if request.before else list(iter_inheritance_changes(core, draft_core))
    return DecisionTrialResponse(
        len(decisions) - len(unevaluated), changed, unevaluated, next_cursor, outdated, inheriting
    )


def _read_decision_page(core: CoalitionCore, request: DecisionTrialRequest) -> tuple[list[SignedRecord], str]:
    """Return one page of past decisions and the cursor for the next page.

    All permits are listed before the refusals, each newest first.
    """
    kind = _KINDS[0]
    before = None
    if request.before:
        kind, _, position = request.before.partition(" ")
        try:
            at, record = position.split()
            before = (int(at), bytes.fromhex(record))
        except ValueError:
            before = None
        if kind not in _KINDS or (position and before is None):
            raise RequestRefusedError(
                "form_invalid",
                "The pagination cursor `before` must be the `next` value from a previous page.",
                422,
            )
    decisions = core.store.find_by_kind(kind, coalition=core.coalition, before=before, limit=PAGE_DECISIONS)
    in_period = [record for record in decisions if record.header.at >= request.since]
    if len(in_period) == PAGE_DECISIONS:
        return in_period, f"{kind} {in_period[-1].header.at} {in_period[-1].id.hex()}"
    return in_period, _KINDS[1] if kind == _KINDS[0] else ""


def _replay_decision(
    core: CoalitionCore, record: SignedRecord, draft_core: CoalitionCore
) -> list[ChangedDecision] | UnevaluatedDecision:
    """Reevaluate a past decision under draft policies, and return the outputs whose result would change.

    If the decision can't be reevaluated, return the reason instead.
    """
    decision = core.record_set.get(record.id)
    decision_id = record.id.hex()
    if not is_decision(decision):
        return UnevaluatedDecision(
            decision_id, "records_missing", "the decision no longer passes verification"
        )
    vote = _pick_representative_vote(core, decision.body.votes)
    if vote is None or find_missing_vote_dependencies(core, vote):
        return UnevaluatedDecision(
            decision_id, "records_missing", "this node is missing records that the votes were based on"
        )
    context, draft = rebuild_evaluation_context(core, vote), draft_core.record_set.get_governance()
    if context is None or draft is None:
        return UnevaluatedDecision(
            decision_id,
            "governance_missing",
            "this node does not have the epoch in which the decision was made",
        )
    draft_governance = replace(context.governance, taxonomy=draft.taxonomy, policies=draft.policies)
    original_groups = context.intent.body.classes
    context = _adapt_context_to_governance(context, draft_governance)
    evaluation = evaluate_vote_request(context)
    if isinstance(evaluation, EvaluationFault):
        return UnevaluatedDecision(decision_id, evaluation.code, evaluation.detail)
    input_assets = [
        version.body.asset
        for version in core.record_set.get_all(context.intent.body.collect_input_ids(), MaterializationRecord)
    ]
    build_change = partial(ChangedDecision, decision_id, decision.header.at, decision.member)
    if not any(
        map(draft.is_governed, [*input_assets, *(group.asset for group in context.intent.body.classes)])
    ):
        return [
            build_change(group.asset, original.outcome.mode.value, "ungoverned")
            for group, original in zip(context.intent.body.classes, vote.body.judgements, strict=True)
        ]
    return [
        build_change(
            group.asset,
            decided=original.outcome.mode.value,
            foreseen=predicted.outcome.mode.value,
            causes=_list_added_reasons(draft_core, predicted.outcome, original.outcome),
            causes_gone=_list_added_reasons(core, original.outcome, predicted.outcome),
            columns_lost=_list_newly_withheld_columns(
                original.outcome, original_group, predicted.outcome, group
            ),
            columns_gained=_list_newly_withheld_columns(
                predicted.outcome, group, original.outcome, original_group
            ),
        )
        for original_group, group, original, predicted in zip(
            original_groups,
            context.intent.body.classes,
            vote.body.judgements,
            evaluation.classes,
            strict=True,
        )
        if _summarize_effect_on_step(original.outcome, original_group)
        != _summarize_effect_on_step(predicted.outcome, group)
    ]


def _adapt_context_to_governance(context: EvaluationContext, governance: Governance) -> EvaluationContext:
    """Change the inputs of a past evaluation so that the step appears to have run under different policies.

    This replaces the policies with `governance`, and may also replace the intent's column lists. If an asset declares
    no columns, the node fills them in from the policy, but the intent doesn't record that this happened. A list that
    equals the old policy's list is therefore assumed to have come from that policy, and is replaced.
    """

    def adapt_group(group: PartitionGroup) -> PartitionGroup:
        listed = governance.get_export_allowlist(group.asset)
        if listed is not None:
            return msgspec.structs.replace(group, columns=listed, listed=True)
        if group.listed or group.columns in ((), get_policy_columns(context.governance, group.asset)):
            return msgspec.structs.replace(
                group, columns=get_policy_columns(governance, group.asset), listed=False
            )
        return group

    classes = tuple(map(adapt_group, context.intent.body.classes))
    body = msgspec.structs.replace(context.intent.body, classes=classes)
    return replace(context, governance=governance, intent=replace(context.intent, body=body))


def _pick_representative_vote(core: CoalitionCore, votes: Iterable[bytes]) -> VerifiedRecord[Vote] | None:
    """Return this organization's vote from a decision's votes, or else the first vote that this node has."""
    first: VerifiedRecord[Vote] | None = None
    for vote_id in votes:
        vote = core.record_set.get(vote_id, Vote)
        if vote is not None:
            if vote.member == core.identity.member:
                return vote
            first = first or vote
    return first


def _list_newly_withheld_columns(
    old_outcome: Outcome, old_group: PartitionGroup, new_outcome: Outcome, new_group: PartitionGroup
) -> list[str]:
    """List the columns of an output that an old evaluation allowed but a new evaluation doesn't.

    A column is listed if `new_outcome` withholds it, or if it is missing from the output's new column list in
    `new_group`. Columns that `old_outcome` already withheld are not listed.
    """
    unlisted = {name for name in old_group.columns if new_group.columns and name not in new_group.columns}
    withheld = (_find_withheld_columns(new_outcome, new_group) | unlisted) - _find_withheld_columns(
        old_outcome, old_group
    )
    return [
        unescape_column_name(n)
        for n in dict.fromkeys((*old_group.columns, *new_group.columns))
        if n in withheld
    ]


def _find_withheld_columns(outcome: Outcome, group: PartitionGroup) -> set[str]:
    """Return the declared columns of an output that a decision's outcome withholds.

    If the outcome allows nothing at all to be written, return only the columns that its causes mention.
    """
    outside = list_columns_outside_extent(outcome.extent, group.columns) if outcome.extent.items else []
    cause_columns = {
        name for cause in outcome.causes for name in str(cause.parameters.get("columns", "")).split(",")
    }
    return cause_columns.intersection(group.columns).union(outside)


def _summarize_effect_on_step(outcome: Outcome, group: PartitionGroup) -> tuple[object, ...]:
    """Return the parts of an outcome that affect what the step may write, for comparing two outcomes.

    The causes are left out, so that renaming a rule doesn't count as a change.
    """
    withheld = list_columns_outside_extent(outcome.extent, group.columns) if outcome.extent.items else []
    return outcome.mode, outcome.extent.items, withheld, outcome.obligations


def _list_added_reasons(core: CoalitionCore, outcome: Outcome, other: Outcome) -> list[CodedReason]:
    """List the causes and obligations that appear in `outcome` but not in a second outcome, `other`.

    Their messages come from the policies that `core` uses, which may be the active policies or a draft.
    """
    return [
        *select_causes_to_display(core, [cause for cause in outcome.causes if cause not in other.causes]),
        *(
            convert_obligation_to_reason(obligation)
            for obligation in outcome.obligations
            if obligation not in other.obligations
        ),
    ]
