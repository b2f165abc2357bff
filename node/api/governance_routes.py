"""The routes for `comity policy test`, `intent explain --policy`, and `coalition propose`, `withdraw` and `invite`.

A trial stores and sends nothing.
"""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import At, In, Tier, id_of, json_answer, routes_for
from comity.node.api.step_requests import defaults_of, prepare
from comity.node.client.governance_responses import EpochProposal, OpenedInvitation
from comity.node.client.governance_schemas import (
    DecisionTrialAnswer,
    DecisionTrialForm,
    DeclineForm,
    InvitationForm,
    ProposalForm,
    StepTrialForm,
)
from comity.node.client.step_schemas import ExplainAnswer
from comity.node.coalition import epoch_proposals
from comity.node.intents.deciding.explanations import explain_step, with_possible_inputs
from comity.node.views.policy_trials import core_under, try_decisions

trials = routes_for("reader")
proposals = routes_for("operator")


@trials.post("/policy-trials/explanations", ExplainAnswer)
async def explain(at: In, form: StepTrialForm, tier: Tier | None = None) -> Response:
    """Predict the decision on a step under draft policies."""
    await prepare(at.service, with_possible_inputs(form.step))
    reachable = at.service.reachable()

    def explained() -> ExplainAnswer:
        defaults = defaults_of(at.core, at.surroundings.config)
        core = core_under(at.core, form.draft)
        return explain_step(core, form.step, defaults, reachable, tier, supposes_inputs=True)

    return await at.answer(explained)


@trials.post("/policy-trials/decisions", DecisionTrialAnswer)
async def decisions(at: In, form: DecisionTrialForm) -> Response:
    """Re-evaluate past decisions under draft policies."""
    return await at.answer(try_decisions, at.core, form)


@proposals.post("/proposals", EpochProposal)
async def propose(at: In, form: ProposalForm) -> Response:
    """Propose the next configuration version (epoch), or submit more signatures for it."""
    return await at.answer(epoch_proposals.propose, at.core, form)


@proposals.post("/proposals/withdrawals", EpochProposal)
async def withdraw(at: In, form: DeclineForm) -> Response:
    """Withdraw a proposed configuration version, or decline another member's proposal."""
    return await at.answer(epoch_proposals.withdraw, at.core, id_of(form.draft), form.reason)


@proposals.post("/invitations", OpenedInvitation)
async def invite(at: At, form: InvitationForm) -> Response:
    """Allow the holder of an invitation code to connect to this node. Used by `comity coalition invite`."""
    return json_answer(await at.surroundings.invitations.open(id_of(form.key), form.until, form.coalition))
