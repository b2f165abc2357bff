"""Offers, questions and figures, as commands and the page list them. Functions of the core."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import islice
from typing import Final

from comity.attestation.authority.authoring import NO_SALT
from comity.attestation.state_machines.pooling import (
    OfferRecord,
    QuestionRecord,
    approvals_under,
    offers_of,
    tables_in_force,
    why_ended,
)
from comity.attestation.state_machines.releases import recipients
from comity.node.access_checks.authorization import clear
from comity.node.access_checks.request import AccessRequest
from comity.node.agents.result_rows import figures_in
from comity.node.client.pool_schemas import OfferedTable, OfferEntry, OwnOffer, PooledQueryEntry
from comity.node.client.problems import RequestRefusedError, join_sentences
from comity.node.client.runner_pipe import JobResult
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.pooled_queries import own_asset, own_versions, questions
from comity.node.derived_state.versions import held_version
from comity.node.node_dir import pool_files
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.pooling import site_responses
from comity.node.pooling.site_responses import ResponseStatus
from comity.protocol.bodies.execution import ShareRelease
from comity.protocol.pooling.display_tables import DisplayTable
from comity.protocol.pooling.records import ANSWERS, POOLED, Offer, is_answer

IN_ONE_TURN: Final = 16
"""Questions that are read before other work gets its turn."""


def offered_tables(core: CoalitionCore) -> list[OfferedTable]:
    return [
        OfferedTable(
            core.coalition.hex(),
            core.name,
            terms,
            [_offer_entry(core, offer) for offer in offers_of(core.holdings, name).values()],
            sorted(core.holdings.epoch.members.keys() - {core.identity.member}),
        )
        for name, terms in tables_in_force(core.holdings).items()
    ]


def _offer_entry(core: CoalitionCore, offer: OfferRecord) -> OfferEntry:
    body = offer.body
    of_site = (earlier for earlier in core.holdings.every(Offer) if earlier.member == offer.member)
    losses = (earlier for earlier in of_site if earlier.body.forgets and earlier.body.memory == body.memory)
    return OfferEntry(
        offer=offer.id.hex(),
        site=offer.member,
        until=body.not_after,
        least_group=body.least_group,
        approvals=list(approvals_under(core.holdings, offer)),
        askers=list(body.askers),
        lacks=list(body.lacks),
        ended=why_ended(core.holdings, offer, core.clock.now()),
        loss_accepted=max((loss.header.at for loss in losses), default=0),
        cut=body.cut,
    )


def failure_of(done: JobResult) -> str:
    """Why a job has failed, for the site's own people."""
    return join_sentences(done.message, done.private)


def own_offer(core: CoalitionCore, home: NodeDirectory, offer: OfferRecord, checked: JobResult) -> OwnOffer:
    form, table = pool_files.form_of(home, offer.id), offer.body.table
    problems = [*filter(None, [failure_of(checked)]), *checked.misfits]
    if checked.lacks_memory:
        leaves = "no responses are sent" if offer.body.cut else "only count ranges are sent"
        problems.append(
            f"The history of earlier responses is lost, is full, or does not match these rows, so {leaves}."
            f" To continue without it, run: comity offer --accept-loss {table}"
        )
    source = (form.asset or form.file) if form is not None else ""
    entry = _offer_entry(core, offer)
    rows, persons = checked.rows_made, checked.persons
    offered = OwnOffer(table, core.name, source, entry, problems, rows, persons, form, checked.assumptions)
    return replace(
        offered,
        waiting_rows=checked.waiting_rows,
        figures_held=checked.figures_held,
        figures_max=checked.figures_max,
    )


def question_entries(
    core: CoalitionCore,
    home: NodeDirectory,
    failures: Mapping[bytes, ResponseStatus],
    limit: int,
    beginning: str = "",
) -> Iterator[list[PooledQueryEntry] | None]:
    """The newest questions whose ids have a beginning. Yields None in between, so that other work gets its turn."""
    entries: list[PooledQueryEntry] = []
    for question in islice(
        (asked for asked in questions(core) if asked.id.hex().startswith(beginning)), limit
    ):
        entry = question_entry(core, question)
        if core.identity.member in question.body.sites:
            entry = _with_answer(core, home, question, entry, failures.get(question.id))
        if beginning and (kept := pool_files.figures_of(home, bytes.fromhex(entry.answer))):
            entry = replace(entry, withheld=kept.withheld)
        entries.append(entry)
        if len(entries) % IN_ONE_TURN == 0:
            yield None
    yield entries


def question_entry(core: CoalitionCore, question: QuestionRecord) -> PooledQueryEntry:
    body, is_own = question.body, question.member == core.identity.member
    pooled = next(own_versions(core, question, POOLED), None)
    return PooledQueryEntry(
        question=question.id.hex(),
        coalition=core.coalition.hex(),
        coalition_name=core.name,
        at=question.header.at,
        asker=question.member,
        table=body.table,
        sql=body.sql,
        purpose=body.purpose,
        credential=body.credential.hex(),
        sites=list(body.sites),
        pooled_asset=own_asset(core, question, POOLED) if is_own else "",
        pooled=pooled.id.hex() if pooled is not None else "",
    )


def _with_answer(
    core: CoalitionCore,
    home: NodeDirectory,
    question: QuestionRecord,
    entry: PooledQueryEntry,
    failure: ResponseStatus | None,
) -> PooledQueryEntry:
    left = [answer.id.hex() for answer in site_responses.versions_left(core, question)]
    newest = next((answer.id.hex() for answer in own_versions(core, question)), "")
    standing = failure or (
        ResponseStatus("left") if newest in left else site_responses.standing_of(core, home, question)
    )
    asset = own_asset(core, question, ANSWERS)
    return replace(
        entry, state=standing.state, reason=standing.reason, answer_asset=asset, answer=newest, left=left
    )


def figures_of(core: CoalitionCore, home: NodeDirectory, version: bytes) -> DisplayTable:
    """The figures that this organization has pooled, or those of an own answer that has left.

    Raises:
        Refused: there are none, or they are invalidated or out of date.
    """
    core = core.coalitions.holder(version, core)
    record = held_version(core, version)
    if is_answer(record.body.asset) and not recipients(core.holdings, record):
        raise RequestRefusedError(
            "look_refused",
            "This response has not been sent, so only an approver can view it.",
            hint="An approver can view it with `comity release show`.",
        )
    cleared = clear(AccessRequest("check", core, [(core, record)]))
    return figures_in(cleared, home, ShareRelease(NO_SALT, to=core.identity.node, role="check"))
