"""Finds statements about code (reviews and authorships) in the store, and offers them to other members.

Records have only digests. The lists of files come from this node's own steps and reviewers, and never leave the node.

Statements are not in the governance log, so no peer pulls them. The node offers them when they are signed, when a
member connects, and when it defers an ask that lacks a review.

Spec: docs/spec/reviews.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Final, TypeAlias

import msgspec

from comity.attestation.judgement.reviews import is_statement
from comity.node.client.forms import SourcesForm
from comity.node.core.coalitions import BaseCore
from comity.node.store.notes import FileList, KeptSource
from comity.protocol.bodies.execution import Intent, Observation
from comity.protocol.deciding.code_reviews import CODE_REVIEW, assets_of, list_digest
from comity.protocol.limits import RELIED_MAX
from comity.protocol.writing.envelope import SignedRecord
from comity.protocol.writing.identifiers import sha256
from comity.protocol.writing.verified import AnyRecord, VerifiedRecord, only

Lists: TypeAlias = Mapping[str, Mapping[str, str] | None]
"""The lists of a source by their digests. None stands for a list that is in the store."""

SOURCES_KEPT_MAX: Final = 32
"""Sources that are kept for one asset. Previews name many, so those with statements go last."""
STATEMENTS_READ_MAX: Final = 20_000
"""Statements that are read to find the newest: those of a year, if CI signs 50 a day."""


def file_statement(core: BaseCore, record: AnyRecord) -> None:
    """Let `statements_for` find a record if it is a statement about code."""
    if isinstance(record.body, Observation) and is_statement(record, 0):
        for assets in ("", assets_of(record.body)):
            core.store.file_under(_subject(assets), record.id)


def _subject(assets: str) -> bytes:
    """It is longer than any subject in a header, so that a report does not take it for a change of the store."""
    return b"code" + sha256(f"statements about code {assets}".encode())


def statements_for(
    core: BaseCore, assets: str, most: int, member: str | None = None
) -> list[VerifiedRecord[Observation]]:
    """The newest statements with exactly this pattern of assets, or with any if it is empty."""
    statements = core.store.about(_subject(assets), member=member, limit=STATEMENTS_READ_MAX)
    statements.sort(key=lambda statement: (statement.header.at, statement.id), reverse=True)
    return core.holdings.get_all((record.id for record in statements[:most]), Observation)


def offer_statements(core: BaseCore, records: Iterable[AnyRecord], members: Iterable[str]) -> None:
    """Offer those of some records that are statements in force. A member may not have their withdrawal yet."""
    holdings, now = core.holdings, core.clock.now()
    usable = {
        record.id: record.record
        for record in records
        if is_statement(record, now)
        and not holdings.adverse_about({record.id})
        and not any(map(holdings.sets_aside, (record.id, record.authority or b"")))
    }
    core.offer(list(usable.values())[:RELIED_MAX], members)


def offer_lacking(core: BaseCore, vote: SignedRecord, attached: Iterable[SignedRecord]) -> None:
    """If an own vote needs a review, offer the requester the statements about its code that its ask did not bring."""
    if CODE_REVIEW.encode() in (vote.body_bytes or b""):
        brought = {record.id for record in attached}
        for intent in core.holdings.get_all(vote.header.subject, Intent):
            sources = {group.source for group in intent.body.classes if group.source is not None}
            held = (record for source in sorted(sources) for record in core.holdings.about(source))
            offer_statements(core, (record for record in held if record.id not in brought), (intent.member,))


def lists_given(given: SourcesForm) -> dict[str, Lists]:
    """The lists of each asset of a form whose digests were checked."""

    @cache
    def digest(position: int) -> str:
        return list_digest({path: bytes.fromhex(text) for path, text in given.lists[position].items()}).hex()

    return {name: {digest(at): given.lists[at] for at in places} for name, places in given.assets.items()}


def keep_sources(core: BaseCore, given: SourcesForm, assets: Mapping[str, str]) -> None:
    """Keep the lists of sources that are new. `assets` has the whole id for each name of the form that is wanted."""
    store, digests = core.store, given.digests(assets)
    new = [name for name, source in digests.items() if store.find(KeptSource, assets[name], source) is None]
    if not new:
        return
    of_name = lists_given(given.only(new))
    with store.batch():
        for digest, files in {d: files for lists in of_name.values() for d, files in lists.items()}.items():
            if store.find(FileList, digest) is None:
                store.save(FileList(digest, msgspec.json.encode(files)))
        for name, lists in of_name.items():
            kept = store.every(KeptSource, assets[name])
            if len(kept) >= SOURCES_KEPT_MAX:
                last = min(kept, key=lambda source: (bool(store.about(source.source, limit=1)), source.at))
                store.forget(KeptSource, last.asset, last.source)
            named = msgspec.json.encode(list(lists)).decode()
            store.save(KeptSource(assets[name], digests[name], core.clock.now(), named))


def lists_kept(core: BaseCore, asset: str, source: bytes) -> Lists | None:
    """The lists of a source of an asset; None if this node does not know them."""
    kept = core.store.find(KeptSource, asset, source)
    return dict.fromkeys(msgspec.json.decode(kept.lists, type=list[str])) if kept is not None else None


def files_in(core: BaseCore, lists: Lists, without: Iterable[str] = ()) -> dict[str, str]:
    """The digests of the files of a source by their paths, without those of some lists."""
    files: dict[str, str] = {}
    for digest in lists.keys() - set(without):
        kept = core.store.find(FileList, digest) if lists[digest] is None else None
        files |= msgspec.json.decode(kept.files, type=dict[str, str]) if kept else lists[digest] or {}
    return files


def statements_about(core: BaseCore, source: bytes) -> list[VerifiedRecord[Observation]]:
    """The statements about a source, also those that have ended, the newest first."""
    held = [record for record in only(Observation, core.holdings.about(source)) if is_statement(record, 0)]
    return sorted(held, key=lambda statement: (statement.header.at, statement.id), reverse=True)
