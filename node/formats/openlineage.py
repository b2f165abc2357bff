"""Builds OpenLineage run events from a node's own records: event types, facets, and job and dataset names.

Each OpenLineage job stands for one asset. Each OpenLineage run is either one attempt to write one partition, or one
refusal. The same record always produces the same run ID, so a receiver can safely get an event twice.

`notify/lineage_outbox.py` determines which records still need to be sent.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from comity import __version__
from comity.attestation.evaluation.claims import PermittedPartition, iter_permitted_partitions
from comity.node.client.column_schemas import SUPERSEDED
from comity.node.client.step_schemas import DatasetLocation
from comity.node.core.intent_state import decode_intent_state
from comity.node.formats.lineage_data import (
    URN_PREFIX,
    Json,
    RecordReader,
    build_governance_facet,
    convert_cause_to_json,
)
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
from comity.protocol.bodies.stops import MODEL_SKIPPED
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.errors import DecodeError
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_values import format_utc_timestamp

PRODUCER: Final = f"{URN_PREFIX}producer:{__version__}"
FACET: Final = "comity_governance"
FACET_SCHEMA: Final = f"{URN_PREFIX}openlineage:governance-facet:1"
"""The `$id` of docs/governance-facet.schema.json."""
_SPEC: Final = "https://openlineage.io/spec"
NAMESPACE_CHARS_MAX: Final = 1_024
"""The maximum namespace length that Marquez accepts."""
_INVALID_NAMESPACE_CHAR: Final = re.compile(r"[^A-Za-z0-9_:;=/.-]")


def _build_standard_facet(version: str, name: str, /, **fields: Json) -> Json:
    """Build a facet that uses one of OpenLineage's standard schemas."""
    return {
        "_producer": PRODUCER,
        "_schemaURL": f"{_SPEC}/facets/{version}/{name}.json#/$defs/{name}",
        **fields,
    }


@dataclass(frozen=True, slots=True)
class _LineageRun:
    """The data needed to build the events of one OpenLineage run.

    Attributes:
        key: The string from which the run ID is derived.
        decision: The ID of the permit or refusal that applies to the run.
        group: The group of output partitions, as listed in the intent, that this run is about.
        output: For a permitted run, the partition that it writes. Otherwise, the index of `group` in the intent.
    """

    key: str
    decision: bytes
    group: PartitionGroup
    output: PermittedPartition | int
    facet_fields: Mapping[str, Json]


@dataclass
class RunEventBuilder:
    """A builder of OpenLineage run events for one coalition.

    It only reads from the store, so it can run concurrently with the node's worker thread.

    Attributes:
        find_location: Returns the location of the data for an environment, asset, and partition.
        find_environment: Returns the environment of a version that came from another coalition.
        rule_messages: The human-readable message of each rule, keyed by rule ID.

    Raises:
        `DecodeError`: from any method, if a record was pruned or erased.
    """

    store: Store
    job_namespace: str
    find_location: Callable[[str, str, str], DatasetLocation | None]
    find_environment: Callable[[VersionSlot], str]
    rule_messages: Mapping[str, str]
    _results: dict[bytes, set[tuple[bytes, str]]] = field(default_factory=dict[bytes, set[tuple[bytes, str]]])

    @cached_property
    def _records(self) -> RecordReader:
        return RecordReader(lambda record: next(iter(self.store.get([record])), None))

    def iter_record_events(self, record: bytes) -> Iterator[Json]:
        """Yield the OpenLineage events for one record. Most kinds of record produce no events."""
        header = self._records.get_header(record)
        if header.kind == "start":
            for run in self._build_runs_by_partition(record).values():
                yield self._build_event("START", header.at, run)
        elif header.kind == "actuation":
            yield self._build_terminal_event(record)
        elif header.kind in ("permit", "refusal"):
            yield from self._iter_refusal_events(record)

    def iter_failure_events(self, start: bytes, at: int, codes: Sequence[str]) -> Iterator[Json]:
        """Yield a FAIL or ABORT event for each partition on which work started but no version was recorded.

        `start` is the ID of the record that the node signed when the work started.
        """
        permit = self._records.get_body(start, Start).permit
        if permit not in self._results:
            self._results[permit] = set(self._iter_materialized_partitions(permit))
        for partition, run in self._build_runs_by_partition(start).items():
            if (start, partition) in self._results[permit]:
                continue
            if SUPERSEDED in codes or MODEL_SKIPPED in codes:
                yield self._build_event("ABORT", at, run)
            else:
                yield self._build_event("FAIL", at, run, error=", ".join(codes) or "the step failed")

    def _iter_materialized_partitions(self, permit: bytes) -> Iterator[tuple[bytes, str]]:
        """Yield a `(start ID, partition key)` pair for each materialization under a permit.

        The start ID identifies the record that the node signed when work on the partition began.
        """
        after = b""
        member = self._records.get_header(permit).member
        while page := self.store.find_by_subject(
            permit, "actuation", member=member, execution=True, after=after
        ):
            bodies = (self._records.get_body(record.id, MaterializationRecord) for record in page)
            yield from ((body.start, body.partition) for body in bodies)
            after = page[-1].id

    def _build_runs_by_partition(self, start: bytes) -> dict[str, _LineageRun]:
        """Return one OpenLineage run for each partition on which a step started work, keyed by partition.

        `start` is the ID of the record that the node signed when the work started.
        """
        start_body = self._records.get_body(start, Start)
        intent = self._records.get_body(start_body.intent, Intent)
        items = (item for group in intent.classes if group.asset == start_body.asset for item in group.items)
        return {
            part.partition: self._build_run(start, part.partition)
            for part in items
            if start_body.covers(part.partition)
        }

    def _build_run(self, start: bytes, partition: str) -> _LineageRun:
        start_body = self._records.get_body(start, Start)
        intent = self._records.get_body(start_body.intent, Intent)
        permit = self._records.get_body(start_body.permit, Permit)
        permitted = next(iter_permitted_partitions(intent, permit, start_body.asset, partition), None)
        if permitted is None:
            raise DecodeError(
                f"start record {start.hex()[:16]} is not covered by its permit: the step began work on an"
                " output that the permit does not list"
            )
        facet_fields = {"partition": partition, "attempt": start_body.attempt, "run": start_body.run.run}
        return _LineageRun(
            f"{start.hex()}:{partition}", start_body.permit, permitted.group, permitted, facet_fields
        )

    def _iter_refusal_events(self, decision: bytes) -> Iterator[Json]:
        """Yield a START and an ABORT event for each group of output partitions that a decision refuses.

        The decision may be a permit, because the members can permit some of a step's outputs and refuse others.
        """
        decision_body = self._records.get_decision(decision)
        intent = self._records.get_body(decision_body.intent, Intent)
        at = self._records.get_header(decision).at
        claimed = (
            {claim.index for claim in decision_body.claims}
            if isinstance(decision_body, Permit)
            else set[int]()
        )
        for index, group in enumerate(intent.classes):
            if (
                index not in claimed
                and build_governance_facet(self._records, decision, index, {})["outcome"] == "refuse"
            ):
                run = _LineageRun(
                    f"{decision_body.intent.hex()}:{index}", decision, group, index, {"run": intent.run.run}
                )
                yield self._build_event("START", at, run)
                yield self._build_event("ABORT", at, run)

    def _build_terminal_event(self, materialization_id: bytes) -> Json:
        header = self._records.get_header(materialization_id)
        version = self._records.get_body(materialization_id, MaterializationRecord)
        run = self._build_run(version.start, version.partition)
        if header.outcome == "promoted":
            event = self._build_event("COMPLETE", header.at, run, body=version)
            return event | {
                "outputs": [self._build_output_dataset(header.realm, materialization_id, version)]
            }
        verifications = self.store.find_by_subject(materialization_id, "verification", member=header.member)
        checks = [check for v in verifications for check in self._records.get_body(v.id, Verification).checks]
        if verifications and all(verification.header.outcome == "passed" for verification in verifications):
            # This was a dry run or an agent's extract, which succeeded without producing a version.
            return self._build_event("COMPLETE", header.at, run) | {"outputs": []}
        reason = "; ".join(convert_cause_to_json(check, self.rule_messages)["message"] for check in checks)
        return self._build_event("FAIL", header.at, run, error=f"the result was discarded: {reason}")

    def _build_event(
        self,
        kind: str,
        at: int,
        run: _LineageRun,
        *,
        body: MaterializationRecord | None = None,
        error: str = "",
    ) -> Json:
        governance_facet = build_governance_facet(
            self._records, run.decision, run.output, self.rule_messages, body
        )
        facets = {
            FACET: {"_producer": PRODUCER, "_schemaURL": FACET_SCHEMA, **governance_facet, **run.facet_fields}
        }
        # DataHub reads the orchestrator from this facet, and fails if the facet is missing.
        facets["processing_engine"] = _build_standard_facet(
            "1-1-1", "ProcessingEngineRunFacet", name="comity", version=__version__
        )
        if error:
            facets["errorMessage"] = _build_standard_facet(
                "1-0-1", "ErrorMessageRunFacet", message=error, programmingLanguage="python"
            )
        return {
            "eventType": kind,
            "eventTime": format_utc_timestamp(at),
            "producer": PRODUCER,
            "schemaURL": f"{_SPEC}/2-0-2/OpenLineage.json#/$defs/RunEvent",
            "run": {
                "runId": str(uuid.uuid5(uuid.NAMESPACE_URL, f"{URN_PREFIX}run:{run.key}")),
                "facets": facets,
            },
            "job": {
                "namespace": _escape_namespace(self.job_namespace),
                "name": _build_default_dataset(governance_facet["realm"], governance_facet["asset"]).name,
            },
            "inputs": self._list_input_datasets(
                bytes.fromhex(governance_facet["intent"]), run, body.inputs if body else ()
            ),
            "outputs": self._list_known_outputs(run, governance_facet["realm"]),
        }

    def _list_known_outputs(self, run: _LineageRun, realm: str) -> list[Json]:
        """Return a list with the run's output dataset, or an empty list if the dataset's name is not known yet.

        Events include the output whenever possible. If an event omits it, Marquez (an OpenLineage server) removes the
        link from the job to the dataset. However, the name comes from the data's location, which is unknown until the
        asset's first version is written. Sending a temporary name before then would create a duplicate dataset.
        """
        group = run.group
        if group.media_type == OFFER_EXTRACT_MEDIA_TYPE:
            return []
        item = group.items[group.find_partition_index(run.facet_fields.get("partition", "")) or 0]
        location = self.find_location(realm, group.asset, item.partition)
        has_earlier_version = item.generation > 1 and not get_extract_source(group.asset)
        return (
            [_convert_dataset_to_json(location or _build_default_dataset(realm, group.asset))]
            if location or has_earlier_version
            else []
        )

    def _list_input_datasets(
        self, intent: bytes, run: _LineageRun, extra_inputs: Iterable[bytes]
    ) -> list[Json]:
        group = run.group
        item = group.find_partition_index(run.facet_fields.get("partition", ""))
        input_ids = dict.fromkeys(
            (*group.inputs, *(group.items[item].inputs if item is not None else ()), *extra_inputs)
        )
        versions = (
            (self._records.get_header(id_).realm, self._records.get_body(id_, MaterializationRecord))
            for id_ in input_ids
        )
        slots = [(realm, body.asset, body.partition) for realm, body in versions]
        if group.crossings and (row := self.store.get_intent(intent)) is not None:
            crossed = decode_intent_state(row.state).crossed
            crossed_slots = (
                slot for crossing in group.crossings for slot in crossed.get(crossing.origin.hex(), ())
            )
            slots += [(self.find_environment(slot), slot[1], slot[2]) for slot in crossed_slots]
        names = dict.fromkeys(
            self.find_location(*slot) or _build_default_dataset(*slot[:2]) for slot in slots
        )
        return [_convert_dataset_to_json(name) for name in names]

    def _build_output_dataset(
        self, realm: str, materialization_id: bytes, version: MaterializationRecord
    ) -> Json:
        content = version.content
        asset = _build_default_dataset(realm, version.asset)
        facets = {
            "version": _build_standard_facet(
                "1-0-1", "DatasetVersionDatasetFacet", datasetVersion=materialization_id.hex()
            )
        }
        if content.columns:
            # Records contain no column types, and DataHub fails on a field without a type.
            fields = [{"name": name, "type": "unknown"} for name in content.columns]
            facets["schema"] = _build_standard_facet("1-2-0", "SchemaDatasetFacet", fields=fields)
        location = self.find_location(realm, version.asset, version.partition)
        if location is not None:
            # Add the asset name as an alias, because partners know the data by that name.
            aliases = [_convert_dataset_to_json(asset) | {"type": "TABLE"}]
            facets["symlinks"] = _build_standard_facet("1-0-1", "SymlinksDatasetFacet", identifiers=aliases)
        return _convert_dataset_to_json(location or asset) | {"facets": facets}


def _convert_dataset_to_json(dataset: DatasetLocation) -> dict[str, Json]:
    return {"namespace": _escape_namespace(dataset.namespace), "name": dataset.name}


def _escape_namespace(text: str) -> str:
    """Escape unsupported bytes in a namespace as `=XX`, and shorten the result with a hash if it is too long.

    A single namespace that Marquez cannot read breaks its entire list of namespaces.
    """
    escaped = _INVALID_NAMESPACE_CHAR.sub(lambda match: "=" + match[0].encode().hex("=").upper(), text)
    if len(escaped) <= NAMESPACE_CHARS_MAX:
        return escaped
    return escaped[: NAMESPACE_CHARS_MAX - 16] + sha256(escaped.encode()).hex()[:16]


def _build_default_dataset(realm: str, asset: str) -> DatasetLocation:
    """Build a dataset name from an asset's name, for use when the asset's location is unknown.

    Outside production, the name is prefixed with the environment, so that it never matches production data.
    """
    name = AssetName.from_id(asset)
    return DatasetLocation(
        f"comity://{name.member}", name.path if realm == PRODUCTION else f"{realm}:{name.path}"
    )
