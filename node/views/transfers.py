"""Lists every version that left the organization, with its recipient and columns, for `comity why --subject`.

The list comes from the signed records and the attempts, and not from the person index, so that data without an index is
noticed. This code runs on the worker thread.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import batched
from typing import Final, NamedTuple, TypeAlias

import trio

from comity.attestation.policy.releases import EVERYBODY
from comity.attestation.state_machines.releases import is_fetch_permission_only
from comity.node.client.recipient_schemas import Attempt
from comity.node.client.transfer_schemas import Channel, DeliveryBasis, Route, Transfer, TransfersResponse
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, list_linked_intents, load_intent_state
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.disclosure_rules import How, RecipientName
from comity.node.derived_state.export_entries import is_export_entry
from comity.node.derived_state.locations import get_directory
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.versions import Version
from comity.node.views.delivery_attempts import AttemptIndex, identify_attempt
from comity.node.views.outflow import BATCH_SIZE, EgressEvent, EgressTracker
from comity.node.views.unknown_periods import list_unrecorded_periods
from comity.node.views.version_disclosures import (
    Disclosure,
    DisclosureReader,
    describe_columns,
    find_record_row,
)
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Start
from comity.protocol.decision_inputs.masked_columns import MaskedColumn
from comity.protocol.decision_inputs.value_obligations import FIXED, PSEUDONYM, REPLACEMENT_LABELS
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import unescape_column_name

Masks: TypeAlias = frozenset[MaskedColumn] | None
"""The masks in a version and its ancestors, or `None` if part of the lineage is missing."""
_Description: TypeAlias = tuple[Disclosure, Masks]

_CHANNELS_WITHOUT_INDEX: Final[dict[How, Channel]] = {
    "agent": "agent",
    "extract": "agent",
    "answer": "pooled_query",
    "forward": "forward",
}


class _VersionFacts(NamedTuple):
    """What the node knows about a version. `slot` is the same in all coalitions, and is empty without a record."""

    disclosure: Disclosure = Disclosure()
    masks: Masks = None
    purpose: str = ""
    slot: str = ""
    intent: bytes = b""
    inputs: tuple[bytes, ...] = ()


@dataclass(slots=True)
class _CoalitionCache:
    """What earlier requests have read from one coalition's records. Only a stopped node can prune those."""

    tracker: EgressTracker = field(default_factory=EgressTracker)
    versions: dict[bytes, _VersionFacts] = field(default_factory=dict[bytes, _VersionFacts])
    descriptions: dict[_Description, _Description] = field(default_factory=dict[_Description, _Description])
    """The objects that all versions with the same columns and masks use, so that each is stored only once."""
    starts: dict[str, dict[bytes, int]] = field(default_factory=dict[str, dict[bytes, int]])
    """When this organization's possible upload steps started, by asset and intent."""
    skipped_assets: set[str] = field(default_factory=set[str])
    """The other assets, whose starts aren't stored."""
    last_start: int = 0


class TransferLister:
    """Lists transfers, and remembers what it has read. Hold `lock` until a list is finished."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self._caches = defaultdict[CoalitionCore, _CoalitionCache](_CoalitionCache)

    def list_transfers(
        self, first: CoalitionCore, trace_masks: Callable[[CoalitionCore, Version], Masks]
    ) -> Iterator[TransfersResponse | None]:
        """Yield `None` between batches of records, and finally the list."""
        now = first.clock.now()
        collector = _TransferCollector(first, self._caches, trace_masks)
        events: list[tuple[CoalitionCore, EgressEvent]] = []
        for core in first.coalitions:
            tracker = self._caches[core].tracker
            yield from tracker.read_new_records(core, 0)
            events += [(core, event) for event in tracker.list_events()]
        yield from collector.collect(events)
        yield TransfersResponse(
            [(route, list(transfers)) for route, transfers in collector.routes.items()],
            list_unrecorded_periods(first),
            [coalition.name for coalition in first.coalitions.unavailable],
            first.identity.member,
            min(core.record_set.chain[0].body.started for core in first.coalitions),
            now,
        )


def _read_new_starts(
    core: CoalitionCore, known: _CoalitionCache, may_upload: Callable[[str], bool]
) -> Iterator[None]:
    # A new policy can turn any asset into an upload step.
    if any(map(may_upload, known.skipped_assets)):
        known.skipped_assets.clear()
        known.last_start = 0
    for numbers in batched(
        core.store.list_row_numbers("start", 0, known.last_start), BATCH_SIZE, strict=False
    ):
        for row in core.store.get_by_row_numbers(list(numbers)):
            start = row.read_body(Start) if row.member == core.identity.member else None
            header = row.read_header()
            if start is None or header is None or header.realm != PRODUCTION:
                continue
            if may_upload(start.asset):
                known.starts.setdefault(start.asset, {})[start.intent] = row.at
            else:
                known.skipped_assets.add(start.asset)
        known.last_start = max(known.last_start, *numbers)
        yield


class _TransferCollector:
    """Turns the events of all coalitions into routes, for one request."""

    def __init__(
        self,
        first: CoalitionCore,
        caches: dict[CoalitionCore, _CoalitionCache],
        trace_masks: Callable[[CoalitionCore, Version], Masks],
    ) -> None:
        self.routes = defaultdict[Route, set[Transfer]](set)
        self._first = first
        self._caches = caches
        self._trace_masks = trace_masks
        self._reader = DisclosureReader()
        self._attempts = AttemptIndex(first)
        self._unlisted = {each.version: each for each in self._attempts.attempts if each.status != "failed"}
        """The attempts for which no event has been found so far, by version."""
        self._contacts = {each.entry.key: each.entry.contact for each in self._attempts.recipients}
        self._describe = cache(self._describe_contents)
        self._get_delivery_route = cache(self._build_delivery_route)
        self._copies = set[tuple[str, str]]()
        """The partner and the slot of each copy."""
        self._purposes = defaultdict[tuple[str, str], set[str]](set)
        """The purposes of partners' steps, by partner and by the slot that they read."""
        self._finished = set[tuple[bytes, str]]()
        """The intent and the asset of each export or side effect that is already listed."""
        self._table_exports = set[str]()
        self._upload_steps = set[str]()

    def collect(self, events: list[tuple[CoalitionCore, EgressEvent]]) -> Iterator[None]:
        # Each stage relies on what the earlier ones have found.
        stages: list[tuple[Collection[How], Callable[[CoalitionCore, EgressEvent], None]]] = [
            (["delivery"], self._add_delivery),
            (["export"], self._add_export),
            (["effect"], self._add_effect),
            (["use"], self._note_purpose),
            (["copy"], self._add_copy),
            (["use", "key"], self._add_partner_step),
            (_CHANNELS_WITHOUT_INDEX, self._add_without_index),
        ]
        for kinds, add in stages:
            selected = [(core, event) for core, event in events if event.egress.path.how in kinds]
            for batch in batched(selected, BATCH_SIZE, strict=False):
                for core, event in batch:
                    add(core, event)
                yield
        for core in self._first.coalitions:
            yield from self._add_unfinished_uploads(core)
        for attempt in self._unlisted.values():
            self._add_attempt(attempt)
            yield

    # Files of `comity export`

    def _add_delivery(self, core: CoalitionCore, event: EgressEvent) -> None:
        facts = self._read_version(core, event.record)
        self._unlisted.pop(event.attempt, None)
        self._finished.add((facts.intent, facts.disclosure.asset))
        status = self._attempts.get_status(core, event.record, facts.intent, event.attempt)
        if status == "failed":
            return
        path = event.egress.path
        declared = min(facts.disclosure.contents.declared_recipients, default="")
        recipient = self._attempts.name_recipient(path.asset, event.attempt, path.to, declared)
        attempt = self._attempts.find_attempt(event.attempt)
        basis: DeliveryBasis = "delivered" if status == "delivered" else "possibly_delivered"
        route = self._get_delivery_route(basis, facts.disclosure, facts.masks, facts.purpose, recipient)
        delivery = attempt.run if attempt is not None and attempt.run else facts.slot
        self.routes[route].add(Transfer(event.at, delivery, event.record.hex()))

    def _build_delivery_route(
        self,
        basis: DeliveryBasis,
        disclosure: Disclosure,
        masks: Masks,
        purpose: str,
        recipient: RecipientName,
    ) -> Route:
        route = self._build_route("delivery", basis, _VersionFacts(disclosure, masks, purpose))
        return self._address(route, recipient)

    def _add_attempt(self, attempt: Attempt) -> None:
        """List an attempt that no record shows as a delivery, for example because its intent was pruned."""
        record = bytes.fromhex(attempt.version)
        facts = self._read_version(self._first.coalitions.find_core_with_record(record, self._first), record)
        basis: DeliveryBasis = "delivered" if attempt.status == "delivered" else "possibly_delivered"
        route = replace(self._build_route("delivery", basis, facts), asset=attempt.asset)
        directory = get_directory(attempt.destination)
        name = self._attempts.name_recipient(
            attempt.asset, attempt.version, directory, attempt.declared_recipient
        )
        self.routes[self._address(route, name)].add(Transfer(attempt.at, attempt.run, attempt.version))

    def _address(self, route: Route, recipient: RecipientName) -> Route:
        if recipient.kind == "destination":
            return replace(route, destination=recipient.name)
        return replace(
            route, name=recipient.name, key=recipient.key, contact=self._contacts.get(recipient.key, "")
        )

    # Other exports, and upload steps

    def _add_export(self, core: CoalitionCore, event: EgressEvent) -> None:
        facts = self._read_version(core, event.record)
        asset = facts.disclosure.asset
        contents = facts.disclosure.contents
        self._finished.update((intent, asset) for _, intent in list_linked_intents(core, facts.intent))
        # Once its intent is pruned, only its attempt shows that `comity export` sent a version.
        if facts.masks is None and self._attempts.find_attempt(identify_attempt(core, event.record)):
            return
        if contents.columns or contents.is_adopted:
            self._table_exports.add(asset)
            # A share records each download itself, so merely writing its version sends nothing.
            if not contents.declared_recipients and list_sharing_coalitions(self._first, asset):
                return
            for name in contents.declared_recipients or [""]:
                route = replace(self._build_route("export", "declared", facts), name=name)
                self.routes[route].add(Transfer(event.at, facts.slot, event.record.hex()))
            return
        self._upload_steps.add(asset)
        step = Route("upload", asset, "declared", purpose=facts.purpose)
        self._add_upload(core, step, facts.intent, event.at, facts.inputs, contents.declared_recipients)

    def _add_effect(self, core: CoalitionCore, event: EgressEvent) -> None:
        self._add_possible_upload(core, event.egress.path.asset, event.record, event.at)

    def _add_unfinished_uploads(self, core: CoalitionCore) -> Iterator[None]:
        """List the upload steps that started and left no version, because they may have failed after sending."""
        may_upload = cache(partial(self._may_upload, core))
        yield from _read_new_starts(core, self._caches[core], may_upload)
        for asset, starts in self._caches[core].starts.items():
            if may_upload(asset):
                for intent, at in starts.items():
                    if (intent, asset) not in self._finished and find_route(core, intent) is None:
                        self._add_possible_upload(core, asset, intent, at)
                        yield
            yield

    def _may_upload(self, core: CoalitionCore, asset: str) -> bool:
        """Check whether an asset is a known upload step, or an export that has never recorded a table."""
        if asset in self._upload_steps:
            return True
        governance = core.record_set.get_governance()
        if governance is None or asset in self._table_exports:
            return False
        return any(map(is_export_entry, governance.list_asset_rules(asset)))

    def _add_possible_upload(self, core: CoalitionCore, asset: str, intent_id: bytes, at: int) -> None:
        intent = core.record_set.get(intent_id, Intent)
        if intent is None or (intent_id, asset) in self._finished:
            return
        self._finished.update((linked, asset) for _, linked in list_linked_intents(core, intent_id))
        inputs = set[bytes]().union(*(g.collect_input_ids() for g in intent.body.classes if g.asset == asset))
        governance = core.record_set.get_governance()
        rules = governance.list_asset_rules(asset) if governance is not None else ()
        step = Route("upload", asset, "possibly_delivered", purpose=intent.body.purpose)
        self._add_upload(
            core, step, intent_id, at, inputs, {rule.declared_recipient for rule in rules} - {""}
        )

    def _add_upload(
        self,
        core: CoalitionCore,
        step: Route,
        intent: bytes,
        at: int,
        inputs: Iterable[bytes],
        declared: frozenset[str] | set[str],
    ) -> None:
        """List each input of a step that records no table, because the step may have sent all of them."""
        sources = [(core, record) for record in inputs]
        for slots in get_crossing_slots(core, intent).values():
            for slot in slots:
                found = core.coalitions.find_versions_in_slot(slot)
                sources.append((found[0][0], found[0][1].id) if found else (core, b""))
        lists = load_intent_state(core, intent).filter_lists
        sources = [each for each in sources if self._read_version(*each).disclosure.asset not in lists]
        for holder, record in sources or [(core, b"")]:
            facts = self._read_version(holder, record)
            columns, is_personal = self._describe(facts.disclosure, facts.masks)
            for name in declared or facts.disclosure.contents.declared_recipients or [""]:
                route = replace(step, name=name, columns=columns, is_personal=is_personal)
                self.routes[route].add(Transfer(at, intent.hex(), record.hex()))

    # Partners and agents

    def _note_purpose(self, core: CoalitionCore, event: EgressEvent) -> None:
        if (intent := core.record_set.get(event.record, Intent)) is not None:
            for _, facts in self._list_read_versions(core, event, intent.body):
                self._purposes[event.egress.path.to, facts.slot].add(intent.body.purpose)

    def _add_copy(self, core: CoalitionCore, event: EgressEvent) -> None:
        facts = self._read_version(core, event.record)
        partner = event.egress.path.to
        self._copies.add((partner, facts.slot))
        if event.egress.is_fetched:
            route = self._build_route("share", "delivered", facts)
        else:
            route = self._build_route("exchange", "possibly_delivered", facts)
        name = "All partners" if partner == EVERYBODY else partner
        for purpose in self._purposes.get((partner, facts.slot)) or [facts.purpose]:
            transfer = Transfer(event.at, facts.slot, event.record.hex())
            self.routes[replace(route, name=name, purpose=purpose)].add(transfer)

    def _add_partner_step(self, core: CoalitionCore, event: EgressEvent) -> None:
        """List the versions that a partner's step may have read without a recorded copy, as from a common store."""
        partner = event.egress.path.to
        if (intent := core.record_set.get(event.record, Intent)) is None:
            # The node sent a key, but no longer has the step that shows for which versions.
            self._add_without_index(core, event)
            return
        for record, facts in self._list_read_versions(core, event, intent.body):
            if (partner, facts.slot) in self._copies:
                continue
            # The node records every download of a share, so a step that didn't start got nothing.
            if not event.egress.is_confirmed and _is_served_by_node(core, record):
                continue
            route = self._build_route("partner_step", "possibly_delivered", facts)
            transfer = Transfer(event.at, facts.slot, record.hex())
            self.routes[replace(route, name=partner, purpose=intent.body.purpose)].add(transfer)

    def _list_read_versions(
        self, core: CoalitionCore, event: EgressEvent, intent: Intent
    ) -> list[tuple[bytes, _VersionFacts]]:
        inputs = [(record, self._read_version(core, record)) for record in intent.collect_input_ids()]
        return [
            (record, facts) for record, facts in inputs if facts.disclosure.asset == event.egress.path.asset
        ]

    def _add_without_index(self, _core: CoalitionCore, event: EgressEvent) -> None:
        path = event.egress.path
        _, is_personal = self._describe(event.egress.disclosure, frozenset[MaskedColumn]())
        # The response to a pooled query has only aggregates.
        is_personal = is_personal and path.how != "answer"
        channel = _CHANNELS_WITHOUT_INDEX.get(path.how, "partner_step")
        route = Route(channel, path.asset, "possibly_delivered", path.to, is_personal=is_personal)
        self.routes[route].add(Transfer(event.at, event.record.hex()))

    # Versions and their columns

    def _read_version(self, core: CoalitionCore, record: bytes) -> _VersionFacts:
        known = self._caches[core].versions
        if record in known:
            return known[record]
        version = core.record_set.get(record, MaterializationRecord) if record else None
        row = find_record_row(core, record) if version is not None else None
        if version is None or row is None:
            return _VersionFacts()
        body = version.body
        disclosure = self._reader.read_any_version(core, row)
        has_permits = all(authorization.epoch for authorization in disclosure.authorizations)
        masks = self._trace_masks(core, version) if has_permits else None
        description = (disclosure._replace(authorizations=()), masks)
        known[record] = _VersionFacts(
            *self._caches[core].descriptions.setdefault(description, description),
            version.header.governance.purpose if version.header.governance is not None else "",
            f"{body.asset}@{body.partition}@{body.generation}",
            body.intent,
            body.inputs,
        )
        return known[record]

    def _build_route(self, channel: Channel, basis: DeliveryBasis, facts: _VersionFacts) -> Route:
        columns, is_personal = self._describe(facts.disclosure, facts.masks)
        asset = facts.disclosure.asset
        return Route(channel, asset, basis, purpose=facts.purpose, columns=columns, is_personal=is_personal)

    def _describe_contents(
        self, disclosure: Disclosure, masks: Masks
    ) -> tuple[tuple[tuple[str, str], ...], bool]:
        """Return each column's name and treatment, and whether the data may be personal."""
        contents = disclosure.contents
        observed = dict(contents.replaced)
        traced = {mask.column: REPLACEMENT_LABELS[mask.code] for mask in masks or ()}
        treatments: dict[str, str] = {}
        for name in map(unescape_column_name, contents.columns):
            if name in observed:
                treatments[name] = observed[name]
            elif masks is None or (contents.is_adopted and name.casefold() in traced):
                treatments[name] = "unknown"
            else:
                treatments[name] = traced.get(name.casefold(), "unchanged")

        described = describe_columns(self._first, disclosure.asset, contents)
        sensitive = {*described["classed"], *described["guessed"]}
        is_personal = (
            masks is None
            or not treatments
            or _has_subject(self._first, disclosure.asset)
            or REPLACEMENT_LABELS[PSEUDONYM]
            in (*observed.values(), *(REPLACEMENT_LABELS[m.code] for m in masks))
            or any(treatments.get(name) != REPLACEMENT_LABELS[FIXED] for name in sensitive)
        )
        return tuple(treatments.items()), is_personal


def _has_subject(first: CoalitionCore, asset: str) -> bool:
    """Check whether a current policy says that an asset's rows are about people."""
    for core in first.coalitions:
        governance = core.record_set.get_governance()
        if governance is not None and any(rule.subject for rule in governance.list_asset_rules(asset)):
            return True
    return False


def _is_served_by_node(core: CoalitionCore, version: bytes) -> bool:
    observations = (row.read_body(Observation) for row in core.store.list_rows_by_subject(version))
    return any(body is not None and is_fetch_permission_only(body) for body in observations)
