"""The routes on which a step gets challenges, and submits the evidence of its TPM or confidential machine."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.challenge_requests import challenges_of, recent_challenges
from comity.node.api.context import NodeContextParam, json_answer, routes_for
from comity.node.client.evidence_schemas import (
    ChallengesRequest,
    CoalitionChallenges,
    EvidenceRequest,
    EvidenceResponse,
)
from comity.node.client.problems import id_in_form
from comity.node.core.crossings import together
from comity.node.derived_state import evidence
from comity.node.derived_state.step_responses import tracked_intent
from comity.node.intents.deciding import intent_submission
from comity.node.intents.drafting import attestations
from comity.protocol.exchange.frames import ChallengeRequestFrame

routes = routes_for("bridge")


@routes.post("/challenges", list[CoalitionChallenges])
async def challenges(at: NodeContextParam, form: ChallengesRequest) -> Response:
    """Get the challenges that a step's evidence must respond to."""
    intent = id_in_form(form.intent, "intent")
    await at.admit(intent)
    await at.service.call(lambda: tracked_intent(at.core.coalitions.holder(intent, at.core), intent))
    answers: list[CoalitionChallenges] = []
    for core, share in await at.service.call(together, at.core, intent):
        if not await at.service.call(evidence.appraises_devices, core):
            continue
        service, key = at.service.of(core), core.identity.author.signer.key_id.hex()
        if form.certificate:
            records = await challenges_of(service, ChallengeRequestFrame(form.certificate, form.key))
            ids, wrapped = [record.id for record in records], [record.body.wrapped for record in records]
        else:
            ids, wrapped = await recent_challenges(service), []
        tracked = await at.service.call(tracked_intent, core, share)
        sources = sorted(digest.hex() for digest in evidence.sources_named(tracked.intent.body.classes))
        answers.append(CoalitionChallenges(share.hex(), key, [id_.hex() for id_ in ids], wrapped, sources))
    return json_answer(answers)


@routes.post("/evidence", EvidenceResponse)
async def give(at: NodeContextParam, form: EvidenceRequest) -> Response:
    """Submit new evidence for an intent."""
    intent = id_in_form(form.intent, "intent")
    await at.admit(intent)

    def given() -> EvidenceResponse:
        core = at.core.coalitions.holder(intent, at.core)
        named = evidence.sources_named(tracked_intent(core, intent).intent.body.classes)
        sources = named.intersection(id_in_form(text, "sources") for text in form.sources)
        answered = [id_in_form(text, "challenges") for text in form.challenges]
        written = attestations.attestation(
            core, intent, form.context, sources, answered, form.context_key, form.quoted
        )
        attestations.replace_evidence(
            core, intent, written, lapsed=intent_submission.has_lapsed_permit(core, intent)
        )
        return EvidenceResponse(written.id.hex())

    return await at.answer(given)
