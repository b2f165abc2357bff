"""Implements `comity node prune --out-of-date`, which deletes data made obsolete by a withdrawal of consent.

Only the organization's own data is deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.formatting import format_asset_partition, shorten_asset_name
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, print_table, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.client import NodeClient
from comity.node.client.governance_schemas import OutOfDateVersion
from comity.node.messages.version_states import DELETION_LIMITS_MESSAGE
from comity.protocol.errors import ConfigError
from comity.steps.storage.duckdb.deletion import OutOfDateTables, delete_tables, find_out_of_date_tables
from comity.steps.storage.files.deletion import (
    OutOfDateFiles,
    VersionKey,
    find_out_of_date_files,
    get_version_key,
)

_DUCKDB_TABLE_PREFIX: Final = "application/vnd.comity.table.v"
_NON_FILE_PREFIX: Final = "application/vnd.comity."
"""Media type prefixes that tell which kind of store has a version. One kind of store can't confirm the deletion of a
version that is in another kind.
"""


def delete_out_of_date_data(at: CommonOptions, store: Path, *, yes: bool) -> None:
    """List a store's out-of-date files or tables, and delete exactly those after confirmation.

    The node signs a record of each deletion.
    """
    if not store.exists():
        raise ConfigError(
            f"--out-of-date: {store} does not exist. Specify the IO manager's `base` directory or `database`"
            " file."
        )
    signing = at.load_signing_context()
    noun = "file" if store.is_dir() else "table"
    client = signing.create_bridge_client()
    own_member = signing.read_config().member
    with show_progress(f"searching for out-of-date {noun}s", as_json=at.as_json):
        out_of_date = {
            get_version_key(version): version for version in client.list_out_of_date_versions("store")
        }
        old_files = _find_out_of_date(store.absolute(), client, out_of_date)
    to_delete = [
        stored
        for stored in old_files
        if not stored.skip_reason and (stored.list_locations() or not stored.version.is_deleted)
    ]
    in_store = {get_version_key(stored.version) for stored in old_files}
    elsewhere = {key for key, version in out_of_date.items() if not version.is_deleted} - in_store
    value: dict[str, Any] = {
        "versions": [
            {
                "asset": v.asset,
                "partition": v.partition,
                "generation": v.generation,
                "files": stored.list_locations(),
            }
            for stored in to_delete
            for v in [stored.version]
        ],
        "left": [stored.skip_reason for stored in old_files if stored.skip_reason],
        "elsewhere": sorted({asset for asset, *_ in elsewhere}),
        "removed": False,
    }
    if not at.as_json:
        _print_deletion_plan(Console(), value, own_member)
    if to_delete and (yes or at.is_interactive):
        if not yes:
            require_confirmation(f"Delete these {noun}s and notify your partners?")
        with show_progress(f"deleting {noun}s", as_json=at.as_json) as progress:
            deleted = _delete_versions(client, to_delete, progress.update)
        line = (
            f"Deleted {format_count(deleted, noun)}. The node signed deletion records for"
            f" {format_count(len(to_delete), 'version')}."
        )
        show_lines(value | {"removed": True}, at.as_json, line, DELETION_LIMITS_MESSAGE)
    else:
        show_lines(
            value,
            at.as_json,
            "Nothing was deleted. To delete the listed data, add --yes." if to_delete else "",
        )
    if value["left"]:
        raise typer.Exit(NEGATIVE)


def _find_out_of_date(
    store: Path, client: NodeClient, out_of_date: Mapping[VersionKey, OutOfDateVersion]
) -> Sequence[OutOfDateFiles | OutOfDateTables]:
    if not store.is_dir():
        return find_out_of_date_tables(
            store,
            {
                key: out_of_date[key]
                for key in out_of_date
                if out_of_date[key].media_type.startswith(_DUCKDB_TABLE_PREFIX)
            },
        )
    pending_results = {
        (result.asset, result.partition, digest)
        for result in client.list_retained_versions()
        for digest in result.digests
    }
    return find_out_of_date_files(
        store,
        {
            key: out_of_date[key]
            for key in out_of_date
            if not out_of_date[key].media_type.startswith(_NON_FILE_PREFIX)
        },
        pending_results,
    )


def _delete_versions(
    client: NodeClient,
    to_delete: Sequence[OutOfDateFiles | OutOfDateTables],
    progress: Callable[[str, int, int], object],
) -> int:
    deleted = delete_tables(
        client, [version for version in to_delete if isinstance(version, OutOfDateTables)]
    )
    for done, version in enumerate(to_delete):
        if isinstance(version, OutOfDateFiles):
            progress("deleting files", done, len(to_delete))
            deleted += version.delete(client)
    return deleted


def _print_deletion_plan(out: Console, value: dict[str, Any], own_member: str) -> None:
    rows = (
        (
            shorten_asset_name(format_asset_partition(version["asset"], version["partition"]), own_member),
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
            f"{shorten_asset_name(entry, own_member)} has out-of-date versions, but they are not in this store."
        )
