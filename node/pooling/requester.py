"""The asker's node: it signs a question, and fetches each site's answer for the step that pools them.

The node keeps no answer of a partner. So each use of an answer is cleared by its site again.
"""

from __future__ import annotations

import base64
from functools import partial
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.bundles.exporting import export_bundle
from comity.attestation.state_machines.pooling import (
    QuestionRecord,
    approvals_under,
    offer_behind,
    offers_of,
    question_behind,
    tables_in_force,
)
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.access_checks.authorization import clear
from comity.node.access_checks.request import AccessRequest, permits_of
from comity.node.client.pool_schemas import (
    CollectRequest,
    CollectResponse,
    PooledQueryRequest,
    PooledResultRequest,
)
from comity.node.client.problems import RequestRefusedError, id_in_form
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.service import PULL_TIMEOUT_S, CoalitionService
from comity.node.derived_state.pooled_queries import own_asset, own_versions, questions, why_not_asked
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.step_responses import PERMITTED
from comity.node.derived_state.versions import held_version, with_twins
from comity.node.intents.deciding import decisions
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults, credential_of
from comity.node.intents.drafting.purposes import common_purpose, require_purpose
from comity.node.intents.execution.sidecars import admit_sidecar
from comity.node.messages.escaping import visible
from comity.node.messages.validation_errors import misfit
from comity.node.node_dir import pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.pooling.site import Site
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.errors import DecodeError, LocalProtocolError, VerificationError
from comity.protocol.exchange.frames import SiteQueryFrame, SiteResponseFrame, decode_answer, encode_frame
from comity.protocol.pooling.records import (
    ANSWERS,
    POOLED,
    QUESTION_S_MAX,
    PooledQuery,
    asset_of,
    terms_digest,
)
from comity.protocol.serialization.identifiers import member_of

LEFT_S_MIN: Final = 600
"""A question that ends sooner is asked anew."""
_BEST_FIRST: Final = ("answered", "working", "declined", "waits")


def _refused(message: str, hint: str = "") -> RequestRefusedError:
    return RequestRefusedError("question_refused", message, 409, hint)


def ask(core: CoalitionCore, form: PooledQueryRequest, defaults: StepDefaults) -> QuestionRecord:
    """Sign a question, unless an equal one is open for exactly these sites.

    Raises:
        Refused: `question_refused`, or the credential or the purpose is wrong.
    """
    offering, now = list(offers_of(core.holdings, form.table)), core.clock.now()
    if not offering:
        raise _refused(
            f"No site offers the table {form.table}.",
            f"A site can offer it by running: comity offer FILE --as {form.table}",
        )
    if others := set(form.sites).difference(offering):
        raise _refused(f"{min(others)} does not offer {form.table}. It is offered by: {', '.join(offering)}.")
    credential = credential_of(
        core, StepRequest("", "", "", "", "", [], credential=form.credential), defaults
    )
    purpose, _ = common_purpose([core], form.purpose, defaults.purpose)
    require_purpose(core, purpose, credential.body)
    terms = terms_digest(tables_in_force(core.holdings)[form.table])
    sites = tuple(sorted(set(form.sites or offering)))
    expires = now + QUESTION_S_MAX
    body = PooledQuery(
        NO_SALT, form.table, terms, form.sql, purpose, credential.id, sites, expires, fixed_sites=True
    )
    earlier = questions(core, since=now + LEFT_S_MIN - QUESTION_S_MAX, asker=core.identity.member)
    question = next((asked for asked in earlier if _is_same_question(asked.body, body)), None)
    try:
        question = question or core.identity.author.write_verified(core.holdings.directory, body, now)
    except (LocalProtocolError, DecodeError) as exc:
        raise RequestRefusedError("form_invalid", misfit(exc), 422) from exc
    if reason := why_not_asked(core, question):
        raise _refused(f"Cannot submit the query: {reason}.")
    if core.read_audit_mode().covers(own_asset(core, question, POOLED)):
        raise _refused(
            f"{POOLED}/** is in audit mode, but pooling site responses requires a permit. Pooled query"
            " results are stored under that pattern, so end audit mode for it first."
        )
    core.publish([question.record], durable=True)
    return question


def _is_same_question(earlier: PooledQuery, new: PooledQuery) -> bool:
    fields = ("terms", "sql", "purpose", "credential", "sites")
    return all(getattr(earlier, name) == getattr(new, name) for name in fields)


def own_question(core: CoalitionCore, question: str) -> QuestionRecord:
    asked = core.holdings.get(id_in_form(question, "question"), PooledQuery)
    if asked is None or asked.member != core.identity.member:
        raise RequestRefusedError(
            "not_found", f"Your organization has no query with the ID {question[:16]}.", 404
        )
    return asked


async def collect(
    service: CoalitionService, site: Site, question: QuestionRecord, form: CollectRequest
) -> CollectResponse:
    """Ask a site for its answer. Only a permitted step that reads the answer gets its file."""
    core, epoch = service.core, await service.call(lambda: service.core.holdings.epoch)
    absent = sorted(epoch.members.keys() - service.connected() - {core.identity.member})
    if form.site in absent:
        return CollectResponse("offline")
    if len(epoch.members) - len(absent) < epoch.quorum:
        reason = (
            f"no quorum: {epoch.quorum} of {len(epoch.members)} members must vote, and these are offline:"
            f" {', '.join(absent)}"
        )
        return CollectResponse("waits", reason)
    request = await service.call(_request, core, question, form)
    if form.site == core.identity.member:
        replies = [await site.reply(service, form.site, request)]
    else:
        # Only one node of a site has the table.
        nodes = sorted(node for node in service.connected_nodes() if member_of(node) == form.site)
        replies = [reply for node in nodes if (reply := await _reply_of(service, node, request))]
    if not replies:
        return CollectResponse("offline")
    reply = min(replies, key=lambda reply: _BEST_FIRST.index(reply.state))
    if (reply.state, reply.reason) == ("waits", ""):
        return CollectResponse("waits", await service.call(_likely_wait_reason, core, question, form.site))
    if reply.state != "answered":
        return CollectResponse(reply.state, visible(reply.reason))
    return await service.call(_admit_answer, core, question, form, reply)


def _likely_wait_reason(core: CoalitionCore, question: QuestionRecord, site: str) -> str:
    """A site does not say why it waits. Its offer may."""
    approvals = approvals_under(core.holdings, offers_of(core.holdings, question.body.table).get(site))
    return (
        "each response must be approved by a person at the site"
        if approvals
        else "the site's operator can see the reason by running `comity offer`"
    )


async def _reply_of(
    service: CoalitionService, node: str, request: SiteQueryFrame
) -> SiteResponseFrame | None:
    try:
        reply = decode_answer(await service.ask_peer(node, encode_frame(request), 3 * PULL_TIMEOUT_S) or b"")
    except DecodeError:
        return None
    return reply if isinstance(reply, SiteResponseFrame) else None


def _request(core: CoalitionCore, question: QuestionRecord, form: CollectRequest) -> SiteQueryFrame:
    pooled = next(own_versions(core, question, POOLED), None)
    read = core.holdings.get_all(pooled.body.inputs if pooled is not None else (), MaterializationRecord)
    records = (*reversed(list(chain_of(question.body.credential, core.holdings))), question)
    return SiteQueryFrame(
        question.id,
        tuple(record.record.encoded() for record in records),
        pooled=next((answer.id for answer in read if answer.member == form.site), None),
        again=bool(form.intent),
    )


def _admit_answer(
    core: CoalitionCore, question: QuestionRecord, form: CollectRequest, reply: SiteResponseFrame
) -> CollectResponse:
    asset = asset_of(form.site, ANSWERS, question.body.table, core.coalition, question.id)
    try:
        answer = core.holdings.get(
            admit_sidecar(core, base64.b64encode(reply.sidecar).decode()), MaterializationRecord
        )
    except DecodeError:
        answer = None
    if answer is None or answer.body.asset != asset:
        return CollectResponse("declined", "the site's response did not include its materialization record")
    offer = offer_behind(core.holdings, answer)
    if offer is None:
        return CollectResponse("working", "this node has not received the site's offer yet")
    cut = offer.body.cut
    if not form.intent:
        return CollectResponse("answered", asset=asset, cut=cut)
    intent = id_in_form(form.intent, "intent")
    if decisions.answer(core, intent).outcome not in PERMITTED:
        raise RequestRefusedError("not_permitted", "The intent has no permit.")
    permits = permits_of(core, intent)
    if not any(answer.id in held.intent.body.inputs() for held in permits):
        return CollectResponse("waits", "the permit covers a different version of the site's response")
    clear(AccessRequest("extract", core, [(core, answer)], permits))
    return CollectResponse("answered", asset=asset, file=reply.file, cut=cut)


def keep_pooled(
    core: CoalitionCore, home: NodeDirectory, form: PooledResultRequest
) -> tuple[CoalitionCore, VersionRecord]:
    """Keep the file of pooled figures. Returns their record in the question's coalition."""
    version = id_in_form(form.version, "version")
    core = core.coalitions.holder(version, core)
    for holder, twin in with_twins(core, held_version(core, version)):
        question = question_behind(holder.holdings, twin)
        if question is None or twin.body.asset != own_asset(holder, question, POOLED):
            continue
        if form.file is not None:
            if (form.file.digest, form.file.is_sealed) != (twin.body.content.digest, bool(twin.body.seal)):
                raise RequestRefusedError(
                    "form_invalid",
                    "The request field `file` does not match the version's record. Its digest or its"
                    " encryption status is different.",
                    422,
                )
            pool_files.keep_figures(home, twin.id, pool_files.StoredStatistics(form.file))
        return holder, twin
    raise RequestRefusedError(
        "not_found", "This version is not the result of a pooled query by your organization.", 404
    )


def bundle_of(core: CoalitionCore, pooled: VersionRecord) -> bytes:
    """The records for the proof of pooled figures."""
    answers = core.holdings.get_all(pooled.body.inputs, MaterializationRecord)
    offers = map(partial(offer_behind, core.holdings), answers)
    targets = filter(None, (pooled, question_behind(core.holdings, pooled), *answers, *offers))
    try:
        return export_bundle((record.id for record in targets), core.holdings).encoded()
    except VerificationError as exc:
        raise RequestRefusedError(
            "lineage_incomplete", str(exc), 409, "Try again when all sites are online."
        ) from exc
