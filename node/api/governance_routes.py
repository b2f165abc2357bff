"""The API routes for testing draft policies and for changing a coalition's configuration.

They serve `comity policy test`, `comity intent explain --policy`, and `comity coalition propose`, `withdraw`, and
`invite`. A policy trial stores and sends nothing.
"""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import (
    CoalitionContextParam,
    NodeContextParam,
    Tier,
    build_json_response,
    create_role_routes,
    parse_record_id,
)
from comity.node.api.step_requests import get_step_defaults, prefetch_step_inputs
from comity.node.client.command_schemas import ExplainResponse
from comity.node.client.governance_responses import EpochProposal, InvitationResponse
from comity.node.client.governance_schemas import (
    DecisionTrialRequest,
    DecisionTrialResponse,
    InvitationRequest,
    ProposalRequest,
    ProposalWithdrawalRequest,
    StepTrialRequest,
)
from comity.node.coalition import epoch_proposals
from comity.node.intents.deciding.explanations import add_candidate_input_partitions, explain_step
from comity.node.views.policy_trials import copy_core_with_draft, replay_decisions

trial_routes = create_role_routes("reader")
proposal_routes = create_role_routes("operator")


@trial_routes.post("/policy-trials/explanations", ExplainResponse)
async def predict_trial_decision(
    at: CoalitionContextParam, body: StepTrialRequest, tier: Tier | None = None
) -> Response:
    """Predict the decision on a step under draft policies."""
    await prefetch_step_inputs(at.service, add_candidate_input_partitions(body.step))
    reachable = at.service.get_reachable_members()

    def build_explanation() -> ExplainResponse:
        defaults = get_step_defaults(at.core, at.dependencies.config)
        core = copy_core_with_draft(at.core, body.draft)
        return explain_step(core, body.step, defaults, reachable, tier, assume_missing_inputs=True)

    return await at.call_and_respond(build_explanation)


@trial_routes.post("/policy-trials/decisions", DecisionTrialResponse)
async def reevaluate_past_decisions(at: CoalitionContextParam, body: DecisionTrialRequest) -> Response:
    """Re-evaluate past decisions under draft policies."""
    return await at.call_and_respond(replay_decisions, at.core, body)


@proposal_routes.post("/proposals", EpochProposal)
async def propose_epoch(at: CoalitionContextParam, body: ProposalRequest) -> Response:
    """Propose the next configuration version (epoch), or submit more signatures for it."""
    return await at.call_and_respond(epoch_proposals.propose_epoch, at.core, body)


@proposal_routes.post("/proposals/withdrawals", EpochProposal)
async def withdraw_proposal(at: CoalitionContextParam, body: ProposalWithdrawalRequest) -> Response:
    """Withdraw a proposed configuration version, or decline another member's proposal."""
    return await at.call_and_respond(
        epoch_proposals.withdraw_or_decline_proposal, at.core, parse_record_id(body.draft), body.reason
    )


@proposal_routes.post("/invitations", InvitationResponse)
async def open_invitation(at: NodeContextParam, body: InvitationRequest) -> Response:
    """Allow the holder of an invitation code to connect to this node. Used by `comity coalition invite`."""
    return build_json_response(
        await at.dependencies.invitations.open(parse_record_id(body.key), body.until, body.coalition)
    )
