"""Decides where an export may go: a recipient's export only to that recipient, and any other only where it went before.

The node checks a destination before the permit, and again in the last check before sending.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from comity.node.access_checks.encryption_checks import require_published_key
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, PublishedRecipient, RecipientEntry
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.locations import get_directory, get_server, is_within, resolve_dots
from comity.node.derived_state.recipients import (
    find_feed,
    find_recipient_at,
    get_feed_asset,
    list_export_recipients,
    list_recipients,
)
from comity.node.messages.escaping import quote_for_shell
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.deliveries import Delivery
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import decode
from comity.protocol.serialization.toml_values import quote_toml_string

_PUBLISH: Final = f"comity/{RECIPIENTS_FILE}, and run `comity policy publish`"


def check_step_destination(core: CoalitionCore, request: StepRequest) -> StepRequest:
    """Refuse a step that would take an export to the wrong place, and give a recipient's export its purpose."""
    if request.route is None or not request.outputs:
        names = [output.asset for output in request.outputs] + [entry.asset for entry in request.inputs]
        require_no_recipient(core, (resolve_asset_id(core, name) for name in names))
        return request
    asset = resolve_asset_id(core, request.outputs[0].asset)
    recipient = require_allowed_destination(core, asset, request.route.destination, request.purpose)
    require_published_key(core, request.route)
    return replace(request, purpose=recipient.purpose) if recipient is not None else request


def require_no_recipient(core: CoalitionCore, assets: Iterable[str]) -> None:
    """Refuse to let anything but `comity export` write, read, or share a recipient's export."""
    recipients = list_recipients(core)
    keys = {get_feed_asset(core, feed): each.entry.key for each in recipients for feed in each.entry.files}
    if not keys:
        return
    if found := sorted(keys.keys() & set(assets)):
        key = keys[found[0]]
        message = (
            f"{format_local_asset_name(core, found[0])} is a file of the recipient {key}, so only `comity export` may"
            " write or send it."
        )
        hint = (
            f"Run `comity export --recipient {quote_for_shell(key)}`, or give this step's table another name."
        )
        raise RequestRefusedError("destination_not_allowed", message, 409, hint)


def require_allowed_destination(
    core: CoalitionCore, asset: str, destination: str, purpose: str
) -> RecipientEntry | None:
    """Refuse to send an export to a destination, or return the recipient there, if it has one.

    Args:
        purpose: The step's purpose, or an empty string if the recipient's is to be used.
    """
    name = format_local_asset_name(core, asset)
    own = list_export_recipients(core, asset)
    found = find_recipient_at(core, destination)
    if found is None and not own:
        _require_known_server(core, asset, destination)
        return None

    # The export and the location must belong to the same recipient.
    if found is None:
        raise _build_outside_error(name, destination, own)
    entry = found.entry
    if find_feed(core, entry, asset) is None:
        message = f"{destination} is in the location of the recipient {entry.key}, which doesn't get {name}."
        hint = f"Check the destination. If {entry.name} should get this export, add it to that entry in {_PUBLISH}."
        raise RequestRefusedError("destination_not_allowed", message, 409, hint)
    if resolve_dots(destination) != destination:
        message = (
            f"A recipient's destination can't have an empty, `.`, or `..` segment, but {destination} does."
        )
        raise RequestRefusedError("destination_not_allowed", message, 409)

    # The recipient's terms must be met.
    _require_active(found)
    if purpose and purpose != entry.purpose:
        message = f"The recipient {entry.key} gets files only for the purpose {entry.purpose}, and not for {purpose}."
        raise RequestRefusedError("destination_not_allowed", message, 409, "Remove `--purpose`.")
    return entry


def _build_outside_error(name: str, destination: str, own: list[PublishedRecipient]) -> RequestRefusedError:
    current = [each.entry for each in own if each.state != "removed"]
    if not current:
        message = f"{name} belongs to the recipient {own[0].entry.key}, which was removed."
        hint = f"To send it again, add a recipient for it to {_PUBLISH}."
        return RequestRefusedError("recipient_inactive", message, 409, hint)
    locations = " or ".join(f"{entry.to} ({entry.key})" for entry in current)
    message = f"{name} may be sent only to {locations}, and not to {destination}."
    # If only the server differs, the rest of the path may belong to the file's name.
    moved = [get_server(destination) + entry.to.removeprefix(get_server(entry.to)) for entry in current]
    location = next((each for each in moved if is_within(destination, each)), get_directory(destination))
    hint = (
        "Check the destination, and the job's endpoint or account. If the recipient has moved, set"
        f" `to = {quote_toml_string(location)}` in {_PUBLISH}."
    )
    return RequestRefusedError("destination_not_allowed", message, 409, hint)


def _require_active(recipient: PublishedRecipient) -> None:
    entry = recipient.entry
    if recipient.state == "active":
        return
    if recipient.state == "removed":
        message = f"The recipient {entry.key} was removed, so it gets no more files."
        hint = f"Remove this job. To resume the deliveries, add the entry to {_PUBLISH}."
    elif recipient.state == "ended":
        message = f"The deliveries to the recipient {entry.key} ended on {entry.until}."
        hint = f"If the contract was extended, change `until` in {_PUBLISH}."
    else:
        message = f"The node was restored from a backup, so its entry for the recipient {entry.key} may be out of date."
        hint = f"Check {_PUBLISH}."
    raise RequestRefusedError("recipient_inactive", message, 409, hint)


def _require_known_server(core: CoalitionCore, asset: str, destination: str) -> None:
    """Refuse another server, account, or bucket for an export that has been delivered to one."""
    server = get_server(destination)
    known = _list_delivered_servers(core, asset) if server else set[str]()
    # Before 0.9.0, an Azure destination didn't include its account.
    without_account = server.partition("@")[0] if server.startswith("az://") else server
    if not known or not known.isdisjoint((server, without_account)):
        return
    name = format_local_asset_name(core, asset)
    message = f"{name} has been delivered to {', '.join(sorted(known))}, so it can't be sent to {server}."
    hint = (
        f"Check the destination. If it is right, add this entry to {_PUBLISH}. The export then goes only to its"
        " recipients, so add an entry for each of its other destinations too.\n"
        f'[vendor]\nname = "NAME"\npurpose = "PURPOSE"\nto = {quote_toml_string(get_directory(destination))}\n'
        f'[[vendor.files]]\nexport = {quote_toml_string(name)}\nfrom = "SOURCE"\n'
        f"name = {quote_toml_string(destination.rpartition('/')[2])}"
    )
    raise RequestRefusedError("destination_not_allowed", message, 409, hint)


def _list_delivered_servers(core: CoalitionCore, asset: str) -> set[str]:
    servers = set[str]()
    for coalition in core.coalitions:
        for row in coalition.store.find_all(DeliveryRow):
            server = get_server(decode(row.details, Delivery, STRING_BYTES_MAX).destination)
            if server and server not in servers:
                version = coalition.record_set.get(row.version, MaterializationRecord)
                if version is not None and version.body.asset == asset:
                    servers.add(server)
    return servers
