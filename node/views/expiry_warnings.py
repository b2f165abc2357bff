"""Builds the warnings, shown in a step's log, about anything that the step needs and that expires within two weeks.

These functions run on the worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Final

from comity.attestation.state_machines.node_certificates import (
    get_node_certificates_by_member,
    list_expired_certificates,
)
from comity.attestation.state_machines.pooling import get_latest_offers
from comity.attestation.state_machines.releases import compute_release_subject
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.expiry_schemas import EXPIRY_WARNING_S, ExpiringItem
from comity.node.coalition.expiring_items import (
    EXPIRING_RECORD_TYPES,
    build_expiring_token_item,
    compute_expiry_time,
    find_expiring_items,
    iter_expiring_consents,
    iter_expiring_recognitions,
)
from comity.node.coalition.expiry_messages import format_expiry_message, format_renewal_command
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.automation_credentials import get_default_credential_id
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.protocol.bodies.execution import Intent, Observation, Transition
from comity.protocol.bodies.governance import Credential, OwnerPolicy
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, has_body_type

WARNINGS_MAX: Final = 5
"""The maximum number of expiry warnings for one step. Those that expire first are shown."""


def list_expiry_warnings(core: CoalitionCore, intent: str, worker: WorkerToken | None) -> list[str]:
    """Return the expiry warnings for a step, across all coalitions that vote on it.

    `intent` is empty if the step has no intent.
    """
    now = core.clock.now()

    # Collect what the step depends on: the worker's token, and the records in each coalition that decides on it.
    expiries: list[tuple[CoalitionCore, ExpiringItem]] = []
    if worker is not None and worker.trust is None:
        expiries.append((core, build_expiring_token_item(worker, core.identity.member)))
    if intent:
        for coalition_core, intent_id in list_linked_intents(core, bytes.fromhex(intent)):
            linked_intent = coalition_core.record_set.get(intent_id, Intent)
            if linked_intent is None:
                continue
            dependencies = _iter_expiring_dependencies(coalition_core, linked_intent)
            expiries.extend((coalition_core, item) for item in dependencies)
            expiries.extend(_iter_cross_coalition_expiries(coalition_core, linked_intent))

    # Warn once about each item that is due, starting with the one that expires first.
    expiries.sort(key=lambda pair: pair[1].ends)
    warnings: list[str] = []
    for coalition_core, item in expiries:
        if item.is_short_lived or not item.is_due(now):
            continue
        warning = _format_expiry_warning(coalition_core, item)
        if warning not in warnings:
            warnings.append(warning)
    return warnings[:WARNINGS_MAX]


def _iter_expiring_dependencies(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> Iterator[ExpiringItem]:
    """Yield the records that an intent needs in one coalition, and that expire soon without having been renewed."""
    needed = list(_iter_required_records(core, intent))
    soon = core.clock.now() + EXPIRY_WARNING_S

    # A step that relies on a partner's policy also relies on that partner's consents.
    for record in needed:
        if has_body_type(record, OwnerPolicy) and record.member != core.identity.member:
            yield from iter_expiring_consents(core, record.member)

    # Find the needed records that expire soon.
    expiring: dict[str, AnyRecord] = {}
    for record in needed:
        if 0 < compute_expiry_time(core, record) <= soon:
            expiring[record.id.hex()] = record
    if not expiring:
        return

    # Report those that no newer record replaces.
    unrenewed = _find_unrenewed_items(core, intent, expiring)
    yield from unrenewed

    # A replaced credential still needs a warning if the step won't switch to the newer one automatically.
    credential = expiring.get(intent.body.credential.hex())
    if credential is None or any(item.id == credential.id.hex() for item in unrenewed):
        return
    if _is_credential_replaced_automatically(core, credential.id):
        return
    for item in find_expiring_items(core, [credential]):
        yield replace(item, obstacle="its holder has a newer credential, which the step should use instead")


def _find_unrenewed_items(
    core: CoalitionCore, intent: VerifiedRecord[Intent], expiring: Mapping[str, AnyRecord]
) -> list[ExpiringItem]:
    """Return an item for each of the `expiring` records, which are keyed by hex ID, that has no renewal."""
    # Observations refer to the intent's assets by subject.
    assets_by_subject = {compute_release_subject(group.asset): group.asset for group in intent.body.classes}
    for group in intent.body.classes:
        if group.source:
            assets_by_subject[group.source] = group.asset

    # A renewal has the same record kind, and the renewal of an observation also has the same subject.
    body_types = {type(record.body) for record in expiring.values()}
    candidates: list[AnyRecord] = []
    for body_type in EXPIRING_RECORD_TYPES:
        if body_type in body_types:
            candidates.extend(core.record_set.list_by_type(body_type))
    if Observation in body_types:
        for subject in assets_by_subject:
            candidates.extend(core.record_set.list_by_subject(subject))

    # The search returns only the latest of a record and its renewals.
    latest_items = find_expiring_items(core, candidates, assets_by_subject)
    return [item for item in latest_items if item.id in expiring]


def _is_credential_replaced_automatically(core: CoalitionCore, credential_id: bytes) -> bool:
    """Check whether a credential is the node's default for steps, or has a renewal that refers to it."""
    if credential_id == get_default_credential_id(core):
        return True
    return any(other.body.previous == credential_id for other in core.record_set.list_by_type(Credential))


def _iter_cross_coalition_expiries(
    core: CoalitionCore, intent: VerifiedRecord[Intent]
) -> Iterator[tuple[CoalitionCore, ExpiringItem]]:
    """Yield the soon-to-expire authorizations that an intent needs for its inputs from other coalitions.

    Each is paired with the `CoalitionCore` of the coalition that it belongs to.
    """
    assets = {group.asset for group in intent.body.classes if group.crossings}
    if not assets:
        return

    # This coalition's recognitions of other coalitions.
    for item in iter_expiring_recognitions(core):
        yield core, item

    # The owners' transitions, in the other coalitions, that allow the transfer into one of the assets.
    for other in core.coalitions.list_other_cores(core):
        transitions: list[AnyRecord] = []
        for record in other.record_set.list_by_type(Transition):
            if record.body.to != core.coalition:
                continue
            if any(matches_pattern(record.body.asset, asset) for asset in assets):
                transitions.append(record)
        for item in find_expiring_items(other, transitions):
            # The step is running, so it can't depend on a transition that has already expired.
            if item.ends > core.clock.now():
                yield other, item


def _iter_required_records(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[AnyRecord]:
    """Yield the records that must stay valid for an intent's step to keep running.

    These are:

    - the requester's credential, and the credentials that it was delegated from,
    - the supporting records, such as approvals, that the vote request lists,
    - the members' node certificates, and
    - the release approvals and pooled query offers that allow the step's outputs to be exported.
    """
    record_set = core.record_set
    tracked = core.requester.peek(intent.id)
    yield from get_credential_chain(intent.body.credential, record_set)
    if tracked is not None and tracked.ask is not None:
        for record_id in tracked.ask.body.relied:
            record = record_set.peek(record_id)
            if record is not None:
                yield record
    for nodes in get_node_certificates_by_member(record_set, core.clock.now()).values():
        yield from nodes.values()
    yield from list_expired_certificates(record_set, core.clock.now())
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for asset in {group.asset for group in intent.body.classes}:
        if has_releases:
            yield from record_set.list_by_subject(compute_release_subject(asset))
        if is_pooled_query_pattern(asset):
            yield from get_latest_offers(record_set, AssetName.from_id(asset).parts[1]).values()


def _format_expiry_warning(core: CoalitionCore, item: ExpiringItem) -> str:
    where = f" in {core.name}" if core.coalitions.has_multiple and item.coalition else ""
    message = format_expiry_message(item, core.clock.now())
    if item.member != core.identity.member:
        return (
            f"This step depends on a renewal at {item.member}{where}: {message}. Ask that member to run"
            " `comity renew`."
        )
    command = format_renewal_command(item, NodeDirectory(core.home) if core.home is not None else None)
    problem = f"This step depends on a renewal{where}: {message}."
    if not command:
        return f"{problem} Comity cannot renew it: {item.obstacle}."
    return f"{problem} Ask the node's operator to run `{command}`."
