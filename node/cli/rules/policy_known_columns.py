"""Checks a policy for misspelled columns, using the columns that the node has recorded for known assets."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from comity.node.cli.terminal.invocation import list_active_coalition_files
from comity.node.cli.terminal.last_step import fetch_latest_lineage
from comity.node.cli.terminal.options import CommonOptions
from comity.node.client import NodeClient, NodeError
from comity.node.coalition.column_typos import (
    KnownColumns,
    find_entries_with_columns,
    find_misspelled_columns,
)
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.warnings import FileWarning
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_column_name

LINEAGE_REQUESTS_MAX: Final = 100
"""The maximum number of assets per coalition whose latest version is requested, which takes a few seconds at most."""


def find_column_typos(
    at: CommonOptions,
    sources: Sequence[PolicySource],
    assets: Collection[str],
    project_columns: Sequence[KnownColumns] = (),
) -> list[FileWarning]:
    """Return warnings about misspelled columns, based on the node's records of `assets` and on `project_columns`."""
    known = [*project_columns, *_fetch_known_columns(at, sources, assets)]
    return [warning for source in sources for warning in find_misspelled_columns(source, known)]


def _fetch_known_columns(
    at: CommonOptions, sources: Sequence[PolicySource], assets: Collection[str]
) -> list[KnownColumns]:
    """Return what the node knows about the columns of exports and of `assets`, as far as it responds."""
    known = [KnownColumns(asset) for asset in assets]
    with suppress(NodeError, ConfigError):
        signing = at.load_signing_context()
        contexts = [signing]
        if signing.home.selection_error is not None:
            files = list_active_coalition_files(signing.home)
            contexts = [signing.with_coalition(file.epochs[0].id) for file in files]
        for context in contexts:
            with suppress(NodeError):
                known.extend(_iter_recorded_columns(context.create_reader_client(), sources, assets))
    return known


def _iter_recorded_columns(
    client: NodeClient, sources: Sequence[PolicySource], assets: Collection[str]
) -> Iterator[KnownColumns]:
    exports = client.list_exports().exports
    for export in (export for export in exports if export.noted_at and export.columns):
        yield KnownColumns(export.asset, [column.name for column in export.columns], is_complete=True)
    patterns = {
        source.policy.assets[position].pattern
        for source in sources
        for position in find_entries_with_columns(source)
    }

    def has_listed_columns(asset: str) -> bool:
        entries = (source.policy.find_entry(asset) for source in sources)
        return any(entry is not None and entry.pattern in patterns for entry in entries)

    reported = {export.asset for export in exports if export.noted_at and export.columns}
    remaining = {*assets, *(export.asset for export in exports)} - reported
    for asset in sorted(remaining, key=lambda a: (not has_listed_columns(a), a))[:LINEAGE_REQUESTS_MAX]:
        versions = fetch_latest_lineage(client, asset)
        if versions and versions[0]["columns"]:
            newest = versions[0]
            names = (*newest["columns"], *newest.get("columns_withheld", ()))
            inputs = (name for v in versions if v["actuation"] in newest["inputs"] for name in v["columns"])
            yield KnownColumns(
                asset,
                set(map(unescape_column_name, names)),
                is_complete=True,
                possible=set(map(unescape_column_name, inputs)),
            )
