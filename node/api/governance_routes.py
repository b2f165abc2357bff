"""The routes for `comity policy test`, `intent explain --policy`, and `coalition propose`, `withdraw` and `invite`.

A trial stores and sends nothing.
"""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import (
    CoalitionContextParam,
    NodeContextParam,
    Tier,
    id_of,
    json_answer,
    routes_for,
)
from comity.node.api.step_requests import defaults_of, prepare
from comity.node.client.governance_responses import EpochProposal, InvitationResponse
from comity.node.client.governance_schemas import (
    DecisionTrialRequest,
    DecisionTrialResponse,
    InvitationRequest,
    ProposalRequest,
    ProposalWithdrawalRequest,
    StepTrialRequest,
)
from comity.node.client.step_schemas import ExplainResponse
from comity.node.coalition import epoch_proposals
from comity.node.intents.deciding.explanations import explain_step, with_possible_inputs
from comity.node.views.policy_trials import core_under, try_decisions

trials = routes_for("reader")
proposals = routes_for("operator")


@trials.post("/policy-trials/explanations", ExplainResponse)
async def explain(at: CoalitionContextParam, form: StepTrialRequest, tier: Tier | None = None) -> Response:
    """Predict the decision on a step under draft policies."""
    await prepare(at.service, with_possible_inputs(form.step))
    reachable = at.service.reachable()

    def explained() -> ExplainResponse:
        defaults = defaults_of(at.core, at.surroundings.config)
        core = core_under(at.core, form.draft)
        return explain_step(core, form.step, defaults, reachable, tier, supposes_inputs=True)

    return await at.answer(explained)


@trials.post("/policy-trials/decisions", DecisionTrialResponse)
async def decisions(at: CoalitionContextParam, form: DecisionTrialRequest) -> Response:
    """Re-evaluate past decisions under draft policies."""
    return await at.answer(try_decisions, at.core, form)


@proposals.post("/proposals", EpochProposal)
async def propose(at: CoalitionContextParam, form: ProposalRequest) -> Response:
    """Propose the next configuration version (epoch), or submit more signatures for it."""
    return await at.answer(epoch_proposals.propose, at.core, form)


@proposals.post("/proposals/withdrawals", EpochProposal)
async def withdraw(at: CoalitionContextParam, form: ProposalWithdrawalRequest) -> Response:
    """Withdraw a proposed configuration version, or decline another member's proposal."""
    return await at.answer(epoch_proposals.withdraw, at.core, id_of(form.draft), form.reason)


@proposals.post("/invitations", InvitationResponse)
async def invite(at: NodeContextParam, form: InvitationRequest) -> Response:
    """Allow the holder of an invitation code to connect to this node. Used by `comity coalition invite`."""
    return json_answer(await at.surroundings.invitations.open(id_of(form.key), form.until, form.coalition))
