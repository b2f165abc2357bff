"""Implements `comity share`, which shares an asset with partners through the node, and lists or stops shares."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated, Final

import msgspec

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.formatting import format_time_to_minute
from comity.node.cli.terminal.options import CommonOptions, declare_argument, declare_flag, declare_option
from comity.node.cli.terminal.output import show_lines
from comity.node.messages.commands import COMMANDS_NEEDING_COALITION, add_option_to_commands
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names

if TYPE_CHECKING:
    from comity.node.client import NodeClient
    from comity.node.client.share_schemas import (
        ShareRecipient,
        ShareRequest,
        ShareState,
    )
    from comity.node.node_dir.node_directory import NodeDirectory

app = create_command_group()

COLUMNS_SHOWN_MAX: Final = 20
"""The maximum number of column names printed for one share. The `--json` output includes all of them."""
PartitionsOption = Annotated[
    list[str] | None,
    declare_option(
        "KEY",
        "With --stop, stop sharing only this partition, and delete the node's copies of it. Without --stop,"
        " resume sharing a stopped partition from its next version on. May be repeated.",
    ),
]


@register_command(
    app,
    "share",
    "comity share partner_export",
    "comity share partner_export --to institute.example",
    "comity share",
    "comity share partner_export --stop",
    "comity share visits --stop --partition 2024-01-31",
)
def share(
    at: CommonOptions,
    asset: Annotated[
        str,
        declare_argument(
            "ASSET",
            "The asset to share. It must belong to your organization, and the step that produces it must"
            " return a table.",
        ),
    ] = "",
    to: Annotated[
        list[str] | None,
        declare_option(
            "MEMBER", "A partner to add as a recipient. Defaults to all current members. May be repeated."
        ),
    ] = None,
    stop: Annotated[
        bool,
        declare_flag("--stop", "Stop sharing immediately. With --to, stop sharing only with those partners."),
    ] = False,
    partition: PartitionsOption = None,
    yes: Annotated[
        bool,
        declare_flag("--yes", "Widen an existing share to all members. A script must pass this to do so."),
    ] = False,
) -> None:
    """Share an asset with partners through your node, or list shares and what partners have fetched.

    Sharing starts with the asset's next version. From then on, the node stores the asset's rows and serves
    them to any recipient's step that has a permit. The policy's release and approval requirements still
    apply.

    To add recipients to a shared asset, run the command again. New recipients can immediately fetch the
    versions that the node already stores. To list the existing shares, omit ASSET.

    If you choose specific recipients with --to, they need your consent before they send the data, or anything
    derived from it, to other members. The recipients' own nodes enforce this restriction. To lift it, share
    the asset again without --to, and confirm at the prompt or with --yes.

    The node signs each change of recipients in its log. It must be running.
    """
    from comity.node.client import NodeClient, share_client
    from comity.node.client.share_schemas import PartitionShareRequest, ShareRequest

    if not asset and (to or stop or partition):
        raise ConfigError("--to, --stop, and --partition require an asset:", command="comity share ASSET")
    if partition and to:
        raise ConfigError("--partition applies to all recipients, so it cannot be combined with --to.")
    client = NodeClient.from_directory(at.load_signing_context().home.path, "operator").with_coalition(
        at.coalition
    )
    if partition:
        states = share_client.update_shared_partitions(client, PartitionShareRequest(asset, partition, stop))
    elif asset:
        request = ShareRequest(asset, to or [], stop, may_widen=yes)
        states = _update_share(client, request, can_prompt=_is_terminal() and not at.as_json)
    else:
        states = share_client.list_shares(client)
    lines = [line for state in states for line in ("", *_format_share(state))][1:]
    if stop:
        lines.append("Partners keep any data that they have already fetched.")
    empty_message = ["You are not sharing any assets. To share one, run `comity share ASSET`."]
    incoming = [] if asset else list(_format_incoming(at.load_signing_context().home))
    show_lines(msgspec.to_builtins(states), at.as_json, *lines or empty_message, *incoming)


def _is_terminal() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty()


def _update_share(client: NodeClient, request: ShareRequest, *, can_prompt: bool) -> list[ShareState]:
    from comity.node.client import NodeError, share_client

    try:
        return share_client.update_share(client, request)
    except NodeError as exc:
        if exc.code != "share_would_widen" or not can_prompt:
            raise
        require_confirmation(f"{exc.message} Continue?")
    return share_client.update_share(client, replace(request, may_widen=True))


def _format_stopped_partitions(state: ShareState) -> Iterator[str]:
    from comity.node.client.problems import format_truncated_list

    for status, label in (
        ("stopped", "Stopped partitions, which are not shared even if you rematerialize them"),
        ("resuming", "Partitions that will be shared again when you rematerialize them"),
    ):
        if keys := sorted(repr(key) for key, value in state.stopped_partitions.items() if value == status):
            yield f"  {label}: {format_truncated_list(keys)}."


def _format_incoming(home: NodeDirectory) -> Iterator[str]:
    """Yield output lines that list the assets that partners share with this organization, or have stopped sharing."""
    from comity.node.core.partner_listings import index_share_terms
    from comity.node.node_dir.share_state import read_partner_shares, update_partner_shared_assets

    by_asset = index_share_terms(map(read_partner_shares, home.list_coalitions()))
    assets = sorted(by_asset.keys() & update_partner_shared_assets(home))
    if assets:
        yield from ("", "Shared by partners:")
    for asset in assets:
        terms = by_asset[asset]
        status = "shared with you" if terms.is_shared else "no longer shared with you"
        if terms.is_shared and terms.recipients:
            status += f", and restricted to {', '.join(terms.recipients)}"
        yield f"  {unescape_asset_names(asset)} is {status}."


def _format_asset_name(state: ShareState) -> str:
    return AssetName.from_id(state.asset).unescaped_path


def _format_share(state: ShareState) -> Iterator[str]:
    if not state.recipients:
        yield f"{_format_asset_name(state)} is no longer shared in {state.coalition}."
        if state.is_restricted:
            yield "  Former recipients still need your consent to pass this data on to other members."
        return
    members = ", ".join(recipient.member for recipient in state.recipients)
    yield (
        f"{_format_asset_name(state)} is shared with {members} in {state.coalition},"
        f" since {format_time_to_minute(state.since)}."
    )
    yield from (f"  {line}" for line in _format_exported_columns(state))
    if state.has_file:
        yield (
            f"  The node has version {state.generation}, and stores {state.bytes_kept:,} bytes for this"
            " asset."
        )
        if not (state.missing or any(recipient.missing for recipient in state.recipients)):
            yield "  Any recipients you add can also fetch this version, once the policy's releases allow them a copy."
    elif state.bytes_kept:
        yield (
            f"  The node has no file for the latest version. It stores {state.bytes_kept:,} bytes of other"
            " versions,"
        )
        yield "  which partners may still fetch."
    else:
        yield "  Sharing starts with the next version. Materialize the asset to create one."
    yield from (f"  {line}" for line in _format_file_checks(state))
    if state.is_restricted:
        yield (
            "  Recipients need your consent to pass this data on to other members. Enforcement relies on"
            " their nodes."
        )
    else:
        yield "  This share does not restrict onward sharing. To restrict it, use --to."
    yield from _format_stopped_partitions(state)
    yield from (f"  Warning: {warning}" for warning in state.warnings)
    yield from (f"  Missing: {message}" for message in state.missing)
    for recipient in state.recipients:
        yield f"  {recipient.member} {_format_last_fetch(recipient)}."
        yield f"    {_format_grant(recipient)}"
        yield from (f"    Missing: {_add_coalition_option(message, state)}" for message in recipient.missing)


def _format_file_checks(state: ShareState) -> Iterator[str]:
    from comity.node.client.problems import format_truncated_list
    from comity.node.messages.stored_data import describe_share_check

    if state.check:
        yield describe_share_check(state.check)
    if keys := state.unchecked_partitions:
        which = f"these partitions again: {format_truncated_list(keys)}" if any(keys) else "the asset again"
        yield f"Some files lack the check that the node's settings call for. Materialize {which}."


def _add_coalition_option(message: str, state: ShareState) -> str:
    return add_option_to_commands(
        message, COMMANDS_NEEDING_COALITION, "--coalition", lambda: quote_for_shell(state.coalition)
    )


def _format_exported_columns(state: ShareState) -> Iterator[str]:
    columns = ", ".join(state.columns[:COLUMNS_SHOWN_MAX])
    if len(state.columns) > COLUMNS_SHOWN_MAX:
        columns += f" and {len(state.columns) - COLUMNS_SHOWN_MAX:,} more (see --json)"
    if state.is_closed:
        yield f"Exported columns: {columns or 'none yet'}."
        return
    yield (
        f"Exported columns: {columns}, and any columns added later."
        if columns
        else "All columns are exported unless a rule withholds them."
    )
    yield (
        "This export has no `keep` allowlist. To add one, run `comity policy review --coalition"
        f" {quote_for_shell(state.coalition)}`."
    )


def _format_grant(recipient: ShareRecipient) -> str:
    if not recipient.granted:
        return "This share predates the records of who was given access."
    if recipient.granted[-1].change != "added":
        return "No record shows when access was given."
    return f"Access was given at {format_time_to_minute(recipient.granted[-1].at)}."


def _format_last_fetch(recipient: ShareRecipient) -> str:
    if not recipient.fetched:
        return "has not fetched anything yet"
    partition = f" of partition {recipient.fetched_partition}" if recipient.fetched_partition else ""
    return (
        f"last fetched version {recipient.fetched_generation}{partition},"
        f" at {format_time_to_minute(recipient.fetched_at)}"
    )
