"""Looks up the table definitions (terms), offers, and queries of pooled queries, and checks if they are active.

Spec: docs/spec/pooling.md.
"""

from __future__ import annotations

from typing import TypeAlias

from comity.attestation.state_machines.record_set import RecordSet
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.governance import Policy
from comity.protocol.pooling.records import (
    Offer,
    PooledQuery,
    compute_terms_digest,
    is_site_response_asset,
    parse_offer_id,
)
from comity.protocol.pooling.terms import TableTerms
from comity.protocol.serialization.verified import VerifiedRecord

OfferRecord: TypeAlias = VerifiedRecord[Offer]
PooledQueryRecord: TypeAlias = VerifiedRecord[PooledQuery]


def get_current_pool_tables(record_set: RecordSet) -> dict[str, TableTerms]:
    governance = record_set.get_governance()
    bundles = governance.policies if governance is not None else ()
    return {terms.name: terms for bundle in bundles for terms in bundle.policy.tables}


def find_terms_by_digest(record_set: RecordSet, digest: bytes) -> TableTerms | None:
    """Return the pooled table definition with `digest` from any policy, current or not, or `None` if not found."""
    tables = (terms for policy in record_set.list_by_type(Policy) for terms in policy.body.tables)
    return next((terms for terms in tables if compute_terms_digest(terms) == digest), None)


def get_latest_offers(record_set: RecordSet, table: str) -> dict[str, OfferRecord]:
    """Return each member's newest offer of `table` that it hasn't withdrawn, even if that offer has expired."""
    offers = (offer for offer in record_set.list_by_type(Offer) if offer.body.table == table)
    newest: dict[str, OfferRecord] = {}
    for offer in sorted(offers, key=lambda offer: (offer.header.at, offer.id)):
        if offer.member not in record_set.epoch.members:
            continue
        if not is_withdrawn(record_set, offer):
            newest[offer.member] = offer
    return dict(sorted(newest.items()))


def is_withdrawn(record_set: RecordSet, offer: OfferRecord) -> bool:
    return any(
        "revokes" in record.record.kind.traits for record in record_set.list_adverse_records({offer.id})
    )


def _describe_kind(record: OfferRecord | PooledQueryRecord) -> str:
    return "query" if record.header.kind == "question" else "offer"


def explain_why_inactive(record_set: RecordSet, record: OfferRecord | PooledQueryRecord, t: int) -> str:
    """Return why an offer or a pooled query is no longer valid at time `t`, or an empty string if it is valid."""
    terms = get_current_pool_tables(record_set).get(record.body.table)
    if terms is None or compute_terms_digest(terms) != record.body.terms:
        return (
            f"the table definition of {record.body.table} has changed since the {_describe_kind(record)} was"
            " created"
        )
    if t >= record.body.not_after:
        return f"the {_describe_kind(record)} has expired"
    return ""


def find_originating_query(
    record_set: RecordSet, materialization: VerifiedRecord[MaterializationRecord]
) -> PooledQueryRecord | None:
    """Return the pooled query that produced a site response or a combined result, or `None` if it isn't known.

    Only the coalition in which the query was sent has its record.
    """
    intent = record_set.get(materialization.body.intent, Intent)
    return record_set.get(intent.body.code.digest, PooledQuery) if intent is not None else None


def find_originating_offer(
    record_set: RecordSet, version: VerifiedRecord[MaterializationRecord]
) -> OfferRecord | None:
    """Return the offer under which a site's response to a pooled query was written, or `None` for other versions."""
    intent = (
        record_set.get(version.body.intent, Intent) if is_site_response_asset(version.body.asset) else None
    )
    return record_set.get(parse_offer_id(intent.body.code.revision), Offer) if intent is not None else None


def list_required_approvals(record_set: RecordSet, offer: OfferRecord | None) -> tuple[str, ...]:
    """Return the authority classes that must approve each response that a site sends to a pooled query.

    The policy's definition of the pooled table can require one class, and the site's offer of that table can require
    another.
    """
    if offer is None:
        return ()
    terms = find_terms_by_digest(record_set, offer.body.terms)
    return tuple(sorted(filter(None, {offer.body.approval, terms.approval if terms else None})))
