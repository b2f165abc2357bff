"""Builds one coalition's answer to a step from its intent's standing: outcome, causes, needs and permitted outputs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, Final

from comity.attestation.evaluation.claims import causes_in, mode_without_claim, outcomes_on, permitted_classes
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import exempt_names
from comity.attestation.evaluation.reviews import is_statement
from comity.attestation.evaluation.tally import refused_classes
from comity.attestation.state_machines.tracked_intent import TrackedIntent
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import (
    CodedReason,
    ExecutionModePrediction,
    OmittedOutput,
    PartitionReference,
    PermittedOutput,
    RefusalRequest,
    StepResponse,
)
from comity.node.core.coalitions import set_back
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import crossed_by
from comity.node.core.intent_state import decode_state
from comity.node.derived_state.automation_credentials import is_apart
from comity.node.derived_state.cause_display import causes_shown
from comity.node.derived_state.class_obligations import keyed_obligations
from comity.node.derived_state.code_reviews import ASSETS_TOLD_MAX, detailed_needs
from comity.node.derived_state.declined_approvals import declined, declined_causes
from comity.node.derived_state.evidence import is_aging
from comity.node.derived_state.exports import terms_of, with_node_facts
from comity.node.derived_state.intent_status import mode_of
from comity.node.derived_state.unconfirmed_restore import approvers_waiting, term_of
from comity.node.derived_state.undeclared_columns import classed_keys, with_ended
from comity.node.messages.coded_reasons import cause_form, need_form, obligation_form
from comity.node.messages.reason_text import with_columns_as_written
from comity.protocol.bodies.execution import (
    Claim,
    Intent,
    MaterializationRecord,
    Observation,
    Permit,
    Vote,
    VoteRequest,
)
from comity.protocol.bodies.outcome import Cause, Need, Obligation, OutcomeKind, indices_of, union
from comity.protocol.decision_inputs.column_classes import WITHOUT_CLASS
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.execution_modes import way_in
from comity.protocol.decision_inputs.vouchers import VOUCHER
from comity.protocol.serialization.name_escaping import column_as_written
from comity.protocol.serialization.verified import VerifiedRecord

PERMITTED: Final = frozenset({"execute", "restrict"})
"""The outcomes with which a step goes on under a permit."""
UNSETTLED: Final = frozenset({"defer", "held"})
"""The outcomes of a step that still waits for its decision."""
_EXPIRED: Final = CodedReason(
    "intent_expired", message="the intent expired because it was retried too many times or waited too long"
)
WITHDRAWN: Final = cause_form(Cause(code="intent_revoked", parameters={"kind": "intent"}))
"""The cause given for a withdrawn intent. Voters give the same one."""
UNGOVERNED: Final = StepResponse(intent="", outcome="ungoverned", governed_inputs=[])
COPY: Final = "copy_"
"""How the codes begin that say why partners get no copy of a version that was made."""


def tracked_intent(core: CoalitionCore, intent: bytes) -> TrackedIntent:
    """Raises: Refused: `not_found`: this node has no such intent."""
    tracked = core.requester.tracked(intent)
    if tracked is None:
        raise RequestRefusedError(
            "not_found", f"This node has no intent with the ID {intent.hex()[:16]}.", 404
        )
    return tracked


def answer(
    core: CoalitionCore, intent: bytes, *, restrictions: bool = False, by_asset: bool = False
) -> StepResponse:
    """The answer to a step, from the standing of its intent.

    Args:
        restrictions: whether the causes of an undecided intent include rules that would restrict it. They are no reason
            why it waits, but people who are asked to approve it read them.
        by_asset: whether the answer gives the reasons of each asset of an undecided intent, too.

    Raises:
        Refused: as `tracked_intent`.
    """
    tracked, row = tracked_intent(core, intent), core.store.intent(intent)
    votes, realm = _votes(core, tracked), tracked.intent.header.realm
    state = decode_state(row.state if row is not None else b"")
    common: dict[str, Any] = {
        "intent": intent.hex(),
        "votes": votes,
        "governed_inputs": _input_names(core, tracked.intent.body),
        "way": way_in(realm),
        "apart": realm if is_apart(core, realm) else "",
        "records_unbound": core.holdings.edition is not Edition.FIRST,
        "ways": state.ways,
        "column_copies": state.column_copies,
        "way_reason": way_sentence(state.ways),
    }
    led_to = {"refused": "refuse", "expired": "defer", "permitted": ""}
    causes = causes_shown(core, tracked.causes, led_to.get(tracked.standing, "" if restrictions else "defer"))
    needs = [need_form(need) for need in tracked.needs]
    if tracked.standing == "permitted" and tracked.permit is not None:
        outputs = _outputs_of(core, tracked.intent, tracked.permit.body)
        whole = len(tracked.permit.body.claims) == len(tracked.intent.body.classes)
        restricted = not whole or any(output.mode != "execute" for output in outputs)
        return StepResponse(
            outcome="restrict" if restricted else "execute",
            outputs=outputs,
            permit=tracked.permit.id.hex(),
            expires=tracked.permit.body.expires,
            holds_sources=_relies_on_statements(core, tracked.permit.body),
            causes=causes,
            left_waiting=[] if whole else _left_waiting(core, tracked.intent.body, tracked.permit.body),
            left_out=[] if whole else _left_out(core, tracked, tracked.permit.body.claims),
            **common,
        )
    if tracked.standing == "refused":
        return StepResponse(outcome="refuse", causes=causes, left_out=_left_out(core, tracked, ()), **common)
    if tracked.standing == "expired":
        return StepResponse(outcome="refuse", causes=[_EXPIRED, *causes], **common)
    if tracked.standing == "withdrawn":
        return StepResponse(outcome="refuse", causes=[WITHDRAWN], **common)
    if core.identity.member not in core.holdings.epoch.members:
        return _to_former_member(core, common)
    outcome: Any = "held" if tracked.standing == "held" else "defer"
    wanted = frozenset(str(need.parameters.get("class")) for need in tracked.needs if need.code == "approval")
    if any(need.code == VOUCHER for need in needs):
        causes += map(cause_form, core.carried.causes(core, tracked.intent))
    causes += declined_causes(declined(core, tracked.intent, wanted))
    causes += approvers_waiting(core, wanted or [need.code for need in needs if need.code == "code_review"])
    causes += [term_of(set_back(core.renewing))] if core.is_set_back else []
    left_out = _left_out(core, tracked, ()) if by_asset else []
    return StepResponse(
        outcome=outcome,
        causes=causes,
        needs=detailed_needs(core, tracked.intent, needs),
        left_out=left_out,
        attest=is_aging(core, tracked),
        **common,
    )


def _to_former_member(core: CoalitionCore, common: dict[str, Any]) -> StepResponse:
    """Defer until the organization is a member again. Earlier votes and causes are left out."""
    own = core.identity.member
    causes = causes_shown(core, (Cause("not_a_member", parameters={"member": own}),))
    needs = [need_form(Need("membership", parameters={"member": own}))]
    fields: dict[str, Any] = {**common, "votes": {}}
    return StepResponse(outcome="defer", causes=causes, needs=needs, **fields)


def _relies_on_statements(core: CoalitionCore, permit: Permit) -> bool:
    ask = core.holdings.get(permit.ask, VoteRequest)
    named = core.holdings.get_all(ask.body.relied, Observation) if ask is not None else ()
    return ask is None or any(is_statement(record, permit.t) for record in named)


def _outputs_of(core: CoalitionCore, asked: VerifiedRecord[Intent], permit: Permit) -> list[PermittedOutput]:
    """The outputs of a permit, with the classes that follow into them and those that end there."""
    outputs = claimed_outputs(asked.body, permit.claims, core.holdings.governance())
    outputs = with_node_facts(core, outputs)
    return with_ended(core, outputs, asked.body.classes, crossed_by(core, asked.id))


def _left_waiting(core: CoalitionCore, intent: Intent, permit: Permit) -> list[PartitionReference]:
    """The slots that a permit leaves out although no vote refuses them. Something that is named is missing for them."""
    votes = core.holdings.get_all(permit.votes, Vote)
    out = refused_classes(votes) | {claim.index for claim in permit.claims}
    left = (group for index, group in enumerate(intent.classes) if index not in out)
    return [PartitionReference(group.asset, item.partition) for group in left for item in group.items]


def _left_out(core: CoalitionCore, tracked: TrackedIntent, claims: Iterable[Claim]) -> list[OmittedOutput]:
    """The classes that are not among the claims of a permit, with all that the votes say about each."""
    claimed = {claim.index for claim in claims}
    left: list[OmittedOutput] = []
    for index, group in enumerate(tracked.intent.body.classes):
        if index not in claimed:
            outcomes = outcomes_on(index, tracked.votes.values()).values()
            needs = union(*(outcome.needs for outcome in outcomes))
            causes = causes_shown(core, causes_in(outcomes), mode_without_claim(outcomes).value)
            forms = [need_form(need) for need in needs]
            if len(left) < ASSETS_TOLD_MAX:
                forms = detailed_needs(core, tracked.intent, forms, asset=group.asset)
            left.append(OmittedOutput(group.asset, causes, forms))
    return left


def _input_names(core: CoalitionCore, intent: Intent) -> list[str]:
    """The whole ids of the inputs that an intent rests on: their bytes are verified before use."""
    return sorted(
        {version.body.asset for version in core.holdings.get_all(intent.inputs(), MaterializationRecord)}
    )


def _votes(core: CoalitionCore, tracked: TrackedIntent) -> dict[str, str]:
    """For each member, the lowest mode of its vote, or the reason why there is no vote."""
    by_member: dict[str, str] = {}
    for member in sorted(core.holdings.epoch.members):
        vote = tracked.votes.get(member)
        by_member[member] = mode_of(vote) if vote is not None else tracked.declined.get(member, "silent")
    return by_member


def obligation_for_bridge(obligation: Obligation) -> CodedReason:
    """An obligation in the form that the bridge gets: a column has the name that it has in the table."""
    form = obligation_form(obligation)
    return replace(form, parameters=with_columns_as_written(form.parameters))


def claimed_outputs(
    intent: Intent, claims: Iterable[Claim], governance: Governance | None = None
) -> list[PermittedOutput]:
    """Claims in the form that the bridge gets: one entry per item. With the governance, they name the classes."""
    outputs: list[PermittedOutput] = []
    for permitted in permitted_classes(intent, claims):
        group, claim = permitted.group, permitted.claim
        columns = list(map(column_as_written, permitted.columns_kept()))
        keys = b"".join(sorted(permitted.keys_withheld()))
        obligations = [
            term for term in keyed_obligations(permitted) if not keys or term.code != WITHOUT_CLASS
        ]
        classed = classed_keys(governance, group, claim.state) if governance is not None else []
        copied = [column_as_written(name) for note in group.column_notes for name in note.copy_of]
        plain = _names_exempt(governance, group.asset) if governance is not None and keys else []
        exempt = [column_as_written(name) for name in plain if not permitted.classes_withholding(name)]
        bundles = governance.bundles if governance is not None else ()
        unbound = {
            rule.reads_unbound() for bundle in bundles if (rule := bundle.rule_for(group.asset)) is not None
        }
        export = terms_of(permitted, governance)
        # The search of values may stop any export with `keep`, so its step is as careful as under a restriction.
        is_closed = export is not None and export.kind != "open"
        outputs.extend(
            PermittedOutput(
                asset=group.asset,
                partition=group.items[index].partition,
                mode="execute" if claim.mode is OutcomeKind.EXECUTE else "restrict",
                columns=columns,
                all_columns=len(columns) == len(group.columns) and not keys and not is_closed,
                obligations=[obligation_for_bridge(obligation) for obligation in obligations],
                withheld_keys=keys.hex(),
                exempt=exempt,
                export=export,
                classed=classed,
                copied=copied,
                unbound=True in unbound and False not in unbound,
            )
            for index in sorted(indices_of(claim.extent.items))
        )
    return outputs


def _names_exempt(governance: Governance, asset: str) -> list[str]:
    """The columns that lines may exempt from a class."""
    of_exports = (
        name for export in governance.exports_for(asset) for name in (*export.plain, *export.replaced)
    )
    return sorted({*exempt_names(governance, asset), *of_exports})


def way_sentence(tried: Sequence[ExecutionModePrediction]) -> str:
    """Say in a sentence why the chosen way was taken; empty if there was nothing to choose."""
    chosen = next((way for way in tried if way.chosen), None)
    if chosen is None:
        return ""
    if len(tried) == 1:
        return "it is the only execution mode that the purpose allows and the step supports"
    if chosen.outcome in PERMITTED:
        reason = "it is the lowest-impact execution mode that would be permitted"
        if chosen.outcome == "restrict":
            reason += ", and the output is restricted to what the permit allows"
        waits = next((way.way for way in tried if way.outcome == "confirm"), None)
        return reason + (f"; {waits} would require a person's approval" if waits is not None else "")
    if chosen.outcome == "confirm":
        return (
            "no execution mode would be permitted without a person's approval, and this is the"
            " lowest-impact mode that needs nothing else"
        )
    return (
        "no execution mode would be permitted, so the highest-impact mode is used because its causes are"
        " the most informative"
    )


def is_of_copy(form: RefusalRequest) -> bool:
    return any(code.startswith(COPY) for code in form.codes)
