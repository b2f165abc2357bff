"""The routes on which a context gets challenges, and gives its evidence."""

from __future__ import annotations

from starlette.responses import Response

from comity.node.api.context import At, json_answer, routes_for
from comity.node.api.openapi import answer_named, list_named
from comity.node.api.step_requests import challenges_of, recent_challenges
from comity.node.client.evidence_forms import Challenged, ChallengesForm, EvidenceAnswer, EvidenceForm
from comity.node.client.problems import id_in_form
from comity.node.core.crossings import together
from comity.node.facts import evidence
from comity.node.facts.step_answers import tracked_intent
from comity.node.intents.deciding import filing
from comity.node.intents.drafting import attestations
from comity.protocol.exchange.frames import AskChallengeFrame

routes = routes_for("bridge")


@routes.post("/challenges", list_named("Challenged"))
async def challenges(at: At, form: ChallengesForm) -> Response:
    """Challenges for the evidence of a step."""
    intent = id_in_form(form.intent, "intent")
    await at.admit(intent)
    await at.service.call(lambda: tracked_intent(at.core.coalitions.holder(intent, at.core), intent))
    answers: list[Challenged] = []
    for core, own in await at.service.call(together, at.core, intent):
        if not await at.service.call(evidence.appraises_devices, core):
            continue
        service, key = at.service.of(core), core.identity.author.signer.key_id.hex()
        if form.certificate:
            given = await challenges_of(service, AskChallengeFrame(form.certificate, form.key))
            ids, wrapped = [each.id for each in given], [each.body.wrapped for each in given]
        else:
            ids, wrapped = await recent_challenges(service), []
        tracked = await at.service.call(tracked_intent, core, own)
        sources = sorted(each.hex() for each in evidence.sources_named(tracked.intent.body.classes))
        answers.append(Challenged(own.hex(), key, [each.hex() for each in ids], wrapped, sources))
    return json_answer(answers)


@routes.post("/evidence", answer_named("EvidenceAnswer"))
async def give(at: At, form: EvidenceForm) -> Response:
    """Give an intent new evidence."""
    intent = id_in_form(form.intent, "intent")
    await at.admit(intent)

    def given() -> EvidenceAnswer:
        core = at.core.coalitions.holder(intent, at.core)
        named = evidence.sources_named(tracked_intent(core, intent).intent.body.classes)
        sources = named.intersection(id_in_form(each, "sources") for each in form.sources)
        answered = [id_in_form(each, "challenges") for each in form.challenges]
        written = attestations.attestation(
            core, intent, form.context, sources, answered, form.context_key, form.quoted
        )
        attestations.replace_evidence(core, intent, written, lapsed=filing.wants_asking(core, intent))
        return EvidenceAnswer(written.id.hex())

    return await at.answer(given)
