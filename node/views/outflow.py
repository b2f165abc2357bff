"""Lists, for the web UI, the data that has recently left the organization.

This covers exports and their deliveries, copies, keys, pooled query results, partners' uses and forwards, agents'
queries, and external effects, as far as the records show them. This code runs on the worker thread.

The web UI requests the list again after every change, so a record is read again only if its meaning may have changed.
Most records are not verified again, because they were verified when they were stored.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from comity.attestation.state_machines.releases import RELEASED_TO, is_fetch, is_fetch_permission_only
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.disclosure_rules import (
    How,
    RecipientName,
    classify_copy,
    find_key_recipient,
    is_agent_extract,
)
from comity.node.derived_state.locations import get_directory
from comity.node.derived_state.step_starts import find_output_start, has_started, iter_staged_outputs
from comity.node.store.rows import RecordRow
from comity.node.store.state_rows import DeliveryRow
from comity.node.views.delivery_attempts import AttemptIndex, identify_attempt
from comity.node.views.uses import (
    find_delivered_destination,
    list_copy_approvers,
    list_forward_approvers,
    may_have_read_inputs,
)
from comity.node.views.version_disclosures import (
    Contents,
    Disclosure,
    DisclosureReader,
    find_record_row,
    inherit_replacements,
)
from comity.protocol.bodies.deliveries import DELIVERY_CLAIM
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, ShareRelease, Start
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.limits import VOTE_REQUEST_AGE_S_MAX
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE, is_site_response_asset
from comity.protocol.serialization.envelope import Header
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import AssetName

BATCH_SIZE: Final = 25
"""The number of records to read before yielding to other work. They take about a hundredth of a second."""
_EVIDENCE_KINDS: Final = ("intent", "observation", "actuation", "share_release")
"""The kinds of records that can show a disclosure."""
_PROGRESS_KINDS: Final = ("vote", "permit", "refusal", "start", "actuation", "observation")
"""The kinds of records that can change what an earlier intent or version shows."""


class EgressPath(NamedTuple):
    """One route by which an asset's data left the organization.

    `to` is the receiving member or agent, or a delivery's directory. It is empty for an export, and for a step's side
    effect outside the pipeline, such as sending a message.
    """

    asset: str
    how: How
    to: str


class Egress(NamedTuple):
    """A route, together with what was sent by it and who allowed that, if a version was sent.

    Attributes:
        via: for a forward, the partner that sent the version.
        derived_from: for a forward, this organization's assets that the version is known to be derived from.
        is_confirmed: false for a partner's step that isn't known to have started, and for a version of `comity export`
            whose upload wasn't reported.
        is_fetched: for a copy, whether the partner downloaded it through a share.
        recipient: for a delivery, whoever got the file.
    """

    path: EgressPath
    disclosure: Disclosure = Disclosure()
    copy_approved_by: tuple[str, ...] = ()
    via: str = ""
    derived_from: tuple[str, ...] = ()
    is_confirmed: bool = True
    is_fetched: bool = False
    recipient: RecipientName | None = None


class EgressEvent(NamedTuple):
    """One disclosure. `key` identifies the version or step, and is the same in all of the node's coalitions.

    A delivery also has the name of its `attempt` and, if it isn't confirmed, its `intent`.
    """

    egress: Egress
    at: int
    record: bytes
    key: Hashable
    attempt: str = ""
    intent: bytes = b""


@dataclass(slots=True)
class EgressHistory:
    """When data last left by a route, the ID of the version or intent that explains it, and the keys of all events."""

    at: int = 0
    record: bytes = b""
    events: set[Hashable] = field(default_factory=set[Hashable])


class EgressTracker:
    """An incrementally updated index of how and when data left the organization, in one coalition."""

    def __init__(self) -> None:
        self._last_evidence = dict.fromkeys(_EVIDENCE_KINDS, 0)
        """The row number of the last record that was read, by record kind."""
        self._last_progress = dict[str, int]()
        self._events = dict[bytes, list[EgressEvent]]()
        """The disclosures that each record shows, by the record's ID."""
        self._stale = set[bytes]()
        """The records to read again, because a related record has arrived or is still missing."""
        self._egresses = dict[Egress, Egress]()
        """The one object that all events with an equal route use, so that a list of columns is stored only once."""

    def add_egress_since(
        self, core: CoalitionCore, since: int, attempts: AttemptIndex, found: dict[Egress, EgressHistory]
    ) -> Iterator[None]:
        """Add to `found` the routes by which data left the organization at or after the time `since`.

        This is a generator that yields between batches of records, so that other work can run.
        """
        # A step can start days after it was requested.
        requested_since = since - VOTE_REQUEST_AGE_S_MAX
        yield from self.read_new_records(core, requested_since)
        for number, (record_id, events) in enumerate(list(self._events.items()), 1):
            if all(event.at < requested_since for event in events):
                del self._events[record_id]
                self._egresses.clear()
            for event in events:
                if event.at >= since and (egress := _apply_attempt(core, event, attempts)):
                    history = found.setdefault(egress, EgressHistory())
                    history.at, history.record = max((history.at, history.record), (event.at, event.record))
                    history.events.add(event.key)
            if number % BATCH_SIZE**2 == 0:
                yield

    def read_new_records(self, core: CoalitionCore, since: int) -> Iterator[None]:
        """Update the index with the records that are dated `since` or later, yielding between batches."""
        reader = _EventReader(core)
        yield from self._mark_stale_records(core, since)
        for number, record_id in enumerate(list(self._stale), 1):
            if (row := find_record_row(core, record_id)) is not None and row.kind in _EVIDENCE_KINDS:
                yield from self._index_record(reader, row)
            else:
                self._stale.discard(record_id)
            if number % BATCH_SIZE == 0:
                yield
        for kind, after in self._last_evidence.items():
            for rows in _iter_row_batches(core, core.store.list_row_numbers(kind, since, after)):
                for row in rows:
                    yield from self._index_record(reader, row)
                    self._last_evidence[kind] = row.row_number
                yield

    def list_events(self) -> list[EgressEvent]:
        """Return the disclosures in the index, including the deliveries whose attempts failed."""
        return [event for events in self._events.values() for event in events]

    def _mark_stale_records(self, core: CoalitionCore, since: int) -> Iterator[None]:
        """Mark the intents and versions that records have arrived about since the previous call."""
        for kind in _PROGRESS_KINDS:
            row_numbers = core.store.list_row_numbers(kind, since, self._last_progress.get(kind, 0))
            for rows in _iter_row_batches(core, row_numbers if kind in self._last_progress else []):
                for row in rows:
                    self._stale.update(_list_affected_records(row))
                yield
            self._last_progress[kind] = max(row_numbers, default=self._last_progress.get(kind, 0))
            yield

    def _index_record(self, reader: _EventReader, row: RecordRow) -> Iterator[None]:
        events = yield from reader.read_events(row)
        self._events.pop(row.id, None)
        if events:
            self._events[row.id] = [self._share_egress(event) for event in events]
        if row.id in reader.incomplete:
            self._stale.add(row.id)
        else:
            self._stale.discard(row.id)

    def _share_egress(self, event: EgressEvent) -> EgressEvent:
        return event._replace(egress=self._egresses.setdefault(event.egress, event.egress))


def _apply_attempt(core: CoalitionCore, event: EgressEvent, attempts: AttemptIndex) -> Egress | None:
    """Return an event's route, with its recipient if it is a delivery, or `None` if the delivery failed."""
    egress = event.egress
    if egress.path.how != "delivery":
        return egress
    if (
        not egress.is_confirmed
        and attempts.get_status(core, event.record, event.intent, event.attempt) == "failed"
    ):
        return None
    declared = min(egress.disclosure.contents.declared_recipients, default="")
    recipient = attempts.name_recipient(egress.path.asset, event.attempt, egress.path.to, declared)
    return egress._replace(recipient=recipient)


def _iter_row_batches(core: CoalitionCore, row_numbers: list[int]) -> Iterator[list[RecordRow]]:
    for first in range(0, len(row_numbers), BATCH_SIZE):
        yield core.store.get_by_row_numbers(row_numbers[first : first + BATCH_SIZE])


def _list_affected_records(row: RecordRow) -> tuple[bytes, ...]:
    """Return the intent whose progress a record shows, or the version whose delivery it reports."""
    if row.kind in ("start", "actuation"):
        work = row.read_body(Start) if row.kind == "start" else row.read_body(MaterializationRecord)
        return (work.intent,) if work is not None else ()
    if row.kind == "observation" and getattr(row.read_body(Observation), "claim", "") != DELIVERY_CLAIM:
        return ()
    return header.subject if (header := row.read_header()) is not None else ()


class _EventReader:
    """Reads the disclosures that one coalition's records show. Its caches are valid for one update of the index.

    Attributes:
        incomplete: the IDs of partners' records of copies for which a version or a decision is missing.
    """

    def __init__(self, core: CoalitionCore) -> None:
        self.incomplete = set[bytes]()
        self._core = core
        self._member = core.identity.member
        self._reader = DisclosureReader()
        self._inputs = dict[bytes, Disclosure]()
        self._sources = dict[bytes, tuple[set[Disclosure], bool]]()

    def read_events(self, row: RecordRow) -> Generator[None, None, list[EgressEvent]]:
        if row.kind == "observation":
            return (yield from self._read_observation(row))
        if row.kind == "actuation":
            return (yield from self._read_export(row))
        if row.kind == "share_release":
            return (yield from self._read_key_delivery(row))
        if (intent := row.read_body(Intent)) is None:
            return []
        if row.member == self._member:
            return list(self._iter_own_step_events(row, intent))
        extracts = list(self._iter_partner_extracts(row, intent))
        return extracts or (yield from self._read_partner_uses(row, intent))

    def _read_key_delivery(self, row: RecordRow) -> Generator[None, None, list[EgressEvent]]:
        release = row.read_body(ShareRelease) if row.member == self._member else None
        if release is None or not (recipient := find_key_recipient(self._member, release)):
            return []
        disclosures = set[Disclosure]()
        for number, version in enumerate(release.versions, 1):
            disclosures.add(self._reader.read(self._core, find_record_row(self._core, version)))
            if number % BATCH_SIZE == 0:
                yield
        keys = (Egress(EgressPath(each.asset, "key", recipient), each) for each in disclosures if each.asset)
        return [EgressEvent(key, row.at, release.intent or row.id, release.intent) for key in keys]

    def _iter_partner_extracts(self, row: RecordRow, intent: Intent) -> Iterator[EgressEvent]:
        """Yield the extracts that a partner's agent received of tables that this organization owns or co-owns."""
        core = self._core
        extracts = {group.asset for group in intent.classes if is_agent_extract(group)}
        for at, staged in iter_staged_outputs(core, row.id, row.member) if extracts else ():
            source = get_extract_source(staged.asset)
            inputs = core.record_set.get_all(staged.inputs, MaterializationRecord)
            states = (version.header.governance for version in inputs if version.body.asset == source)
            if staged.asset in extracts and any(state and self._member in state.owners for state in states):
                disclosure = self._reader.read_extract([(core, row.id)], staged.asset, row.member)
                path = EgressPath(source, "extract", intent.requester)
                yield EgressEvent(Egress(path, disclosure), at, row.id, row.id)

    def _read_partner_uses(self, row: RecordRow, intent: Intent) -> Generator[None, None, list[EgressEvent]]:
        read = set[Disclosure]()
        for version in intent.collect_input_ids():
            if version not in self._inputs:
                self._inputs[version] = self._reader.read(self._core, find_record_row(self._core, version))
                if len(self._inputs) % BATCH_SIZE == 0:
                    yield
            if (asset := self._inputs[version].asset) and not is_site_response_asset(asset):
                read.add(self._inputs[version])
        if not read or not may_have_read_inputs(self._core, row):
            return []
        is_confirmed = has_started(self._core, row.id, row.member)
        uses = (
            Egress(EgressPath(each.asset, "use", row.member), each, is_confirmed=is_confirmed)
            for each in read
        )
        return [EgressEvent(use, row.at, row.id, row.id) for use in uses]

    def _read_export(self, row: RecordRow) -> Generator[None, None, list[EgressEvent]]:
        """Describe an export's version. If it lists no columns, as for an upload step, describe each of its inputs."""
        core = self._core
        reader = self._reader
        version = row.read_body(MaterializationRecord) if row.member == self._member else None
        # A delivered version is listed with the observation of its delivery.
        if version is None or core.store.find(DeliveryRow, row.id) is not None:
            return []
        if (route := find_route(core, version.intent)) is not None:
            return self._read_possible_delivery(row, version, route.destination)
        if not reader.is_first_export_record(core, row):
            return []
        export = reader.read(core, row)
        own = export.contents
        contents = set[Contents]()
        for number, input_id in enumerate(() if own.columns or own.is_adopted else version.inputs):
            source = reader.read(core, find_record_row(core, input_id))
            recipients = own.declared_recipients or source.contents.declared_recipients
            contents.add(
                source.contents._replace(
                    read_from=source.asset, declared_recipients=recipients, is_adopted=False
                )
            )
            if number % BATCH_SIZE == 0:
                yield
        egress = Egress(EgressPath(export.asset, "export", ""))
        exports = (egress._replace(disclosure=export._replace(contents=each)) for each in contents or {own})
        return [EgressEvent(each, row.at, row.id, _get_version_key(version)) for each in exports]

    def _read_possible_delivery(
        self, row: RecordRow, version: MaterializationRecord, destination: str
    ) -> list[EgressEvent]:
        """Describe a version that `comity export` committed, but whose delivery isn't confirmed."""
        core = self._core
        header = row.read_header()
        if header is None or (header.outcome, header.realm) != ("promoted", PRODUCTION):
            return []
        path = EgressPath(version.asset, "delivery", get_directory(destination))
        egress = Egress(path, self._reader.read(core, row), is_confirmed=False)
        attempt = identify_attempt(core, row.id)
        return [EgressEvent(egress, row.at, row.id, _get_version_key(version), attempt, version.intent)]

    def _read_observation(self, row: RecordRow) -> Generator[None, None, list[EgressEvent]]:
        body = row.read_body(Observation)
        header = row.read_header()
        events = list[EgressEvent]()
        if body is None or header is None or header.outcome != "observed" or is_fetch_permission_only(body):
            return events
        is_own = row.member == self._member
        if body.claim != RELEASED_TO and not (is_own and body.claim == DELIVERY_CLAIM):
            return events
        for subject in header.subject:
            found = find_record_row(self._core, subject)
            version = found.read_body(MaterializationRecord) if found and found.kind == "actuation" else None
            if found is None or version is None:
                if not is_own:
                    self.incomplete.add(row.id)
                continue
            egress = yield from self._describe_transfer(row.id, header, body, found, version)
            if egress is not None:
                attempt = identify_attempt(self._core, subject) if body.claim == DELIVERY_CLAIM else ""
                events.append(EgressEvent(egress, row.at, subject, _get_version_key(version), attempt))
        return events

    def _describe_transfer(
        self, record: bytes, header: Header, body: Observation, row: RecordRow, version: MaterializationRecord
    ) -> Generator[None, None, Egress | None]:
        """Describe the delivery, copy, or forward that an observation states about the version in `row`."""
        core = self._core
        if body.claim == DELIVERY_CLAIM:
            path = EgressPath(
                version.asset, "delivery", get_directory(find_delivered_destination(core, row.id))
            )
            return Egress(path, self._reader.read(core, row)) if row.member == self._member else None
        if (copy := classify_copy(self._member, header, body, row.member, version.asset)) is None:
            return None
        path = EgressPath(version.asset, *copy)
        if path.how != "forward":
            path = path._replace(asset=_get_listed_name(path.asset))
            disclosure = self._reader.read(core, row)
            if path.how == "answer":
                disclosure = Disclosure(path.asset, authorizations=disclosure.authorizations)
            approvers = list_copy_approvers(core, row.id, body)
            is_fetched = path.how == "copy" and is_fetch(body)
            return Egress(path, disclosure, tuple(approvers), is_fetched=is_fetched)
        if row.id not in self._sources:
            self._sources[row.id] = yield from _find_own_sources(core, version, self._reader)
        sources, is_complete = self._sources[row.id]
        if not is_complete:
            self.incomplete.add(record)
        state = getattr(row.read_header(), "governance", None)
        if not sources and (state is None or self._member not in state.owners):
            return None
        disclosure = self._reader.read_any_version(core, row)
        if not all(authorization.epoch for authorization in disclosure.authorizations):
            self.incomplete.add(record)
        approvers = list_forward_approvers(core, path.asset, path.to, header.at)
        if is_complete:
            disclosure = disclosure._replace(contents=inherit_replacements(disclosure.contents, sources))
        assets = sorted({_get_listed_name(source.asset) for source in sources})
        return Egress(path, disclosure, tuple(approvers), row.member, tuple(assets))

    def _iter_own_step_events(self, row: RecordRow, intent: Intent) -> Iterator[EgressEvent]:
        for path, output in _iter_own_egress_paths(intent):
            if (started := find_output_start(self._core, row.id, output)) is None:
                continue
            linked = list_linked_intents(self._core, row.id)
            disclosure = self._reader.read_extract(linked, output) if path.how == "agent" else Disclosure()
            yield EgressEvent(Egress(path, disclosure), started[0], row.id, linked[0][1])


def _find_own_sources(
    core: CoalitionCore, version: MaterializationRecord, reader: DisclosureReader
) -> Generator[None, None, tuple[set[Disclosure], bool]]:
    """Describe this organization's nearest versions in a partner's lineage, and say if that lineage is complete."""
    sources = set[Disclosure]()
    is_complete = True
    pending = list(version.inputs)
    seen = set(version.inputs)
    while pending:
        row = find_record_row(core, pending.pop())
        source = row.read_body(MaterializationRecord) if row is not None else None
        if row is None or source is None:
            is_complete = False
        elif row.member == core.identity.member:
            sources.add(reader.read(core, row))
        else:
            pending += set(source.inputs) - seen
            seen.update(source.inputs)
        if (len(seen) - len(pending)) % BATCH_SIZE == 0:
            yield
    return sources, is_complete


def _get_version_key(version: MaterializationRecord) -> Hashable:
    return version.asset, version.partition, version.generation


def _get_listed_name(asset: str) -> str:
    """Return an asset's ID, or for a response to a pooled query the table's name, so that its responses are one row."""
    return AssetName.from_id(asset).parts[1] if is_site_response_asset(asset) else asset


def _iter_own_egress_paths(intent: Intent) -> Iterator[tuple[EgressPath, str]]:
    """Yield the ways in which one of the organization's own intents sends data out of the organization.

    There are two ways: an agent's query, and a side effect outside the pipeline, such as sending a message. Each is
    paired with the intent's output asset. A transfer to another coalition doesn't count, because partners receive only
    signed records until the data itself is copied.
    """
    for group in intent.classes:
        if group.media_type == OFFER_EXTRACT_MEDIA_TYPE:
            continue
        if source := get_extract_source(group.asset):
            yield EgressPath(source, "agent", intent.requester), group.asset
        # The effect of `comity export` is listed with its version, if there is one.
        if group.external_effect and intent.run.orchestrator != EXPORT_ORCHESTRATOR:
            yield EgressPath(group.asset, "effect", ""), group.asset
