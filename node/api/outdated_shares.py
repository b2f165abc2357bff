"""Finds the shared partitions that contain a person whom a list now excludes, so that the owner can replace them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

import trio

from comity.node.access_checks.excluded_people import StaleFilter, evaluate_stale_filters, list_stale_filters
from comity.node.client.problems import LISTED_NAMES_MAX, format_truncated_list
from comity.node.client.share_schemas import ShareState
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import resolve_effective_head
from comity.node.core.service import CoalitionService
from comity.node.derived_state.filter_lists import list_lists_in_use
from comity.node.derived_state.versions import get_version_record
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.rows import Head

BATCH_SIZE: Final = 32
"""The number of versions to trace in one call on the worker thread, during which votes have to wait."""


async def find_outdated_versions(
    service: CoalitionService, home: NodeDirectory, asset: str
) -> list[tuple[StaleFilter, bool]]:
    """Return the result of `evaluate_stale_filters` for each shared partition. Access checks reuse its comparisons."""
    heads = await service.call(_list_shared_heads, service.core, asset)
    stale_filters: list[StaleFilter] = []
    for first in range(0, len(heads), BATCH_SIZE):
        stale_filters += await service.call(
            _list_head_stale_filters, service.core, home, heads[first : first + BATCH_SIZE]
        )
    return await trio.to_thread.run_sync(evaluate_stale_filters, home, stale_filters)


def add_outdated_partitions(state: ShareState, outdated: Sequence[tuple[StaleFilter, bool]]) -> ShareState:
    """Add the partitions that the owner has to materialize again to a share's status."""
    return replace(
        state,
        warnings=[*state.warnings, *describe_outdated_versions(outdated)],
        outdated_partitions=sorted({stale.version.body.partition for stale, _ in outdated}),
        withheld_partitions=sorted(_list_withheld_partitions(outdated)),
    )


def describe_outdated_versions(outdated: Sequence[tuple[StaleFilter, bool]]) -> list[str]:
    """Return a warning for each cause, with the partitions that it affects and how to replace them."""
    withheld = _list_withheld_partitions(outdated)
    by_cause = defaultdict[tuple[str, str], set[str]](set)
    for stale, _ in outdated:
        by_cause[stale.message, stale.advice].add(stale.version.body.partition)

    warnings: list[str] = []
    for (message, advice), partitions in by_cause.items():
        if stopped := sorted(partitions & withheld):
            warnings.append(_format_warning(f"{message} Partners can no longer fetch", stopped, advice))
        if due := sorted(partitions - withheld):
            effect = f"{message} When the grace period ends, partners will be unable to fetch"
            warnings.append(_format_warning(effect, due, advice))
    return warnings


def _list_withheld_partitions(outdated: Iterable[tuple[StaleFilter, bool]]) -> set[str]:
    return {stale.version.body.partition for stale, is_withheld in outdated if is_withheld}


def _format_warning(effect: str, partitions: Sequence[str], advice: str) -> str:
    if not any(partitions):
        return f"{effect} it. {advice or 'Materialize it again.'}"
    keys = format_truncated_list([repr(key) for key in partitions])
    if len(partitions) > LISTED_NAMES_MAX:
        keys += " (see `outdated_partitions` in `comity share --json`)"
    return f"{effect} these partitions: {keys}. {advice or 'Materialize them again.'}"


def _list_shared_heads(core: CoalitionCore, asset: str) -> list[Head]:
    share = core.shares.get(asset)
    if share is None or not list_lists_in_use(core):
        return []
    heads = core.store.list_heads(asset, coalition=core.coalition)
    return [head for head in heads if head.partition not in share.stopped_partitions]


def _list_head_stale_filters(
    core: CoalitionCore, home: NodeDirectory, heads: Iterable[Head]
) -> list[StaleFilter]:
    effective = (resolve_effective_head(core.record_set, head) for head in heads)
    versions = [(core, get_version_record(core, head.actuation)) for head in effective if head is not None]
    return list_stale_filters(core, home, versions)
