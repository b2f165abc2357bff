"""`comity node prune --out-of-date`: delete the organization's own data that a withdrawal has put out of date."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import typer

from comity.node.cli.terminal.errors import NEGATIVE, require_yes
from comity.node.cli.terminal.formatting import counted, own_name, slot_of
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, show_lines, table
from comity.node.cli.terminal.progress import work
from comity.node.client import NodeClient
from comity.node.client.governance_schemas import OutOfDateVersion
from comity.node.messages.version_states import NOT_REACHED
from comity.protocol.errors import ConfigError
from comity.steps.storage.duckdb.deletion import OutOfDateTables, delete_tables, old_tables
from comity.steps.storage.files.deletion import OutOfDateFiles, VersionKey, key_of, old_files

_IN_DUCKDB: Final = "application/vnd.comity.table.v"
_NO_FILE: Final = "application/vnd.comity."
"""The beginnings of media types. A store cannot confirm the deletion of a version that another kind of store has."""


def delete_old_files(at: CommonOptions, store: Path, *, yes: bool) -> None:
    """List the files or tables, ask, delete exactly these, and have the node sign each deletion."""
    if not store.exists():
        raise ConfigError(
            f"--out-of-date: {store} does not exist. Specify the IO manager's `base` directory or `database`"
            " file."
        )
    hand, thing = at.hand(), "file" if store.is_dir() else "table"
    client, own = hand.bridge(), hand.config().member
    with work(f"searching for out-of-date {thing}s", as_json=at.as_json):
        old = {key_of(version): version for version in client.out_of_date("store")}
        old_files = _find_out_of_date(store.absolute(), client, old)
    due = [held for held in old_files if not held.doubt and (held.places() or not held.version.is_deleted)]
    here = {key_of(held.version) for held in old_files}
    elsewhere = {key for key, version in old.items() if not version.is_deleted} - here
    value: dict[str, Any] = {
        "versions": [
            {"asset": v.asset, "partition": v.partition, "generation": v.generation, "files": held.places()}
            for held in due
            for v in [held.version]
        ],
        "left": [held.doubt for held in old_files if held.doubt],
        "elsewhere": sorted({asset for asset, *_ in elsewhere}),
        "removed": False,
    }
    if not at.as_json:
        _say(Console(), value, own)
    if due and (yes or at.can_ask):
        if not yes:
            require_yes(f"Delete these {thing}s and notify your partners?")
        with work(f"deleting {thing}s", as_json=at.as_json) as shown:
            deleted = _delete(client, due, shown.told)
        line = (
            f"Deleted {counted(deleted, thing)}. The node signed deletion records for"
            f" {counted(len(due), 'version')}."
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
        return old_tables(store, {key: old[key] for key in old if old[key].media_type.startswith(_IN_DUCKDB)})
    waiting = {
        (kept.asset, kept.partition, digest) for kept in client.kept_results() for digest in kept.digests
    }
    return old_files(
        store, {key: old[key] for key in old if not old[key].media_type.startswith(_NO_FILE)}, waiting
    )


def _delete(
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


def _say(out: Console, value: dict[str, Any], own: str) -> None:
    rows = (
        (own_name(slot_of(version["asset"], version["partition"]), own), version["generation"], file)
        for version in value["versions"]
        for file in version["files"] or ["no files remain in this store"]
    )
    table(out, ("OUT OF DATE", "GENERATION", "FILE"), rows, "This store contains no out-of-date data.")
    for entry in value["left"]:
        out.print(f"Not deleted: {entry}")
    for entry in value["elsewhere"]:
        out.print(f"{own_name(entry, own)} has out-of-date versions, but they are not in this store.")
