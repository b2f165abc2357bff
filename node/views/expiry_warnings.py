"""Warns a step, in its log, of everything that it needs and that ends within two weeks. Functions of the core."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from comity.attestation.state_machines.node_certificates import ended_certificates, nodes_of_members
from comity.attestation.state_machines.pooling import offers_of
from comity.attestation.state_machines.releases import subject_of
from comity.attestation.state_machines.supporting_records import chain_of
from comity.node.client.expiry_schemas import NOTICE_S, ExpiringItem
from comity.node.coalition.expiring_items import (
    GOVERNING,
    consent_endings,
    end_of,
    endings_among,
    recognition_endings,
    token_ending,
)
from comity.node.coalition.expiry_messages import ending_sentence, renewal_command
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import together
from comity.node.derived_state.automation_credentials import automation_of
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_tokens import WorkerToken
from comity.protocol.bodies.execution import Intent, Observation, Transition
from comity.protocol.bodies.governance import Credential, OwnerPolicy
from comity.protocol.pooling.records import is_for_questions
from comity.protocol.serialization.identifiers import pattern_matches
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord, is_a

WARNINGS_MAX: Final = 5
"""Endings that one step names, the earliest first."""


def ending_warnings(core: CoalitionCore, intent: str, worker: WorkerToken | None) -> list[str]:
    """The warnings for a step, in all coalitions that decide on it. `intent` is empty if it has none."""
    now = core.clock.now()
    endings = [(core, token_ending(worker, core.identity.member))] if worker is not None else []
    if intent:
        for holder, part in together(core, bytes.fromhex(intent)):
            endings += ((holder, ending) for ending in _needed_endings(holder, part))
            endings += _of_crossings(holder, part)
    due = (pair for pair in endings if pair[1].is_due(now) and not pair[1].is_made_to_end)
    warnings = (_warning(*pair) for pair in sorted(due, key=lambda pair: pair[1].ends))
    return list(dict.fromkeys(warnings))[:WARNINGS_MAX]


def _needed_endings(core: CoalitionCore, intent_id: bytes) -> Iterator[ExpiringItem]:
    intent, holdings = core.holdings.get(intent_id, Intent), core.holdings
    if intent is None:
        return
    needed, soon = list(_needed_records(core, intent)), core.clock.now() + NOTICE_S
    for record in needed:
        if is_a(record, OwnerPolicy) and record.member != core.identity.member:
            yield from consent_endings(core, record.member)
    ending = {record.id.hex(): record for record in needed if 0 < end_of(core, record) <= soon}
    if not ending:
        return
    names = {subject_of(group.asset): group.asset for group in intent.body.classes}
    names |= {group.source: group.asset for group in intent.body.classes if group.source}
    # A successor has the same kind, and an observation's has the same subject.
    forms = {type(record.body) for record in ending.values()}
    others: list[AnyRecord] = [
        record for form in GOVERNING if form in forms for record in holdings.every(form)
    ]
    others += (
        (record for subject in names for record in holdings.about(subject)) if Observation in forms else ()
    )
    lasts = [last for last in endings_among(core, others, names) if last.id in ending]
    yield from lasts
    named = intent.body.credential
    if (
        named.hex() not in ending
        or any(last.id == named.hex() for last in lasts)
        or named == automation_of(core)
    ):
        return
    if not any(other.body.previous == named for other in holdings.every(Credential)):
        cure = "its holder has a newer credential, which the step should use instead"
        yield from (replace(last, obstacle=cure) for last in endings_among(core, [ending[named.hex()]]))


def _of_crossings(core: CoalitionCore, intent_id: bytes) -> Iterator[tuple[CoalitionCore, ExpiringItem]]:
    """If data cross into a coalition: its recognitions, and the owners' agreements in the other coalitions."""
    intent = core.holdings.get(intent_id, Intent)
    assets = (
        {group.asset for group in intent.body.classes if group.crossings}
        if intent is not None
        else set[str]()
    )
    if not assets:
        return
    yield from ((core, ending) for ending in recognition_endings(core))
    for other in core.coalitions.beside(core):
        into = (record for record in other.holdings.every(Transition) if record.body.to == core.coalition)
        covering = [
            record for record in into if any(pattern_matches(record.body.asset, asset) for asset in assets)
        ]
        # The step runs, so it does not need an agreement that has ended.
        yield from ((other, last) for last in endings_among(other, covering) if last.ends > core.clock.now())


def _needed_records(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[AnyRecord]:
    """The records that the ask relies on, the members' certificates, and what lets the outputs leave."""
    holdings, tracked = core.holdings, core.requester.peek(intent.id)
    yield from chain_of(intent.body.credential, holdings)
    relied = tracked.ask.body.relied if tracked is not None and tracked.ask is not None else ()
    yield from filter(None, map(holdings.peek, relied))
    for nodes in nodes_of_members(holdings, core.clock.now()).values():
        yield from nodes.values()
    yield from ended_certificates(holdings, core.clock.now())
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for asset in {group.asset for group in intent.body.classes}:
        if has_releases:
            yield from holdings.about(subject_of(asset))
        if is_for_questions(asset):
            yield from offers_of(holdings, AssetName.of_id(asset).parts[1]).values()


def _warning(core: CoalitionCore, ending: ExpiringItem) -> str:
    where = f" in {core.name}" if core.coalitions.are_several and ending.coalition else ""
    sentence = ending_sentence(ending, core.clock.now())
    if ending.member != core.identity.member:
        return (
            f"This step depends on a renewal at {ending.member}{where}: {sentence}. Ask that member to run"
            " `comity renew`."
        )
    command = renewal_command(ending, NodeDirectory(core.home) if core.home is not None else None)
    cure = (
        f"Ask the node's operator to run `{command}`"
        if command
        else f"Comity cannot renew it: {ending.obstacle}"
    )
    return f"This step depends on a renewal{where}: {sentence}. {cure}."
