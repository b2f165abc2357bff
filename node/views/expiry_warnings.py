"""Warns a step, in its log, of everything that it needs and that ends within two weeks. Functions of the core."""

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
from comity.node.client.expiry_schemas import NOTICE_S, ExpiringItem
from comity.node.coalition.expiring_items import (
    GOVERNING,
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
"""Endings that one step names, the earliest first."""


def list_expiry_warnings(core: CoalitionCore, intent: str, worker: WorkerToken | None) -> list[str]:
    """The warnings for a step, in all coalitions that decide on it. `intent` is empty if it has none."""
    now = core.clock.now()
    endings = [(core, build_expiring_token_item(worker, core.identity.member))] if worker is not None else []
    if intent:
        for holder, part in list_linked_intents(core, bytes.fromhex(intent)):
            endings += ((holder, ending) for ending in _iter_expiring_dependencies(holder, part))
            endings += _iter_cross_coalition_expiries(holder, part)
    due = (pair for pair in endings if pair[1].is_due(now) and not pair[1].is_short_lived)
    warnings = (_format_expiry_warning(*pair) for pair in sorted(due, key=lambda pair: pair[1].ends))
    return list(dict.fromkeys(warnings))[:WARNINGS_MAX]


def _iter_expiring_dependencies(core: CoalitionCore, intent_id: bytes) -> Iterator[ExpiringItem]:
    intent, holdings = core.holdings.get(intent_id, Intent), core.holdings
    if intent is None:
        return
    needed, soon = list(_iter_required_records(core, intent)), core.clock.now() + NOTICE_S
    for record in needed:
        if has_body_type(record, OwnerPolicy) and record.member != core.identity.member:
            yield from iter_expiring_consents(core, record.member)
    ending = {record.id.hex(): record for record in needed if 0 < compute_expiry_time(core, record) <= soon}
    if not ending:
        return
    names = {compute_release_subject(group.asset): group.asset for group in intent.body.classes}
    names |= {group.source: group.asset for group in intent.body.classes if group.source}
    # A successor has the same kind, and an observation's has the same subject.
    forms = {type(record.body) for record in ending.values()}
    others: list[AnyRecord] = [
        record for form in GOVERNING if form in forms for record in holdings.list_by_type(form)
    ]
    others += (
        (record for subject in names for record in holdings.list_by_subject(subject))
        if Observation in forms
        else ()
    )
    lasts = [last for last in find_expiring_items(core, others, names) if last.id in ending]
    yield from lasts
    named = intent.body.credential
    if (
        named.hex() not in ending
        or any(last.id == named.hex() for last in lasts)
        or named == get_default_credential_id(core)
    ):
        return
    if not any(other.body.previous == named for other in holdings.list_by_type(Credential)):
        cure = "its holder has a newer credential, which the step should use instead"
        yield from (replace(last, obstacle=cure) for last in find_expiring_items(core, [ending[named.hex()]]))


def _iter_cross_coalition_expiries(
    core: CoalitionCore, intent_id: bytes
) -> Iterator[tuple[CoalitionCore, ExpiringItem]]:
    """If data cross into a coalition: its recognitions, and the owners' agreements in the other coalitions."""
    intent = core.holdings.get(intent_id, Intent)
    assets = (
        {group.asset for group in intent.body.classes if group.crossings}
        if intent is not None
        else set[str]()
    )
    if not assets:
        return
    yield from ((core, ending) for ending in iter_expiring_recognitions(core))
    for other in core.coalitions.list_other_cores(core):
        into = (
            record for record in other.holdings.list_by_type(Transition) if record.body.to == core.coalition
        )
        covering = [
            record for record in into if any(matches_pattern(record.body.asset, asset) for asset in assets)
        ]
        # The step runs, so it does not need an agreement that has ended.
        yield from (
            (other, last) for last in find_expiring_items(other, covering) if last.ends > core.clock.now()
        )


def _iter_required_records(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[AnyRecord]:
    """The records that the ask relies on, the members' certificates, and what lets the outputs leave."""
    holdings, tracked = core.holdings, core.requester.peek(intent.id)
    yield from get_credential_chain(intent.body.credential, holdings)
    relied = tracked.ask.body.relied if tracked is not None and tracked.ask is not None else ()
    yield from filter(None, map(holdings.peek, relied))
    for nodes in get_node_certificates_by_member(holdings, core.clock.now()).values():
        yield from nodes.values()
    yield from list_expired_certificates(holdings, core.clock.now())
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for asset in {group.asset for group in intent.body.classes}:
        if has_releases:
            yield from holdings.list_by_subject(compute_release_subject(asset))
        if is_pooled_query_pattern(asset):
            yield from get_latest_offers(holdings, AssetName.from_id(asset).parts[1]).values()


def _format_expiry_warning(core: CoalitionCore, ending: ExpiringItem) -> str:
    where = f" in {core.name}" if core.coalitions.has_multiple and ending.coalition else ""
    sentence = format_expiry_message(ending, core.clock.now())
    if ending.member != core.identity.member:
        return (
            f"This step depends on a renewal at {ending.member}{where}: {sentence}. Ask that member to run"
            " `comity renew`."
        )
    command = format_renewal_command(ending, NodeDirectory(core.home) if core.home is not None else None)
    cure = (
        f"Ask the node's operator to run `{command}`"
        if command
        else f"Comity cannot renew it: {ending.obstacle}"
    )
    return f"This step depends on a renewal{where}: {sentence}. {cure}."
