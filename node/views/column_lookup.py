"""Resolves `ASSET.COLUMN[@PARTITION]` to a column of an asset's latest version, in any of the node's coalitions.

Asset names, column names, and partition keys can all contain dots, so the records decide where a name is split. The
generators run on the worker thread, and yield between batches so that votes don't wait.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass, replace
from typing import Final

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import Version, list_latest_versions
from comity.node.store.head_names import build_head_name
from comity.node.store.rows import Head
from comity.node.views.column_origins import find_column_spelling
from comity.protocol.serialization.name_escaping import escape_column_name, parse_asset_partition

HEADS_PER_BATCH: Final = 500
"""The number of partitions whose write order is looked up before yielding, which takes a few milliseconds."""


@dataclass(frozen=True, slots=True)
class ColumnSubject:
    """A column that a user asked about, escaped as in records.

    Attributes:
        partitions: The number of partitions among which the most recently written one was chosen, or 0 if the user
            specified the partition.
        latest: The partition's latest version and the coalition that has it, or `None` if no version is in effect.
    """

    asset: str
    column: str
    partition: str = ""
    partitions: int = 0
    latest: tuple[CoalitionCore, Version] | None = None

    @property
    def is_recorded(self) -> bool:
        """Whether the latest version's record lists the column as stored or withheld."""
        body = self.latest[1].body if self.latest else None
        return bool(body and find_column_spelling(self.column, (*body.content.columns, *body.withheld)))


def resolve_column(core: CoalitionCore, name: str) -> Generator[None, None, ColumnSubject | None]:
    """Resolve a name to a column, or return `None` if it is an asset or a run, or starts with no known asset."""
    text = parse_asset_partition(name)[0]
    if "." not in text or _is_known_asset(core, resolve_asset_id(core, text)) or _is_known_run(core, name):
        return None
    domain = text.partition("/")[0]
    path_start = len(domain) + 1 if domain in core.coalitions.collect_writer_domains() else 0
    fallback = None
    for dot in reversed([at for at in range(path_start + 1, len(text)) if text[at] == "."]):
        yield
        asset = resolve_asset_id(core, text[:dot])
        if name[dot + 1 :] and _is_known_asset(core, asset):
            subject = yield from _select_partition(core, asset, name[dot + 1 :])
            if subject.is_recorded:
                return subject
            fallback = fallback or subject
    return fallback


def _iter_heads(core: CoalitionCore, asset: str, limit: int = -1) -> Iterator[Head]:
    for name in {asset, build_head_name(asset, get_default_environment(core))}:
        yield from core.store.list_heads(name, coalition=core.coalition, limit=limit)


def _is_known_asset(core: CoalitionCore, asset: str) -> bool:
    return any(
        list(_iter_heads(other, asset, 1))
        or other.store.find_intent_ids(other.coalition, asset=asset, limit=1)
        for other in core.coalitions
    )


def _is_known_run(core: CoalitionCore, name: str) -> bool:
    return any(other.store.find_intent_ids(other.coalition, run=name, limit=1) for other in core.coalitions)


def _select_partition(core: CoalitionCore, asset: str, rest: str) -> Generator[None, None, ColumnSubject]:
    """Resolve `COLUMN[@PARTITION]`. Without a partition, choose the one that was written last."""
    realm = get_default_environment(core)
    partitions = set[str]()
    newest: list[tuple[CoalitionCore, Version]] = []
    for other in list(core.coalitions):
        order: dict[str, int] = {}
        for count, head in enumerate(_iter_heads(other, asset)):
            if count % HEADS_PER_BATCH == 0:
                yield
            order[head.partition] = other.store.get_row_number(head.actuation)
        partitions.update(order)
        for partition in sorted(order, key=order.__getitem__, reverse=True):
            yield
            if versions := list_latest_versions(core, asset, partition, realm):
                newest.append(versions[0])
                break
    subject = ColumnSubject(asset, escape_column_name(rest))
    if newest:
        latest = max(newest, key=lambda pair: pair[1].header.at)
        subject = replace(
            subject, partition=latest[1].body.partition, partitions=len(partitions), latest=latest
        )
    splits = [(rest[:at], rest[at + 1 :]) for at in range(1, len(rest)) if rest[at] == "@"]
    if not splits or subject.is_recorded or partitions == {""}:
        return subject
    column, partition = next((split for split in splits if split[1] in partitions), splits[0])
    versions = list_latest_versions(core, asset, partition, realm)
    return ColumnSubject(asset, escape_column_name(column), partition, latest=next(iter(versions), None))
