"""Builds the Why tab's answer for a column, fetching the records on its path that only partners have."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterator
from dataclasses import asdict
from functools import partial
from typing import Final

import trio

from comity.node.api.context import run_generator_incrementally
from comity.node.core.core import CoalitionCore
from comity.node.core.service import CoalitionService
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.inspections import find_asset_inspection, find_inspection
from comity.node.views.column_lookup import ColumnSubject, resolve_column
from comity.node.views.column_paths import ColumnTracer, PathColumn
from comity.node.views.stored_data import list_partition_warnings
from comity.node.web_ui.ancestors import LISTED_ITEMS_MAX, Json
from comity.protocol.serialization.name_escaping import unescape_column_name

FETCH_S: Final = 1.0
"""How long a request keeps fetching records from partners. After that, the page says which records are missing."""


async def build_column_view(service: CoalitionService, name: str) -> Json:
    """Return the path of the column `ASSET.COLUMN[@PARTITION]`, or `None` if `name` isn't a known asset's column."""
    subject = await _run_to_completion(service, resolve_column(service.core, name))
    if subject is None:
        return None
    tracer = ColumnTracer()
    deadline = None
    while subject.latest is not None:
        tracer = ColumnTracer()
        await _run_to_completion(service, tracer.trace(*subject.latest, subject.column))
        deadline = deadline or trio.current_time() + FETCH_S
        if not await _fetch_missing_records(service, tracer, deadline):
            break
    view = await service.call(_describe_subject, service.core, subject)
    return view | {"columns": list(map(_describe_column, tracer.columns.values()))}


async def _run_to_completion[T](service: CoalitionService, generator: Generator[None, None, T]) -> T:
    def yield_result() -> Iterator[tuple[T] | None]:
        result = yield from generator
        yield (result,)

    return (await run_generator_incrementally(service, yield_result()))[0]


async def _fetch_missing_records(service: CoalitionService, tracer: ColumnTracer, deadline: float) -> bool:
    """Request each missing record only in the coalition that refers to it, and return whether any arrived."""
    has_new_records = False
    for other in (service, *service.other_services):
        if other.core in tracer.missing and (seconds := deadline - trio.current_time()) > 0:
            list_missing = partial(_list_missing_ids, other.core, tracer.missing[other.core])
            before = await other.call(list_missing)
            has_new_records |= await other.fetch_missing_records(list_missing, seconds) != before
    return has_new_records


def _list_missing_ids(core: CoalitionCore, ids: Collection[bytes]) -> tuple[bytes, ...]:
    return tuple(sorted(set(ids).difference(core.store.find_existing_ids(list(ids)))))


def _describe_subject(core: CoalitionCore, subject: ColumnSubject) -> Json:
    core = subject.latest[0] if subject.latest is not None else core
    realm = get_default_environment(core)
    return {
        "what": "column",
        "name": subject.asset,
        "column": unescape_column_name(subject.column),
        "partition": subject.partition,
        "partitions": subject.partitions,
        "member": core.identity.member,
        "warnings": list_partition_warnings(core, subject.asset, subject.partition, realm),
        "inspection": find_inspection(core, subject.asset, subject.partition, realm),
        "asset_inspection": find_asset_inspection(core, subject.asset, realm),
    }


def _describe_column(entry: PathColumn) -> Json:
    nearest = entry.versions[0]
    return asdict(entry.facts) | {
        "member": nearest.member,
        "actuation": nearest.id.hex(),
        "generation": nearest.body.generation,
        "partition": nearest.body.partition,
        "versions": len(entry.versions),
        "partitions": len({version.body.partition for version in entry.versions}),
        "wrong": entry.invalidated,
        "sources": [{"index": index, "kind": kind} for index, kind in sorted(entry.sources)],
        "stops": [
            {"code": code, "names": sorted(names)[:LISTED_ITEMS_MAX], "count": len(names)}
            for code, names in entry.stops.items()
        ],
        "warnings": list(entry.warnings.values()),
        "gaps": list(entry.gaps.values()),
    }
