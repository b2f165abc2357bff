"""The routes for readers: the state of the node, decisions with their reasons, versions, and proofs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeAlias

import msgspec
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.requests import Request
from starlette.responses import Response

from comity.node.api.context import (
    CODE_S,
    FETCH_S,
    At,
    In,
    PageRole,
    RecordId,
    RequestContext,
    id_of,
    in_turns,
    json_answer,
    routes_for,
)
from comity.node.api.metrics_routes import PATH
from comity.node.api.openapi import answer_named, content_of, list_named
from comity.node.api.operations import Made
from comity.node.client.selections import LEFT_OUT, LEFT_OUT_MAX, LIMIT_MAX, NEXT, Listed, Selection
from comity.node.coalition import proposing
from comity.node.core.core import Core
from comity.node.core.statements import statement_shown
from comity.node.facts import targets
from comity.node.views import lineage as ancestry
from comity.node.views import lists
from comity.node.views import node_state as views
from comity.node.views import owner_statements as owner_words
from comity.node.views import uses as asset_uses
from comity.node.views import vote_workings as workings
from comity.node.views.departures import departure
from comity.node.views.member_problems import undecidable
from comity.node.views.observations import report as observation_report
from comity.node.views.version_reports import said_of
from comity.node.views.why import why
from comity.protocol.identifiers import DIGEST_BYTES
from comity.protocol.limits import INT_MAX

if TYPE_CHECKING:
    from comity.node.client.governance_answers import PageLink
    from comity.node.client.reason_answers import DecisionWorkings

routes = routes_for("reader")
metrics_routes = routes_for("reader", prefix="")

Time: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]
BUNDLE_TYPE: Final = "application/vnd.comity.bundle.v1+msgpack"
_HEADERS: Final = {
    NEXT: {
        "description": "Set if the answer leaves entries out: the value of `before` for the next page.",
        "schema": {"type": "string"},
    },
    LEFT_OUT: {
        "description": "How many entries are left out, if the node has counted them. "
        f"{LEFT_OUT_MAX + 1} means that there are more than {LEFT_OUT_MAX}.",
        "schema": {"type": "integer"},
    },
}


def _page_named(name: str) -> dict[int, dict[str, Any]]:
    """The response of a route that answers with one page of a list."""
    found = list_named(name)
    found[200]["headers"] = _HEADERS
    return found


def _said(text: str) -> msgspec.Meta:
    return msgspec.Meta(description=text)


async def _selection(
    since: Annotated[int, msgspec.Meta(ge=0, le=INT_MAX, description="Only entries from this time on.")] = 0,
    before: Annotated[
        str, _said(f"Only entries before this time, or the value of `{NEXT}` for the next page.")
    ] = "",
    asset: Annotated[str, _said("Only entries about assets that match. Own assets need no member.")] = "",
    class_: Annotated[
        str,
        _said("Only entries about this data class; of credentials and revocations, this authority class."),
    ] = "",
    outcome: Annotated[str, _said("Only entries with this outcome, standing or state.")] = "",
    person: Annotated[str, _said("Only entries of this person or agent: the SPIFFE id, or its end.")] = "",
    member: Annotated[str, _said("Only entries of this member.")] = "",
    limit: Annotated[
        int, msgspec.Meta(ge=0, le=LIMIT_MAX, description="The most entries; 0 for the usual number.")
    ] = 0,
) -> Selection:
    return Selection(since, before, asset, class_, outcome, person, member, limit)


Chosen: TypeAlias = Annotated[Selection, Made(_selection)]
"""The parameter by which a route gets the selection."""


async def _listed(
    at: RequestContext, entries: Callable[[Core, Selection], Listed], chosen: Selection
) -> Response:
    """Answer with one page of a list."""
    page = await at.service.call(partial(entries, at.core, chosen))
    answer = json_answer(page.rows)
    if page.next:
        answer.headers[NEXT] = page.next
    if page.left_out:
        answer.headers[LEFT_OUT] = str(page.left_out)
    return answer


@routes.get(
    "/status", responses=answer_named("NodeStatus"), summary="The state of the node and its connections"
)
async def status(at: In) -> Response:
    connected, seen = at.service.connected(), at.surroundings.seen()
    return await at.answer(partial(views.status, at.core, connected, at.surroundings.listens(), seen))


@routes.get(
    "/coalition", responses=answer_named("Coalition"), summary="The members of the coalition and its rules"
)
async def coalition(at: In) -> Response:
    return await at.answer(partial(views.coalition, at.core, at.surroundings.addresses()))


@routes.get(
    "/credentials", responses=_page_named("CredentialEntry"), summary="The credentials that this node holds"
)
async def credentials(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.credentials, chosen)


@routes.get(
    "/revocations",
    responses=_page_named("RevocationEntry"),
    summary="The newest revocations, and which members have acknowledged them",
)
async def taken_back(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.revocations, chosen)


@routes.get("/intents", responses=_page_named("IntentSummary"), summary="The newest intents")
async def intents(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.intents, chosen)


@routes.get(
    "/intents/{intent}",
    responses=answer_named("IntentDetails"),
    summary="One intent, with votes, causes and needs",
)
async def intent(at: In, intent: RecordId) -> Response:
    shown = await at.service.call(partial(views.intent, at.core, await at.held(id_of(intent))))
    return json_answer(shown | await statement_shown(at.service, id_of(intent)))


@routes.get("/decisions", responses=_page_named("DecisionSummary"), summary="The newest permits and refusals")
async def decisions(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.decisions, chosen)


@routes.get(
    "/decisions/{decision}",
    responses=answer_named("DecisionDetails"),
    summary="One decision, or the newest decision on an intent",
)
async def decision(at: In, decision: RecordId) -> Response:
    return await at.answer(partial(views.decision, at.core, id_of(decision)))


@routes.get(
    "/workings/{named}",
    responses=answer_named("DecisionWorkings"),
    summary="How the votes of a decision or an intent, or one vote, came about",
)
async def workings_of(at: In, named: RecordId) -> Response:
    return json_answer(await _workings(at, id_of(named)))


@routes.get(
    "/waiting", responses=_page_named("WaitingIntent"), summary="Everything that waits, and what would help"
)
async def waiting(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.waiting, chosen)


@routes.get("/records/{record}", responses=answer_named("RecordDetails"), summary="One record, decoded")
async def record(at: In, record: RecordId) -> Response:
    return await at.answer(partial(views.record, at.core, await at.held(id_of(record))))


@routes.get(
    "/proposals",
    responses=list_named("EpochProposal"),
    summary="The proposals of the next epoch, with who has signed them",
)
async def proposals(at: In) -> Response:
    return await at.answer(partial(proposing.proposals, at.core))


@routes.get(
    "/departures/{member}",
    responses=answer_named("Departure"),
    summary="The data, credentials and intents that are concerned if a member leaves",
)
async def departures(at: In, member: str) -> Response:
    return await at.answer(partial(departure, at.core, member))


@routes.get(
    "/transitions",
    responses=_page_named("TransitionEntry"),
    summary="Statements by which owners release data or allow a lower trust tier",
)
async def transitions(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.transitions, chosen)


@routes.get(
    "/releases",
    responses=_page_named("ReleaseEntry"),
    summary="The agreements to copies for partners, and the copies that wait for one",
)
async def copies_agreed(at: In, chosen: Chosen) -> Response:
    return await _listed(at, lists.releases, chosen)


@routes.get(
    "/ids/{beginning}",
    responses=list_named("NamedRecord"),
    summary="The records whose id begins with these digits",
)
async def ids(at: At, beginning: str) -> Response:
    return await at.answer(
        lambda: [found for core in at.core.coalitions for found in targets.ids_from(core, beginning)]
    )


@routes.get(
    "/lineage/{name:path}",
    responses=answer_named("Lineage", "PartitionList"),
    summary="The lineage of an asset or a version",
)
async def lineage(at: In, name: str, chosen: Chosen, partition: str | None = None) -> Response:
    slots = await at.service.call(partial(targets.slots_of, at.core, name)) if partition is None else []
    if len(slots) > 1:
        return await at.answer(partial(ancestry.partitions, at.core, slots))
    target = await at.brought(name, partition)
    return await at.answer(partial(lists.lineage, at.core, target, chosen))


@routes.get(
    "/bundles/{name:path}",
    summary="A bundle that anybody can verify",
    responses={200: {"content": {BUNDLE_TYPE: {}}}},
)
async def bundle(at: In, name: str, partition: str | None = None) -> Response:
    target = await at.brought(name, partition)
    data = await at.service.call(partial(ancestry.bundle, at.core, target))
    return Response(data, media_type=BUNDLE_TYPE)


@routes.get(
    "/verifications/{name:path}",
    responses=answer_named("VersionReports"),
    summary="The reports for and against a version",
)
async def said(at: In, name: str, partition: str | None = None) -> Response:
    target = await at.brought(name, partition)
    return await at.answer(partial(said_of, at.core, target))


@routes.get(
    "/why/{name:path}",
    responses=answer_named("Reasons"),
    summary="The intents behind a run, an asset or an id, with their decisions",
)
async def because(at: In, name: str) -> Response:
    named = _whole_id(name)
    if named is not None:
        await at.held(named)
    found = await at.service.call(partial(why, at.core, name))
    if apart := await at.service.call(partial(undecidable, at.core, at.surroundings.seen())):
        found["undecidable"] = apart
    return json_answer(found)


@routes.get(
    "/uses/{name:path}",
    responses=answer_named("AssetUses"),
    summary="The uses of an asset with their purposes, and the copies that partners got",
)
async def uses(at: In, name: str, since: Time = 0, before: Time = INT_MAX) -> Response:
    period = asset_uses.Period(since, before)
    return json_answer(await in_turns(at.service, asset_uses.uses(at.core, name, period)))


@routes.get(
    "/made-from/{name:path}",
    responses=answer_named("AssetsMade"),
    summary="The assets that were made from an asset, directly or through several steps",
)
async def made_from(at: In, name: str, since: Time = 0, before: Time = INT_MAX) -> Response:
    period = asset_uses.Period(since, before)
    return json_answer(await in_turns(at.service, asset_uses.made_from(at.core, name, period)))


@routes.get(
    "/observations",
    responses=answer_named("ObservationReport"),
    summary="How steps under observation would have been decided",
)
async def observations(at: In, pattern: str = "", since: Annotated[int, msgspec.Meta(ge=0)] = 0) -> Response:
    return await at.answer(partial(observation_report, at.core, pattern, since))


@routes.get(
    "/owner-policies",
    responses=list_named("OwnerPolicyEntry"),
    summary="How owners consent to the use of their data",
)
async def consents(at: In) -> Response:
    return await at.answer(partial(owner_words.owner_policies, at.core))


@routes.post(
    "/page-links",
    responses=answer_named("PageLink"),
    summary="A link that lets one browser into the web page, once",
)
async def page_link(at: At, request: Request) -> Response:
    role: PageRole = "operator" if request.scope["state"]["role"] == "operator" else "reader"
    made: PageLink = {"link": at.surroundings.page_link(role), "role": role, "seconds": int(CODE_S)}
    return json_answer(made)


@metrics_routes.get(
    PATH,
    summary="The metrics of the node, for Prometheus",
    responses={200: content_of(CONTENT_TYPE_LATEST, {"type": "string"})},
)
async def metrics(at: At) -> Response:
    return Response(await at.surroundings.facts.text(), media_type=CONTENT_TYPE_LATEST)


def _whole_id(name: str) -> bytes | None:
    """The id, if a name is a whole id. Another member may hold the record."""
    try:
        found = bytes.fromhex(name)
    except ValueError:
        return None
    return found if len(found) == DIGEST_BYTES else None


async def _workings(at: RequestContext, named: bytes) -> DecisionWorkings:
    """The workings of votes. Missing records are fetched from members that are online.

    Each working is a call of its own. A request for a vote then waits for one judgement, not for all.
    """
    core, service = at.core, at.service
    await service.bring(partial(workings.missing_for, core, named), FETCH_S)
    found = await service.call(partial(workings.round_of, core, named))
    return {
        "intent": found.intent.hex(),
        "decision": found.decision.hex() if found.decision is not None else "",
        "votes_missing": [vote.hex() for vote in found.lost],
        "workings": [await service.call(partial(workings.working_of, core, group)) for group in found.groups],
    }
