"""The `comity node prune` command.

This module defines all of the options and implements `--older-than`, which removes old decisions that nothing depends
on.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.invocation import has_worker_environment
from comity.node.cli.terminal.options import (
    CommonOptions,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError

app = create_command_group()

DAYS_MIN: Final = 30
"""The minimum for `--older-than`, in days. Intents that old are no longer active, because votes on an undecided intent
are requested for up to a week, and a permit is used within an hour.
"""
MIB: Final = 1_048_576
ASSETS_SHOWN_MAX: Final = 5
OutOfDateOption = Annotated[
    Path | None,
    declare_option(
        "STORE",
        "Instead of pruning records, delete data that became out of date when a person withdrew consent."
        " Pass the directory or DuckDB file that contains the data.",
    ),
]
PartitionsOption = Annotated[
    Path | None,
    declare_option(
        "STORE",
        "Instead of pruning records, delete the old partitions of an asset that is no longer partitioned."
        " Pass the directory or DuckDB file that contains the data.",
    ),
]
UnpartitionedOption = Annotated[
    Path | None,
    declare_option(
        "STORE",
        "Instead of pruning records, delete the old unpartitioned data of an asset that is now partitioned."
        " Pass the directory or DuckDB file that contains the data.",
    ),
]
SnapshotsOption = Annotated[
    str,
    declare_option(
        "TABLE",
        "Delete old snapshots of this Delta table (a directory or URL) or Iceberg table, instead of"
        " pruning records.",
    ),
]


@register_command(
    app,
    "prune",
    "comity node prune --older-than 365",
    "comity node prune --older-than 365 --yes --json",
    "comity node prune --out-of-date data",
    "comity node prune --partitions data --asset orders",
    "comity node prune --snapshots lake/export --asset partner_export",
)
def prune(
    at: CommonOptions,
    older_than: Annotated[
        int | None,
        declare_number_option(
            DAYS_MIN, 36_500, "Remove decisions older than this many days.", "--older-than", metavar="DAYS"
        ),
    ] = None,
    out_of_date: OutOfDateOption = None,
    partitions: PartitionsOption = None,
    unpartitioned: UnpartitionedOption = None,
    snapshots: SnapshotsOption = "",
    asset: Annotated[
        str,
        declare_option("ASSET", "With --partitions, --unpartitioned, or --snapshots, the asset to prune."),
    ] = "",
    catalog: Annotated[
        str,
        declare_option(
            "NAME", "With --snapshots, the name of the Iceberg catalog in your PyIceberg configuration."
        ),
    ] = "",
    yes: Annotated[
        bool, declare_flag("--yes", "Remove the records or files without prompting for confirmation.")
    ] = False,
) -> None:
    """Remove old decision records, out-of-date data, or old table snapshots.

    With --older-than, the command removes records of old decisions from a stopped node's store. It shows what
    will be removed and prompts for confirmation. In a script, nothing is removed unless you pass --yes. If
    the node is running, the command only reports what could be removed.

    Pruning never removes the records needed to verify a current asset version or its upstream versions, or
    records that are evidence of misbehavior by others. If an asset reads its own earlier versions, its entire
    history is retained. Before pruning, the node signs a record of the operation, which appears in `comity
    audit`.

    With --out-of-date, the command deletes stored data that became out of date when a person withdrew
    consent. It does not remove any records. The node must be running, because it signs a record of each
    deletion for your partners.

    With --partitions or --unpartitioned, the command deletes the data that an asset left in one of Comity's
    stores when its partitioning was removed or added. It doesn't need a node, and deletes nothing unless the
    asset has been written since that change.

    With --snapshots, the command deletes a Delta or Iceberg table's old snapshots, tags, logs, and data
    files, and then scans the remaining files for withheld data. The node must be running. As a safeguard,
    nothing is deleted unless all of the table's current data files are found in the table's directory.

    With --snapshots, the command exits with status 1 if withheld data remains or the table does not match its
    materialization record. It also exits with status 1 if old files may still exist outside the table's
    directory, or as earlier object versions in a bucket.
    """
    store = partitions or unpartitioned
    if sum(map(bool, (older_than, out_of_date, partitions, unpartitioned, snapshots))) != 1:
        raise typer.BadParameter(
            "Specify exactly one of --older-than, --out-of-date, --partitions, --unpartitioned, or --snapshots."
        )
    if store is not None and not asset:
        raise typer.BadParameter("--partitions and --unpartitioned require --asset.")
    if snapshots and not asset:
        raise typer.BadParameter(
            "--snapshots requires --asset, because the asset's permit determines which data is withheld."
        )
    if (catalog or (asset and store is None)) and not snapshots:
        raise typer.BadParameter(
            "--catalog requires --snapshots, and --asset requires --partitions, --unpartitioned, or --snapshots."
        )
    if store is not None:
        from comity.node.cli.operating.node_prune_leftovers import delete_leftover_data

        delete_leftover_data(at, store.absolute(), asset, partitioned=partitions is not None, yes=yes)
        return
    if at.home is None and has_worker_environment():
        at.load_signing_context().require_node_directory()
    if snapshots:
        if not all(map(find_spec, ("pandas", "pyarrow", "pyiceberg" if catalog else "deltalake"))):
            raise ConfigError(
                f"--snapshots requires the `tables` and `{'iceberg' if catalog else 'delta'}` extras."
                " Install them and try again."
            )
        from comity.node.cli.operating.node_prune_snapshots import prune_snapshots

        prune_snapshots(at, snapshots, catalog, asset, yes=yes)
    elif out_of_date is not None:
        from comity.node.cli.operating.node_prune_out_of_date import delete_out_of_date_data

        delete_out_of_date_data(at, out_of_date, yes=yes)
    elif older_than is not None:
        _prune_records(at, older_than, yes=yes)


def _prune_records(at: CommonOptions, older_than: int, *, yes: bool) -> None:
    from comity.node.maintenance.pruning_plan import open_store, plan_pruning
    from comity.node.node_dir.config import read_config
    from comity.node.offline_signing import prune_stopped_node
    from comity.node.signing.context import now

    home = at.load_signing_context().home
    path = home.resolve_store_path(read_config(home.config).store)
    cutoff = now() - older_than * DAY_S
    with open_store(path) as store:
        if yes and not store.is_node_stopped:
            raise ConfigError(
                "Nothing was removed, because the node is running. Stop the node, run this command again,"
                " and then restart the node."
            )
        with show_progress("reading the store", as_json=at.as_json) as progress:
            prune_plan = plan_pruning(store, cutoff, progress.update)
        value: dict[str, Any] = {
            "before": cutoff,
            "records": prune_plan.records,
            "decisions": prune_plan.decisions,
            "bytes": prune_plan.bytes,
            "decisions_stay": prune_plan.retained_intents,
            "versions_stay": dict(prune_plan.versions.most_common()),
            "removed": False,
        }
        if not at.as_json:
            _print_prune_plan(Console(), value)
        if not yes and not (at.is_interactive and prune_plan.records and store.is_node_stopped):
            not_removed_message = (
                "Nothing was removed. To remove these records,"
                f" {'add --yes' if store.is_node_stopped else 'stop the node first'}."
            )
            message = not_removed_message if prune_plan.records else "There is nothing to remove."
            show_lines(value, at.as_json, message)
            return
        if not yes:
            require_confirmation("Remove these records?")
        with show_progress("removing records", as_json=at.as_json):
            compacted = prune_stopped_node(home, store, prune_plan)
    value |= {"removed": True, "store_bytes": path.stat().st_size, "compacted": compacted}
    summary = "Removed." if prune_plan.records else "There was nothing to remove."
    lines = [f"{summary} The store is now {value['store_bytes'] / MIB:.1f} MiB."]
    if not compacted:
        lines.append(
            "There is not enough free disk space to compact the store file. New records will reuse the"
            " space freed inside it."
        )
    show_lines(value, at.as_json, *lines)


def _print_prune_plan(out: Console, value: dict[str, Any]) -> None:
    out.print(
        f"{format_count(value['decisions'], 'decision')} from before {format_time(value['before'])} can be removed"
        f" ({format_count(value['records'], 'record')}, {value['bytes'] / MIB:.1f} MiB)."
    )
    out.print(f"{format_count(value['decisions_stay'], 'decision')} from before that time must be retained.")
    versions = list(value["versions_stay"].items())
    if versions:
        out.print(
            "These old versions are retained because they are among an asset's two latest versions, or"
            " because other versions were derived from them:"
        )
    for asset, count in versions[:ASSETS_SHOWN_MAX]:
        out.print(f"  {asset}: {format_count(count, 'version')}")
    if len(versions) > ASSETS_SHOWN_MAX:
        out.print(f"  and {format_count(len(versions) - ASSETS_SHOWN_MAX, 'other asset')}")
