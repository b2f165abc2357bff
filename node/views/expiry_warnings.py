"""Builds the warnings, shown in a step's log, about anything that the step needs and that expires within two weeks.

These functions run on the worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator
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
    expiries: list[tuple[CoalitionCore, ExpiringItem]] = []
    if worker is not None and worker.trust is None:
        expiries.append((core, build_expiring_token_item(worker, core.identity.member)))
    if intent:
        for coalition_core, intent_id in list_linked_intents(core, bytes.fromhex(intent)):
            expiries += (
                (coalition_core, item) for item in _iter_expiring_dependencies(coalition_core, intent_id)
            )
            expiries += _iter_cross_coalition_expiries(coalition_core, intent_id)
    due = (pair for pair in expiries if pair[1].is_due(now) and not pair[1].is_short_lived)
    warnings = (_format_expiry_warning(*pair) for pair in sorted(due, key=lambda pair: pair[1].ends))
    return list(dict.fromkeys(warnings))[:WARNINGS_MAX]


def _iter_expiring_dependencies(core: CoalitionCore, intent_id: bytes) -> Iterator[ExpiringItem]:
    intent = core.record_set.get(intent_id, Intent)
    record_set = core.record_set
    if intent is None:
        return
    needed = list(_iter_required_records(core, intent))
    soon = core.clock.now() + EXPIRY_WARNING_S
    for record in needed:
        if has_body_type(record, OwnerPolicy) and record.member != core.identity.member:
            yield from iter_expiring_consents(core, record.member)
    expiring = {record.id.hex(): record for record in needed if 0 < compute_expiry_time(core, record) <= soon}
    if not expiring:
        return
    names = {compute_release_subject(group.asset): group.asset for group in intent.body.classes}
    names |= {group.source: group.asset for group in intent.body.classes if group.source}
    # A renewal has the same record kind, and the renewal of an observation also has the same subject.
    body_types = {type(record.body) for record in expiring.values()}
    others: list[AnyRecord] = [
        record
        for body_type in EXPIRING_RECORD_TYPES
        if body_type in body_types
        for record in record_set.list_by_type(body_type)
    ]
    others += (
        (record for subject in names for record in record_set.list_by_subject(subject))
        if Observation in body_types
        else ()
    )
    latest_items = [latest for latest in find_expiring_items(core, others, names) if latest.id in expiring]
    yield from latest_items
    credential_id = intent.body.credential
    if (
        credential_id.hex() not in expiring
        or any(latest.id == credential_id.hex() for latest in latest_items)
        or credential_id == get_default_credential_id(core)
    ):
        return
    if not any(other.body.previous == credential_id for other in record_set.list_by_type(Credential)):
        remedy = "its holder has a newer credential, which the step should use instead"
        yield from (
            replace(latest, obstacle=remedy)
            for latest in find_expiring_items(core, [expiring[credential_id.hex()]])
        )


def _iter_cross_coalition_expiries(
    core: CoalitionCore, intent_id: bytes
) -> Iterator[tuple[CoalitionCore, ExpiringItem]]:
    """Yield the soon-to-expire authorizations that an intent needs for its inputs from other coalitions.

    There are two kinds: this coalition's recognition of another coalition, and an owner's transition that allows the
    transfer. Each is paired with the `CoalitionCore` of the coalition that it belongs to.
    """
    intent = core.record_set.get(intent_id, Intent)
    assets = (
        {group.asset for group in intent.body.classes if group.crossings}
        if intent is not None
        else set[str]()
    )
    if not assets:
        return
    yield from ((core, item) for item in iter_expiring_recognitions(core))
    for other in core.coalitions.list_other_cores(core):
        inbound = (
            record for record in other.record_set.list_by_type(Transition) if record.body.to == core.coalition
        )
        covering = [
            record for record in inbound if any(matches_pattern(record.body.asset, asset) for asset in assets)
        ]
        # The step is running, so it can't depend on a transition that has already expired.
        yield from (
            (other, latest)
            for latest in find_expiring_items(other, covering)
            if latest.ends > core.clock.now()
        )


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
    dependency_ids = tracked.ask.body.relied if tracked is not None and tracked.ask is not None else ()
    yield from filter(None, map(record_set.peek, dependency_ids))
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
    remedy = (
        f"Ask the node's operator to run `{command}`"
        if command
        else f"Comity cannot renew it: {item.obstacle}"
    )
    return f"This step depends on a renewal{where}: {message}. {remedy}."
