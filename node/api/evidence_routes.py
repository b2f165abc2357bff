"""The API routes through which a step gets challenges and submits evidence from its TPM or confidential machine."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.challenge_requests import ensure_recent_challenges, request_challenges
from comity.node.api.context import NodeContextParam, build_json_response, create_role_routes
from comity.node.client.evidence_schemas import (
    ChallengesRequest,
    CoalitionChallenges,
    EvidenceRequest,
    EvidenceResponse,
)
from comity.node.client.problems import parse_hex_id
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state import evidence
from comity.node.derived_state.step_responses import get_tracked_intent
from comity.node.intents.deciding import intent_submission
from comity.node.intents.drafting import attestations
from comity.protocol.exchange.frames import ChallengeRequestFrame

routes = create_role_routes("bridge")


@routes.post("/challenges", list[CoalitionChallenges])
async def get_step_challenges(at: NodeContextParam, body: ChallengesRequest) -> Response:
    """Get the challenges that a step's evidence must respond to."""
    intent = parse_hex_id(body.intent, "intent")
    await at.authorize_request(intent)
    await at.service.call(
        lambda: get_tracked_intent(at.core.coalitions.find_core_with_record(intent, at.core), intent)
    )
    responses: list[CoalitionChallenges] = []
    for core, coalition_intent in await at.service.call(list_linked_intents, at.core, intent):
        if not await at.service.call(evidence.supports_device_evidence, core):
            continue
        service = at.service.get_service_for_core(core)
        key = core.identity.signing_identity.signer.key_id.hex()
        if body.certificate:
            records = await request_challenges(service, ChallengeRequestFrame(body.certificate, body.key))
            ids = [record.id for record in records]
            wrapped = [record.body.wrapped for record in records]
        else:
            ids = await ensure_recent_challenges(service)
            wrapped = []
        tracked = await at.service.call(get_tracked_intent, core, coalition_intent)
        sources = sorted(
            digest.hex() for digest in evidence.collect_source_digests(tracked.intent.body.classes)
        )
        responses.append(
            CoalitionChallenges(coalition_intent.hex(), key, [id_.hex() for id_ in ids], wrapped, sources)
        )
    return build_json_response(responses)


@routes.post("/evidence", EvidenceResponse)
async def submit_evidence(at: NodeContextParam, body: EvidenceRequest) -> Response:
    """Submit new evidence for an intent."""
    intent = parse_hex_id(body.intent, "intent")
    await at.authorize_request(intent)

    def record_evidence() -> EvidenceResponse:
        core = at.core.coalitions.find_core_with_record(intent, at.core)
        declared_sources = evidence.collect_source_digests(
            get_tracked_intent(core, intent).intent.body.classes
        )
        sources = declared_sources.intersection(parse_hex_id(text, "sources") for text in body.sources)
        challenge_ids = [parse_hex_id(text, "challenges") for text in body.challenges]
        attestation_record = attestations.sign_attestation(
            core, intent, body.context, sources, challenge_ids, body.context_key, body.quoted
        )
        attestations.replace_evidence(
            core, intent, attestation_record, lapsed=intent_submission.has_lapsed_permit(core, intent)
        )
        return EvidenceResponse(attestation_record.id.hex())

    return await at.call_and_respond(record_evidence)
