"""Finds the terms, offers and questions of pooled queries in a coalition's records, and says if they have ended.

Spec: docs/spec/pooling.md.
"""

from __future__ import annotations

from typing import TypeAlias

from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Policy
from comity.protocol.pooling.records import Offer, PooledQuery, is_answer, offer_named, terms_digest
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.verified import VerifiedRecord

OfferRecord: TypeAlias = VerifiedRecord[Offer]
QuestionRecord: TypeAlias = VerifiedRecord[PooledQuery]


def tables_in_force(holdings: RecordSet) -> dict[str, TableTerms]:
    governance = holdings.governance()
    bundles = governance.bundles if governance is not None else ()
    return {terms.name: terms for bundle in bundles for terms in bundle.policy.tables}


def terms_named(holdings: RecordSet, digest: bytes) -> TableTerms | None:
    """The terms with a digest, in force or not."""
    tables = (terms for policy in holdings.every(Policy) for terms in policy.body.tables)
    return next((terms for terms in tables if terms_digest(terms) == digest), None)


def offers_of(holdings: RecordSet, table: str) -> dict[str, OfferRecord]:
    """By member: its newest offer of a table that it has not withdrawn. The offer may have ended."""
    offers = (offer for offer in holdings.every(Offer) if offer.body.table == table)
    newest: dict[str, OfferRecord] = {}
    for offer in sorted(offers, key=lambda offer: (offer.header.at, offer.id)):
        if offer.member not in holdings.epoch.members:
            continue
        if not is_withdrawn(holdings, offer):
            newest[offer.member] = offer
    return dict(sorted(newest.items()))


def is_withdrawn(holdings: RecordSet, offer: OfferRecord) -> bool:
    return any("revokes" in record.record.kind.traits for record in holdings.adverse_about({offer.id}))


def _describe_kind(record: OfferRecord | QuestionRecord) -> str:
    return "query" if record.header.kind == "question" else "offer"


def why_ended(holdings: RecordSet, record: OfferRecord | QuestionRecord, t: int) -> str:
    """Why an offer or a question is not in force at t; empty if it is."""
    terms = tables_in_force(holdings).get(record.body.table)
    if terms is None or terms_digest(terms) != record.body.terms:
        return (
            f"the table definition of {record.body.table} has changed since the {_describe_kind(record)} was"
            " created"
        )
    if t >= record.body.not_after:
        return f"the {_describe_kind(record)} has expired"
    return ""


def question_behind(
    holdings: RecordSet, made: VerifiedRecord[MaterializationRecord]
) -> QuestionRecord | None:
    """The question of an answer, or of pooled figures. Only the question's coalition has it."""
    intent = holdings.get(made.body.intent, Intent)
    return holdings.get(intent.body.code.digest, PooledQuery) if intent is not None else None


def offer_behind(holdings: RecordSet, version: VerifiedRecord[MaterializationRecord]) -> OfferRecord | None:
    """The offer under which an answer was made; None for any other version."""
    intent = holdings.get(version.body.intent, Intent) if is_answer(version.body.asset) else None
    return holdings.get(offer_named(intent.body.code.revision), Offer) if intent is not None else None


def approvals_under(holdings: RecordSet, offer: OfferRecord | None) -> tuple[str, ...]:
    """The classes of authority that approve each answer under an offer: that of the terms, and the site's own."""
    if offer is None:
        return ()
    terms = terms_named(holdings, offer.body.terms)
    return tuple(sorted(filter(None, {offer.body.approval, terms.approval if terms else None})))
