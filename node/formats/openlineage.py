"""Builds OpenLineage's run events from a node's own records: event types, facets, and names of jobs and datasets.

`notify/lineage_outbox.py` says which records are due.
A job makes one asset. A run is one attempt at one partition, or one refusal. The same record always gives the same run
id, so a receiver can take an event twice.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from comity import __version__
from comity.attestation.evaluation.claims import PermittedPartition, permitted_items
from comity.node.client.column_schemas import SUPERSEDED
from comity.node.client.step_schemas import DatasetLocation
from comity.node.core.intent_state import decode_state
from comity.node.formats.lineage_data import URN, Json, RecordReader, cause_json, governance
from comity.node.store.queries import Store
from comity.protocol.bodies.contradictions import VersionSlot
from comity.protocol.bodies.execution import (
    Intent,
    MaterializationRecord,
    PartitionGroup,
    Permit,
    Start,
    Verification,
)
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.errors import DecodeError
from comity.protocol.pooling.records import EXTRACT_TYPE
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_values import date_of

PRODUCER: Final = f"{URN}producer:{__version__}"
FACET: Final = "comity_governance"
FACET_SCHEMA: Final = f"{URN}openlineage:governance-facet:1"
"""The `$id` of docs/governance-facet.schema.json."""
_SPEC: Final = "https://openlineage.io/spec"
NAMESPACE_CHARS_MAX: Final = 1_024
"""The longest namespace that Marquez reads."""
_NOT_IN_A_NAMESPACE: Final = re.compile(r"[^A-Za-z0-9_:;=/.-]")


def _facet(version: str, name: str, /, **fields: Json) -> Json:
    """One of OpenLineage's own facets."""
    return {
        "_producer": PRODUCER,
        "_schemaURL": f"{_SPEC}/facets/{version}/{name}.json#/$defs/{name}",
        **fields,
    }


@dataclass(frozen=True, slots=True)
class _LineageRun:
    """The decision that a run is under, and its class. `key` gives the run its id. `output` is as in `governance`."""

    key: str
    decision: bytes
    group: PartitionGroup
    output: PermittedPartition | int
    about: Mapping[str, Json]


@dataclass
class RunEventBuilder:
    """Makes the events of one coalition. It only reads the store, so it may work beside the node's worker thread.

    Attributes:
        place: finds the place of the data by realm, asset and partition.
        realm_of: finds the realm of a version that has crossed from another coalition.
        sentences: what the rules say to people, by their ids.

    Raises:
        DecodeError: any method may raise it, if a record was pruned or erased.
    """

    store: Store
    job_namespace: str
    place: Callable[[str, str, str], DatasetLocation | None]
    realm_of: Callable[[VersionSlot], str]
    sentences: Mapping[str, str]
    _results: dict[bytes, set[tuple[bytes, str]]] = field(default_factory=dict[bytes, set[tuple[bytes, str]]])

    @cached_property
    def _records(self) -> RecordReader:
        return RecordReader(lambda record: next(iter(self.store.get([record])), None))

    def of_record(self, record: bytes) -> Iterator[Json]:
        """The events of one record. Most kinds have none."""
        header = self._records.header(record)
        if header.kind == "start":
            for run in self._runs(record).values():
                yield self._event("START", header.at, run)
        elif header.kind == "actuation":
            yield self._end_event(record)
        elif header.kind in ("permit", "refusal"):
            yield from self._refusal_events(record)

    def of_failure(self, start: bytes, at: int, codes: Sequence[str]) -> Iterator[Json]:
        """The events for the partitions of a start that have no result."""
        permit = self._records.body(start, Start).permit
        if permit not in self._results:
            self._results[permit] = set(self._made_under(permit))
        for partition, run in self._runs(start).items():
            if (start, partition) in self._results[permit]:
                continue
            if SUPERSEDED in codes:
                yield self._event("ABORT", at, run)
            else:
                yield self._event("FAIL", at, run, error=", ".join(codes) or "the step failed")

    def _made_under(self, permit: bytes) -> Iterator[tuple[bytes, str]]:
        """The start and the partition of each result under a permit."""
        after, member = b"", self._records.header(permit).member
        while page := self.store.about(permit, "actuation", member=member, execution=True, after=after):
            bodies = (self._records.body(record.id, MaterializationRecord) for record in page)
            yield from ((body.start, body.partition) for body in bodies)
            after = page[-1].id

    def _runs(self, start: bytes) -> dict[str, _LineageRun]:
        """The runs that a start begins, by partition."""
        begun = self._records.body(start, Start)
        intent = self._records.body(begun.intent, Intent)
        items = (item for group in intent.classes if group.asset == begun.asset for item in group.items)
        return {
            part.partition: self._run(start, part.partition) for part in items if begun.covers(part.partition)
        }

    def _run(self, start: bytes, partition: str) -> _LineageRun:
        begun = self._records.body(start, Start)
        intent, permit = self._records.body(begun.intent, Intent), self._records.body(begun.permit, Permit)
        permitted = next(permitted_items(intent, permit, begun.asset, partition), None)
        if permitted is None:
            raise DecodeError(
                f"start record {start.hex()[:16]} is not covered by its permit: the step began work on an"
                " output that the permit does not list"
            )
        about = {"partition": partition, "attempt": begun.attempt, "run": begun.run.run}
        return _LineageRun(f"{start.hex()}:{partition}", begun.permit, permitted.group, permitted, about)

    def _refusal_events(self, decision: bytes) -> Iterator[Json]:
        """A run that begins and ends at once for each class that is refused. A permit may refuse some classes."""
        decided = self._records.decision(decision)
        intent = self._records.body(decided.intent, Intent)
        at = self._records.header(decision).at
        claimed = {claim.index for claim in decided.claims} if isinstance(decided, Permit) else set[int]()
        for index, group in enumerate(intent.classes):
            if index not in claimed and governance(self._records, decision, index, {})["outcome"] == "refuse":
                run = _LineageRun(
                    f"{decided.intent.hex()}:{index}", decision, group, index, {"run": intent.run.run}
                )
                yield self._event("START", at, run)
                yield self._event("ABORT", at, run)

    def _end_event(self, actuation: bytes) -> Json:
        header = self._records.header(actuation)
        version = self._records.body(actuation, MaterializationRecord)
        run = self._run(version.start, version.partition)
        if header.outcome == "promoted":
            event = self._event("COMPLETE", header.at, run, body=version)
            return event | {"outputs": [self._output(header.realm, actuation, version)]}
        verdicts = self.store.about(actuation, "verification", member=header.member)
        checks = [check for v in verdicts for check in self._records.body(v.id, Verification).checks]
        if verdicts and all(verdict.header.outcome == "passed" for verdict in verdicts):
            # A dry run, or an agent's extract: the work was right, and left no version.
            return self._event("COMPLETE", header.at, run) | {"outputs": []}
        why = "; ".join(cause_json(check, self.sentences)["message"] for check in checks)
        return self._event("FAIL", header.at, run, error=f"the result was discarded: {why}")

    def _event(
        self,
        kind: str,
        at: int,
        run: _LineageRun,
        *,
        body: MaterializationRecord | None = None,
        error: str = "",
    ) -> Json:
        facts = governance(self._records, run.decision, run.output, self.sentences, body)
        facets = {FACET: {"_producer": PRODUCER, "_schemaURL": FACET_SCHEMA, **facts, **run.about}}
        # DataHub takes the orchestrator from this facet, and fails without one.
        facets["processing_engine"] = _facet(
            "1-1-1", "ProcessingEngineRunFacet", name="comity", version=__version__
        )
        if error:
            facets["errorMessage"] = _facet(
                "1-0-1", "ErrorMessageRunFacet", message=error, programmingLanguage="python"
            )
        return {
            "eventType": kind,
            "eventTime": date_of(at),
            "producer": PRODUCER,
            "schemaURL": f"{_SPEC}/2-0-2/OpenLineage.json#/$defs/RunEvent",
            "run": {"runId": str(uuid.uuid5(uuid.NAMESPACE_URL, f"{URN}run:{run.key}")), "facets": facets},
            "job": {
                "namespace": _namespace(self.job_namespace),
                "name": _by_name(facts["realm"], facts["asset"]).name,
            },
            "inputs": self._inputs(bytes.fromhex(facts["intent"]), run, body.inputs if body else ()),
            "outputs": self._known_outputs(run, facts["realm"]),
        }

    def _known_outputs(self, run: _LineageRun, realm: str) -> list[Json]:
        """The output, if it has its name already. Marquez drops the edge to an output that an event leaves out.

        The place of a first version is known when it is written. An earlier name would be a second dataset.
        """
        group = run.group
        if group.media_type == EXTRACT_TYPE:
            return []
        item = group.items[group.index_of(run.about.get("partition", "")) or 0]
        place = self.place(realm, group.asset, item.partition)
        was_made = item.generation > 1 and not source_of(group.asset)
        return [_dataset(place or _by_name(realm, group.asset))] if place or was_made else []

    def _inputs(self, intent: bytes, run: _LineageRun, more: Iterable[bytes]) -> list[Json]:
        group = run.group
        item = group.index_of(run.about.get("partition", ""))
        read = dict.fromkeys((*group.inputs, *(group.items[item].inputs if item is not None else ()), *more))
        versions = (
            (self._records.header(id_).realm, self._records.body(id_, MaterializationRecord)) for id_ in read
        )
        slots = [(realm, body.asset, body.partition) for realm, body in versions]
        if group.crossings and (row := self.store.intent(intent)) is not None:
            crossed = decode_state(row.state).crossed
            behind = (slot for crossing in group.crossings for slot in crossed.get(crossing.origin.hex(), ()))
            slots += [(self.realm_of(slot), slot[1], slot[2]) for slot in behind]
        names = dict.fromkeys(self.place(*slot) or _by_name(*slot[:2]) for slot in slots)
        return [_dataset(name) for name in names]

    def _output(self, realm: str, actuation: bytes, version: MaterializationRecord) -> Json:
        content, asset = version.content, _by_name(realm, version.asset)
        facets = {"version": _facet("1-0-1", "DatasetVersionDatasetFacet", datasetVersion=actuation.hex())}
        if content.columns:
            # Records name no types, and DataHub fails on a field without one.
            fields = [{"name": name, "type": "unknown"} for name in content.columns]
            facets["schema"] = _facet("1-2-0", "SchemaDatasetFacet", fields=fields)
        place = self.place(realm, version.asset, version.partition)
        if place is not None:
            # Partners know the data by the asset's name.
            same = [_dataset(asset) | {"type": "TABLE"}]
            facets["symlinks"] = _facet("1-0-1", "SymlinksDatasetFacet", identifiers=same)
        return _dataset(place or asset) | {"facets": facets}


def _dataset(named: DatasetLocation) -> dict[str, Json]:
    return {"namespace": _namespace(named.namespace), "name": named.name}


def _namespace(text: str) -> str:
    """Write each other byte as `=XX`. One namespace that Marquez cannot read breaks its list of all namespaces."""
    spelled = _NOT_IN_A_NAMESPACE.sub(lambda match: "=" + match[0].encode().hex("=").upper(), text)
    if len(spelled) <= NAMESPACE_CHARS_MAX:
        return spelled
    return spelled[: NAMESPACE_CHARS_MAX - 16] + sha256(spelled.encode()).hex()[:16]


def _by_name(realm: str, asset: str) -> DatasetLocation:
    """The dataset of an asset whose place is unknown. A preview never has the name of production's data."""
    name = AssetName.of_id(asset)
    return DatasetLocation(
        f"comity://{name.member}", name.path if realm == PRODUCTION else f"{realm}:{name.path}"
    )
