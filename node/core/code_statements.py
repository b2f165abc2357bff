"""Finds signed code reviews and declarations of authorship in the store, and sends them to other members.

These records are called *code statements*. They identify code only by its digest. The lists of source files behind the
digests come from this node's own steps and reviewers, and are never sent outside the node.

Code statements are not among the records that other nodes pull regularly, so the node sends them at these times:

- When a statement is signed.
- When a member connects.
- When the node votes to defer a step for lack of a review.

Spec: docs/spec/reviews.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.node.core.coalitions import BaseCore
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.decision_inputs.code_reviews import CODE_REVIEW, get_asset_pattern
from comity.protocol.limits import DEPENDENCY_RECORDS_MAX
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import sha256
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, filter_by_body_type

STATEMENTS_READ_MAX: Final = 20_000
"""The number of statements to read when searching for the newest. It covers a year if CI signs 50 per day."""


def index_code_statement(core: BaseCore, record: AnyRecord) -> None:
    """Index a record if it is a code review or authorship statement, so that `list_code_statements` can find it."""
    if isinstance(record.body, Observation) and is_unexpired_code_statement(record, 0):
        for assets in ("", get_asset_pattern(record.body)):
            core.store.index_under_subject(_build_statement_index_key(assets), record.id)


def _build_statement_index_key(assets: str) -> bytes:
    """Build the key under which the store indexes the code reviews and authorship records for an asset pattern.

    The same index also has keys that are IDs taken from record headers. This key is deliberately longer than any such
    ID. Otherwise, an audit report could mistake the index entry for a sign that someone tampered with the store.
    """
    return b"code" + sha256(f"statements about code {assets}".encode())


def has_code_statements(core: BaseCore) -> bool:
    return bool(core.store.find_by_subject(_build_statement_index_key(""), limit=1))


def list_code_statements(
    core: BaseCore, assets: str, limit: int, member: str | None = None
) -> list[VerifiedRecord[Observation]]:
    """List the newest code review and authorship statements whose asset pattern is exactly `assets`.

    If `assets` is empty, statements with any pattern are included.
    """
    statements = core.store.find_by_subject(
        _build_statement_index_key(assets), member=member, limit=STATEMENTS_READ_MAX
    )
    statements.sort(key=lambda statement: (statement.header.at, statement.id), reverse=True)
    return core.record_set.get_all((record.id for record in statements[:limit]), Observation)


def send_code_statements(core: BaseCore, records: Iterable[AnyRecord], members: Iterable[str]) -> None:
    """Send `members` those `records` that are currently valid code review or authorship statements.

    Withdrawn statements are not sent, because a member may not have received the withdrawal yet.
    """
    record_set = core.record_set
    now = core.clock.now()
    usable = {
        record.id: record.record
        for record in records
        if is_unexpired_code_statement(record, now)
        and not record_set.list_adverse_records({record.id})
        and not any(map(record_set.is_distrusted_after_restore, (record.id, record.authority or b"")))
    }
    core.send_records(list(usable.values())[:DEPENDENCY_RECORDS_MAX], members)


def send_missing_code_statements(
    core: BaseCore, vote: SignedRecord, attached: Iterable[SignedRecord]
) -> None:
    """Send an intent's requester the code reviews that it may lack, if this node's vote demands a code review.

    This node sends the reviews that it has for the intent's code, except those that the requester attached to its vote
    request. Declarations of authorship for the same code are sent too.
    """
    if CODE_REVIEW.encode() in (vote.body_bytes or b""):
        attached_ids = {record.id for record in attached}
        for intent in core.record_set.get_all(vote.header.subject, Intent):
            sources = {group.source for group in intent.body.classes if group.source is not None}
            statements = (
                record for source in sorted(sources) for record in core.record_set.list_by_subject(source)
            )
            send_code_statements(
                core, (record for record in statements if record.id not in attached_ids), (intent.member,)
            )


def find_statements_for_source(core: BaseCore, source: bytes) -> list[VerifiedRecord[Observation]]:
    """Return the review and authorship statements about a source code digest, newest first, including expired ones."""
    statements = [
        record
        for record in filter_by_body_type(Observation, core.record_set.list_by_subject(source))
        if is_unexpired_code_statement(record, 0)
    ]
    return sorted(statements, key=lambda statement: (statement.header.at, statement.id), reverse=True)
