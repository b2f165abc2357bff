"""Implements `comity node prune --partitions` and `--unpartitioned`, for assets whose partitioning has changed.

The command works on the store alone, so that it can run on a worker, which has the data but no node directory.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.invocation import VerbatimText
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, show_lines
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import split_asset_name
from comity.steps.storage.duckdb.deletion import delete_leftover_tables, find_leftover_tables
from comity.steps.storage.files.leftovers import delete_leftover_files, find_leftover_files


def delete_leftover_data(at: CommonOptions, store: Path, asset: str, *, partitioned: bool, yes: bool) -> None:
    """List an asset's old partitions or old unpartitioned data, and delete exactly that data after confirmation."""
    if not store.exists():
        raise ConfigError(
            f"{store} does not exist. Specify the IO manager's `base` directory or `database` file."
        )
    if store.is_dir():
        key = split_asset_name(asset)
        files = find_leftover_files(store, key, partitioned=partitioned)
        noun = "file"
        names = list(map(str, files))
        delete = partial(delete_leftover_files, store.joinpath(*key), files)
    else:
        noun = "table"
        names = find_leftover_tables(store, asset, partitioned=partitioned)
        delete = partial(delete_leftover_tables, store, asset, names, partitioned=partitioned)
    value = {"asset": asset, "files": names, "removed": False}
    if not names:
        data = "partitions" if partitioned else "unpartitioned data"
        show_lines(value, at.as_json, f"{store} contains no {data} of {asset}.")
        return
    if not at.as_json:
        Console().print(*map(VerbatimText, names))
    if not (yes or at.is_interactive):
        show_lines(value, at.as_json, "Nothing was deleted. To delete the listed data, add --yes.")
        return
    if not yes:
        require_confirmation(f"Delete these {noun}s?")
    delete()
    show_lines(
        value | {"removed": True},
        at.as_json,
        f"Deleted {format_count(len(names), noun)}. Backups and partners' copies are not affected.",
    )
