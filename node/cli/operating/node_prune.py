"""`comity node prune`: all its options, and `--older-than`, which removes old decisions that nothing rests on."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import require_yes
from comity.node.cli.terminal.options import CommonOptions, flag, number, option
from comity.node.cli.terminal.output import Console, show_lines
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted, when
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError

app = new_app()

DAYS_MIN: Final = 30
"""An undecided intent is asked for during a week, and a permit is used within an hour."""
MIB: Final = 1_048_576
ASSETS_SHOWN: Final = 5


@command(
    app,
    "prune",
    "comity node prune --older-than 365",
    "comity node prune --older-than 365 --yes --json",
    "comity node prune --out-of-date data",
    "comity node prune --snapshots lake/export --asset partner_export",
)
def prune(
    at: CommonOptions,
    older_than: Annotated[
        int | None,
        number(DAYS_MIN, 36_500, "Only decisions that are older than this.", "--older-than", metavar="DAYS"),
    ] = None,
    out_of_date: Annotated[
        Path | None,
        option(
            "STORE",
            "Instead, delete what a withdrawal has put out of date in this folder or DuckDB file.",
        ),
    ] = None,
    snapshots: Annotated[
        str,
        option(
            "TABLE",
            "Instead, delete the old snapshots of this Delta table (a folder or URL) or Iceberg table.",
        ),
    ] = "",
    asset: Annotated[str, option("ASSET", "With --snapshots: the asset that the table holds.")] = "",
    catalog: Annotated[
        str, option("NAME", "With --snapshots: the Iceberg catalog, as pyiceberg's settings name it.")
    ] = "",
    yes: Annotated[bool, flag("--yes", "Remove the records or files without asking.")] = False,
) -> None:
    """Remove the records of old decisions from the store of a stopped node.

    The command first says what it removes, and asks on a terminal. Without a terminal it removes nothing unless you
    add --yes. While the node runs, the command only says what it could remove. Current versions, their ancestors and
    every proof of them stay, and so do all records that count against others. Assets that read their own past keep
    all of it. The node signs a record of the pruning first, which `comity audit` shows.

    With --out-of-date the node has to run. No record is removed, and the node signs each deletion for the partners.

    With --snapshots the node has to run, too. The command deletes old snapshots, tags, logs and files in the table's
    folder, and searches the rest. It deletes nothing unless the folder lists every current file. The exit status is 1
    if withheld data stay, if the table differs from its record, or if old files may stay outside of the folder or as
    object versions.
    """
    if [older_than is not None, out_of_date is not None, bool(snapshots)].count(True) != 1:
        raise typer.BadParameter("give either --older-than or --out-of-date or --snapshots")
    if snapshots and not asset:
        raise typer.BadParameter("--snapshots needs --asset, whose permit says which data are withheld")
    if (asset or catalog) and not snapshots:
        raise typer.BadParameter("--asset and --catalog need --snapshots")
    if snapshots:
        if not all(map(find_spec, ("pandas", "pyarrow", "pyiceberg" if catalog else "deltalake"))):
            raise ConfigError(
                f"--snapshots needs the extras `tables` and `{'iceberg' if catalog else 'delta'}`: install them"
            )
        from comity.node.cli.operating.node_prune_snapshots import prune_snapshots

        prune_snapshots(at, snapshots, catalog, asset, yes=yes)
    elif out_of_date is not None:
        from comity.node.cli.operating.node_prune_out_of_date import delete_old_files

        delete_old_files(at, out_of_date, yes=yes)
    elif older_than is not None:
        _prune_records(at, older_than, yes=yes)


def _prune_records(at: CommonOptions, older_than: int, *, yes: bool) -> None:
    from comity.node.home.config import read_config
    from comity.node.maintenance.pruning_plan import open_store, plan
    from comity.node.signing.hand import now
    from comity.node.stopped import prune_stopped

    home = at.hand().home
    path = home.store_at(read_config(home.config).store)
    before = now() - older_than * DAY_S
    with open_store(path) as store:
        if yes and not store.is_free:
            raise ConfigError(
                "the node runs, so nothing was removed: stop it first, and start it again afterwards"
            )
        with work("reading the store", as_json=at.as_json) as shown:
            planned = plan(store, before, shown.told)
        value: dict[str, Any] = {
            "before": before,
            "records": planned.records,
            "decisions": planned.decisions,
            "bytes": planned.bytes,
            "decisions_stay": planned.stay,
            "versions_stay": dict(planned.versions.most_common()),
            "removed": False,
        }
        if not at.as_json:
            _say(Console(), value)
        if not yes and not (at.can_ask and planned.records and store.is_free):
            left = f"Nothing was removed. To remove them, {'add --yes' if store.is_free else 'stop the node first'}."
            end = left if planned.records else "There is nothing to remove."
            show_lines(value, at.as_json, end)
            return
        if not yes:
            require_yes("Remove them?")
        with work("removing records", as_json=at.as_json):
            compacted = prune_stopped(home, store, planned)
    value |= {"removed": True, "store_bytes": path.stat().st_size, "compacted": compacted}
    done = "Removed." if planned.records else "There was nothing to remove."
    lines = [f"{done} The store has {value['store_bytes'] / MIB:.1f} MiB now."]
    if not compacted:
        lines.append(
            "The disk has too little room to make the file smaller. New records fill the free space in it."
        )
    show_lines(value, at.as_json, *lines)


def _say(out: Console, value: dict[str, Any]) -> None:
    out.print(
        f"{counted(value['decisions'], 'decision')} from before {when(value['before'])} can go:"
        f" {counted(value['records'], 'record')} with {value['bytes'] / MIB:.1f} MiB."
    )
    out.print(f"{counted(value['decisions_stay'], 'decision')} from before that time must stay.")
    versions = list(value["versions_stay"].items())
    if versions:
        out.print(
            "Old versions that stay, because they are the newest two of an asset, or others were derived from them:"
        )
    for asset, count in versions[:ASSETS_SHOWN]:
        out.print(f"  {asset}: {counted(count, 'version')}")
    if len(versions) > ASSETS_SHOWN:
        out.print(f"  and {counted(len(versions) - ASSETS_SHOWN, 'other asset')}")
