"""`comity invalidate`: say that a version is wrong."""

from __future__ import annotations

from inspect import unwrap
from typing import Annotated

from comity.node.cli.provenance.verification import publish
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import (
    CommonOptions,
    VersionArgument,
    VersionPartitionOption,
    option,
)

app = new_app()


@command(app, "invalidate", "comity invalidate partner_export --check row_count_wrong")
def invalidate(
    at: CommonOptions,
    name: VersionArgument,
    check: Annotated[
        list[str] | None, option("CODE", "The check that failed, as a code. May be repeated.")
    ] = None,
    partition: VersionPartitionOption = None,
) -> None:
    """Invalidate a version: no step may read it, and its writer's node rolls it back or quarantines it.

    This counts if you are its writer, an owner, or an observer that a policy names. `comity verification` lists and
    withdraws such reports.
    """
    unwrap(publish)(at, name, failed=True, check=check, partition=partition)
