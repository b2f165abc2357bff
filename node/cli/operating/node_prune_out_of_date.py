"""`comity node prune --out-of-date`: delete the organization's own data that a withdrawal has put out of date."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import typer

from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.formatting import format_asset_partition, format_count, shorten_asset_name
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, print_table, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.client import NodeClient
from comity.node.client.governance_schemas import OutOfDateVersion
from comity.node.messages.version_states import NOT_REACHED
from comity.protocol.errors import ConfigError
from comity.steps.storage.duckdb.deletion import OutOfDateTables, delete_tables, find_out_of_date_tables
from comity.steps.storage.files.deletion import (
    OutOfDateFiles,
    VersionKey,
    find_out_of_date_files,
    get_version_key,
)

_IN_DUCKDB: Final = "application/vnd.comity.table.v"
_NO_FILE: Final = "application/vnd.comity."
"""The beginnings of media types. A store cannot confirm the deletion of a version that another kind of store has."""


def delete_out_of_date_data(at: CommonOptions, store: Path, *, yes: bool) -> None:
    """List the files or tables, ask, delete exactly these, and have the node sign each deletion."""
    if not store.exists():
        raise ConfigError(
            f"--out-of-date: {store} does not exist. Specify the IO manager's `base` directory or `database`"
            " file."
        )
    hand, thing = at.load_signing_context(), "file" if store.is_dir() else "table"
    client, own = hand.create_bridge_client(), hand.read_config().member
    with show_progress(f"searching for out-of-date {thing}s", as_json=at.as_json):
        old = {get_version_key(version): version for version in client.list_out_of_date_versions("store")}
        old_files = _find_out_of_date(store.absolute(), client, old)
    due = [
        held
        for held in old_files
        if not held.doubt and (held.list_locations() or not held.version.is_deleted)
    ]
    here = {get_version_key(held.version) for held in old_files}
    elsewhere = {key for key, version in old.items() if not version.is_deleted} - here
    value: dict[str, Any] = {
        "versions": [
            {
                "asset": v.asset,
                "partition": v.partition,
                "generation": v.generation,
                "files": held.list_locations(),
            }
            for held in due
            for v in [held.version]
        ],
        "left": [held.doubt for held in old_files if held.doubt],
        "elsewhere": sorted({asset for asset, *_ in elsewhere}),
        "removed": False,
    }
    if not at.as_json:
        _print_deletion_plan(Console(), value, own)
    if due and (yes or at.is_interactive):
        if not yes:
            require_confirmation(f"Delete these {thing}s and notify your partners?")
        with show_progress(f"deleting {thing}s", as_json=at.as_json) as shown:
            deleted = _delete_versions(client, due, shown.update)
        line = (
            f"Deleted {format_count(deleted, thing)}. The node signed deletion records for"
            f" {format_count(len(due), 'version')}."
        )
        show_lines(value | {"removed": True}, at.as_json, line, NOT_REACHED)
    else:
        show_lines(
            value, at.as_json, "Nothing was deleted. To delete the listed data, add --yes." if due else ""
        )
    if value["left"]:
        raise typer.Exit(NEGATIVE)


def _find_out_of_date(
    store: Path, client: NodeClient, old: Mapping[VersionKey, OutOfDateVersion]
) -> Sequence[OutOfDateFiles | OutOfDateTables]:
    if not store.is_dir():
        return find_out_of_date_tables(
            store, {key: old[key] for key in old if old[key].media_type.startswith(_IN_DUCKDB)}
        )
    waiting = {
        (kept.asset, kept.partition, digest)
        for kept in client.list_retained_versions()
        for digest in kept.digests
    }
    return find_out_of_date_files(
        store, {key: old[key] for key in old if not old[key].media_type.startswith(_NO_FILE)}, waiting
    )


def _delete_versions(
    client: NodeClient,
    due: Sequence[OutOfDateFiles | OutOfDateTables],
    progress: Callable[[str, int, int], object],
) -> int:
    deleted = delete_tables(client, [version for version in due if isinstance(version, OutOfDateTables)])
    for done, version in enumerate(due):
        if isinstance(version, OutOfDateFiles):
            progress("deleting files", done, len(due))
            deleted += version.delete(client)
    return deleted


def _print_deletion_plan(out: Console, value: dict[str, Any], own: str) -> None:
    rows = (
        (
            shorten_asset_name(format_asset_partition(version["asset"], version["partition"]), own),
            version["generation"],
            file,
        )
        for version in value["versions"]
        for file in version["files"] or ["no files remain in this store"]
    )
    print_table(out, ("OUT OF DATE", "GENERATION", "FILE"), rows, "This store contains no out-of-date data.")
    for entry in value["left"]:
        out.print(f"Not deleted: {entry}")
    for entry in value["elsewhere"]:
        out.print(
            f"{shorten_asset_name(entry, own)} has out-of-date versions, but they are not in this store."
        )
