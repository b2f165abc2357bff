"""Keeps two recipients from getting pseudonyms that they can join, and a feed's pseudonyms from changing unnoticed.

A *holder* of a pseudonym key is a recipient that may have got a file with that key's pseudonyms, or the
`declared_recipient` of an export whose latest version has them.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from comity.node.client.permit_values import PermitValues, compute_pseudonym_key_id
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, Attempt, RecipientEntry
from comity.node.client.step_schemas import StepResponse
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.locations import get_directory, get_server, is_within
from comity.node.derived_state.recipients import (
    find_feed,
    get_feed_asset,
    list_recipients,
    list_unknown_periods,
)
from comity.node.derived_state.versions import (
    Version,
    is_sent_by_export,
    list_latest_versions,
    list_records_across_coalitions,
)
from comity.node.intents.execution.masking_lineage import MaskingTracer
from comity.node.store.head_names import is_production_head
from comity.node.store.queries import iter_heads_by_asset
from comity.node.store.state_rows import DeliveryRow
from comity.protocol.bodies.deliveries import Delivery
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import decode
from comity.protocol.serialization.identifiers import PRODUCTION


def list_pseudonym_keys(core: CoalitionCore, version: Version) -> list[str]:
    """Return the IDs of the keys of the pseudonyms that a version may contain, including inherited ones."""
    replaced = MaskingTracer(core).trace(core, version).replaced
    return sorted({key for column in replaced if column.code == PSEUDONYM for key in column.keys})


def find_declared_recipient(core: CoalitionCore, asset: str) -> str:
    for coalition in core.coalitions.list_active_cores():
        governance = coalition.record_set.get_governance()
        for rule in governance.list_asset_rules(asset) if governance else ():
            if rule.declared_recipient:
                return rule.declared_recipient
    return ""


def require_no_other_holder(
    core: CoalitionCore,
    asset: str,
    keys: Collection[str],
    recipient: RecipientEntry | None,
    *,
    only_entries: bool = False,
) -> None:
    """Refuse to give an export's recipient, or its declared recipient, pseudonyms that another one has.

    Args:
        only_entries: Whether to ignore the holders that have no entry in `recipients.toml`.
    """
    name = recipient.key if recipient else find_declared_recipient(core, asset)
    if not keys:
        return
    if not name:
        # Whoever gets this export is unknown, and so isn't one of the recipients that have an entry.
        name = "this export's recipient"
        only_entries = True

    # A declared recipient is the same party as the entry that has its name.
    entries = {each.entry.name.casefold(): each.entry for each in list_recipients(core)}
    entries |= {entry.key.casefold(): entry for entry in entries.values()}
    if only_entries and not entries:
        return
    own = entries.get(name.casefold())
    for holder, other_asset in _iter_holders(core, set(keys), own):
        other = entries.get(holder.casefold())
        if holder.casefold() == name.casefold() or (own and other and _may_join(own, other)):
            continue
        if only_entries and other is None:
            continue
        message = (
            f"The pseudonyms in {format_local_asset_name(core, asset)} have the same key as those that {holder} got"
            f" in {format_local_asset_name(core, other_asset)}, so {name} and {holder} could join their files."
        )
        setting = (
            f"set its `purpose` in comity/{RECIPIENTS_FILE}"
            if recipient
            else "use it for this export, as with `--purpose`"
        )
        hint = (
            f"Each purpose has its own key, so add a purpose for {name} to the policy, {setting}, and run `comity"
            " policy publish`. If an upstream table creates the pseudonyms, move `pseudonymize` to the export's entry."
            f" To allow the join, give each an entry in comity/{RECIPIENTS_FILE} that lists the other in `joins_with`."
        )
        raise RequestRefusedError("pseudonyms_joinable", message, 409, hint)
    if recipient is not None:
        _require_no_lost_holder(core, recipient, keys)


def _require_no_lost_holder(core: CoalitionCore, recipient: RecipientEntry, keys: Collection[str]) -> None:
    """Refuse a new key if another recipient of its purpose may have got it, in deliveries that a restore lost."""
    if not list_unknown_periods(core):
        return
    sent = [attempt for attempt in list_attempts(core) if attempt.status != "failed"]
    if any(each.recipient == recipient.key and set(keys) <= set(each.pseudonym_keys) for each in sent):
        return
    known = {(attempt.recipient, attempt.asset) for attempt in sent}
    for other in (each.entry for each in list_recipients(core)):
        is_known = all((other.key, get_feed_asset(core, feed)) in known for feed in other.files)
        if other.purpose == recipient.purpose and not is_known and not _may_join(recipient, other):
            message = (
                f"{other.key} has the same purpose as {recipient.key}, and may have got the same pseudonyms in"
                " deliveries that the node lost in a restore."
            )
            hint = (
                f"In comity/{RECIPIENTS_FILE}, give a new purpose to the one that has never got these pseudonyms, add"
                " that purpose to the policy, and run `comity policy publish`."
            )
            raise RequestRefusedError("pseudonyms_joinable", message, 409, hint)


def require_outputs_separate(core: CoalitionCore, response: StepResponse, values: PermitValues) -> None:
    """Refuse a step that would write a recipient's pseudonyms into the export of another, declared recipient.

    Two declared recipients aren't compared here, because they have no entries in which to allow a join.
    """
    for output in response.outputs:
        if not find_declared_recipient(core, output.asset):
            continue
        inherited = values.for_output(output.asset).list_replaced_columns()
        keys = {key for each in inherited if each.code == PSEUDONYM and each.column for key in each.keys}
        if any(obligation.code == PSEUDONYM for obligation in output.obligations):
            keys = {compute_pseudonym_key_id(key).hex() for key in values.keys.values()}
        require_no_other_holder(core, output.asset, keys, None, only_entries=True)


def _may_join(one: RecipientEntry, other: RecipientEntry) -> bool:
    return one.key == other.key or (one.key in other.joins_with and other.key in one.joins_with)


def _iter_holders(
    core: CoalitionCore, keys: set[str], own: RecipientEntry | None
) -> Iterator[tuple[str, str]]:
    """Yield the name of each holder of one of the keys, with the export that gave it the pseudonyms."""
    for attempt in _list_sent_files(core):
        holder = attempt.recipient or attempt.declared_recipient
        # A server that got another export stands for an unnamed party. A local file may have gone nowhere.
        if not holder and own and get_server(attempt.destination) and not find_feed(core, own, attempt.asset):
            holder = get_directory(attempt.destination)
        if holder and not keys.isdisjoint(attempt.pseudonym_keys):
            yield holder, attempt.asset

    # Someone else delivers the exports that other runners write, so a written version counts as sent.
    for asset, partition in _list_declared_partitions(core):
        for coalition, version in list_latest_versions(core, asset, partition, PRODUCTION)[:1]:
            if is_sent_by_export(coalition, version.body):
                continue
            if not keys.isdisjoint(list_pseudonym_keys(coalition, version)):
                yield find_declared_recipient(core, asset), asset


def _list_sent_files(core: CoalitionCore) -> list[Attempt]:
    """Return the files that may have been sent, oldest first, each with the recipient whose location now has it."""
    attempts = list_attempts(core)
    entries = [each.entry for each in list_recipients(core)]
    sent: list[Attempt] = []
    for attempt in (*_list_older_deliveries(core, attempts), *attempts):
        if attempt.status == "failed":
            continue
        located = (entry.key for entry in entries if is_within(attempt.destination, entry.to))
        sent.append(attempt if attempt.recipient else replace(attempt, recipient=next(located, "")))
    return sent


def _list_older_deliveries(core: CoalitionCore, attempts: Collection[Attempt]) -> list[Attempt]:
    """Describe each export's last delivery to each directory before 0.9.0, which saved no attempts."""
    known = {attempt.version for attempt in attempts}
    latest: dict[tuple[str, str], tuple[CoalitionCore, Version, str]] = {}
    for coalition in core.coalitions:
        for row in coalition.store.find_all(DeliveryRow):
            if row.version.hex() in known:
                continue
            version = coalition.record_set.get(row.version, MaterializationRecord)
            if version is None:
                continue
            destination = decode(row.details, Delivery, STRING_BYTES_MAX).destination
            key = (version.body.asset, get_directory(destination))
            if key not in latest or latest[key][1].header.at < version.header.at:
                latest[key] = (coalition, version, destination)
    # A version with an attempt has further records in its other coalitions.
    older = [
        Attempt(
            version.body.asset,
            "",
            version.header.at,
            "delivered",
            destination,
            pseudonym_keys=list_pseudonym_keys(coalition, version),
        )
        for coalition, version, destination in latest.values()
        if known.isdisjoint(
            record.id.hex() for _, record in list_records_across_coalitions(coalition, version)
        )
    ]
    return sorted(older, key=lambda attempt: attempt.at)


def _list_declared_partitions(core: CoalitionCore) -> set[tuple[str, str]]:
    """Return this organization's written partitions whose policy entry has a `declared_recipient`."""
    found = set[tuple[str, str]]()
    for coalition in core.coalitions.list_active_cores():
        if not any(rule.declared_recipient for bundle in coalition.policies for rule in bundle.policy.assets):
            continue
        for heads in iter_heads_by_asset(coalition.store, core.identity.member, coalition.coalition):
            written = list(filter(is_production_head, heads))
            if written and find_declared_recipient(core, written[0].asset):
                found.update((head.asset, head.partition) for head in written)
    return found


def require_same_keys(core: CoalitionCore, attempt: Attempt, recipient: RecipientEntry) -> None:
    """Refuse pseudonyms that the recipient couldn't match with its last file, unless its entry accepts the new key."""
    earlier = [
        each
        for each in (_list_sent_files(core) if attempt.pseudonym_keys else ())
        if (each.asset, each.recipient, each.status) == (attempt.asset, recipient.key, "delivered")
        and each.pseudonym_keys
    ]
    new_keys = sorted(set(attempt.pseudonym_keys).difference(earlier[-1].pseudonym_keys)) if earlier else []
    feed = find_feed(core, recipient, attempt.asset)
    if not new_keys or (feed is not None and feed.new_pseudonym_key in new_keys):
        return
    name = format_local_asset_name(core, attempt.asset)
    message = (
        f"The pseudonyms in {name} have another key than those in the last delivery, so {recipient.name} would see"
        " every person as new."
    )
    hint = (
        f'If you intend this, add `new_pseudonym_key = "{new_keys[0]}"` to that file\'s entry in'
        f" comity/{RECIPIENTS_FILE}, and run `comity policy publish`. Otherwise, restore the purpose or the key."
    )
    raise RequestRefusedError("pseudonym_key_changed", message, 409, hint)
