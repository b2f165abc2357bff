"""The `comity invalidate` command, which reports an asset version as incorrect."""

from __future__ import annotations

from inspect import unwrap
from typing import Annotated

from comity.node.cli.provenance.verification import publish
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    CommonOptions,
    VersionArgument,
    VersionPartitionOption,
    declare_option,
)

app = create_command_group()


@register_command(app, "invalidate", "comity invalidate partner_export --check row_count_wrong")
def invalidate(
    at: CommonOptions,
    name: VersionArgument,
    check: Annotated[
        list[str] | None,
        declare_option(
            "CODE",
            "A short identifier for the data check that failed, such as row_count_wrong. May be repeated.",
        ),
    ] = None,
    partition: VersionPartitionOption = None,
) -> None:
    """Invalidate a version of an asset so that no step can read it.

    When a version is invalidated, the node that wrote it rolls it back or quarantines it. The invalidation
    takes effect only if your organization wrote the version, owns its data, or is listed in a policy as an
    observer (a member that may report on other members' data). To list or withdraw invalidations, use `comity
    verification`.
    """
    unwrap(publish)(at, name, failed=True, check=check, partition=partition)
