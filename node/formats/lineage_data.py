"""Reads the data that the in-toto, PROV, and OpenLineage exports share: governance facets and version lineage.

The records come from the node's own store or from a bundle that the node exported, so they are not verified again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, TypeAlias

from comity.attestation.evaluation.claims import (
    PermittedPartition,
    collect_outcome_causes,
    find_permitted_partition,
    get_outcomes_by_member,
    get_unpermitted_outcome_kind,
)
from comity.node.client.json_values import to_json_value
from comity.node.messages.coded_reasons import convert_cause_to_reason
from comity.protocol.bodies.engine_media_types import EnforcementDetails, summarize_enforcement
from comity.protocol.bodies.execution import Content, Intent, MaterializationRecord, Permit, Refusal
from comity.protocol.bodies.outcome import Cause
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.exchange.bundle import Bundle, list_requested_targets
from comity.protocol.serialization.body_decoding import DecodedRecord, try_decode_record
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.envelope import Header, SignedRecord
from comity.protocol.serialization.name_escaping import add_indefinite_article

Json: TypeAlias = Any

URN_PREFIX: Final = "urn:comity:"
"""The prefix of Comity's identifiers. URNs contain no hostname, so consumers never fetch anything from a third party.
"""
RECORDS_CACHED_MAX: Final = 256
"""Number of decoded records to cache. Thousands of versions may share an intent, a permit, and its votes."""


class RecordReader:
    """A cached reader that loads and decodes records by ID.

    Raises:
        `DecodeError`: from `get_header` and `get_body`, if the record was pruned or its body was erased.
    """

    def __init__(self, load: Callable[[bytes], SignedRecord | None]) -> None:
        self._load = lru_cache(RECORDS_CACHED_MAX)(load)
        self.find = lru_cache(RECORDS_CACHED_MAX)(self._find)

    @classmethod
    def from_bundle(cls, bundle: Bundle) -> RecordReader:
        return cls({record.id: record for record in (*bundle.epochs, *bundle.records)}.get)

    def _find(self, record: bytes) -> DecodedRecord[CanonicalStruct] | None:
        return try_decode_record(self._load(record), CanonicalStruct)

    def get_header(self, record: bytes) -> Header:
        signed = self._load(record)
        if signed is None:
            raise _build_missing_record_error(record)
        return signed.header

    def get_body[B: CanonicalStruct](self, record: bytes, body_type: type[B]) -> B:
        decoded_record = self.find(record)
        if decoded_record is None or not isinstance(decoded_record.body, body_type):
            raise _build_missing_record_error(record)
        return decoded_record.body

    def get_decision(self, record: bytes) -> Permit | Refusal:
        is_permit = self.get_header(record).kind == "permit"
        return self.get_body(record, Permit) if is_permit else self.get_body(record, Refusal)


def _build_missing_record_error(record: bytes) -> DecodeError:
    return DecodeError(f"record {record.hex()[:16]} is not available on this node")


def convert_cause_to_json(cause: Cause, rule_messages: Mapping[str, str]) -> Json:
    return {
        "code": cause.code,
        "rule": cause.rule,
        "message": convert_cause_to_reason(cause, rule_messages).describe(),
    }


def build_governance_facet(
    records: RecordReader,
    decision: bytes,
    output: PermittedPartition | int,
    rule_messages: Mapping[str, str],
    materialization: MaterializationRecord | None = None,
) -> Json:
    """Build the JSON description of the decision on one output, following docs/governance-facet.schema.json.

    Args:
        decision: The ID of a permit or a refusal.
        output: The output's `PermittedPartition`, if it was permitted. Otherwise, an index into the intent's list of
            outputs, in which each item is a group of partitions that are decided together.
        rule_messages: The human-readable message of each rule, keyed by rule ID.
    """
    header = records.get_header(decision)
    decision_body = records.get_decision(decision)
    intent = records.get_body(decision_body.intent, Intent)
    claim, index = (None, output) if isinstance(output, int) else (output.claim, output.claim.index)
    votes = get_outcomes_by_member(index, map(records.find, decision_body.votes))
    if len(votes) < len(decision_body.votes):
        raise DecodeError(f"a vote for decision {decision.hex()[:16]} is not available on this node")
    withheld_by_permit = [] if isinstance(output, int) else output.list_withheld_columns(records.find)
    withheld, enforcement = (
        summarize_enforcement(materialization, withheld_by_permit)
        if materialization is not None
        else (withheld_by_permit, EnforcementDetails())
    )
    optional_fields = {
        "enforcement": enforcement.get("enforcement"),
        "seen": enforcement.get("seen"),
        "columnsNotAllowed": enforcement.get("columns_not_allowed")
        or ([] if enforcement.get("enforcement") == "checked" else None),
    }
    return {
        "asset": intent.classes[index].asset,
        "outcome": str(claim.mode if claim else get_unpermitted_outcome_kind(votes.values())),
        "causes": [
            convert_cause_to_json(cause, rule_messages) for cause in collect_outcome_causes(votes.values())
        ],
        "purpose": intent.purpose,
        "requester": intent.requester,
        "realm": records.get_header(decision_body.intent).realm,
        "votes": {member: str(outcome.mode) for member, outcome in votes.items()},
        "coalition": (header.coalition or b"").hex(),
        "epoch": records.get_header(decision_body.epoch).number,
        "intent": decision_body.intent.hex(),
        header.kind: decision.hex(),
        "origin": to_json_value(intent.run),
        "owners": list(claim.state.owners) if claim else [],
        "dataClasses": list(claim.state.data_classes) if claim else [],
        "obligations": to_json_value(claim.obligations) if claim else [],
        "columnsWithheld": withheld,
        **{name: value for name, value in optional_fields.items() if value},
    }


def get_file_sha256(content: Content) -> str:
    """Return the hex SHA-256 hash of a version's file, or `""` if the recorded digest is not a plain file hash.

    A digest is not a plain file hash if it is salted, or if it is the digest of a table, a value, or a directory.
    Records from version 1 of the protocol indicate the kind of digest only through their media type, so this function
    checks the media type too.
    """
    is_file = content.bound_by is None and not content.media_type.startswith("application/vnd.comity.")
    return content.digest.hex() if is_file and not content.salted else ""


@dataclass(frozen=True, slots=True)
class ExportedVersion:
    """An asset version in a lineage, with its materialization record and the part of the permit that allowed it."""

    id: bytes
    header: Header
    materialization: MaterializationRecord
    permitted: PermittedPartition

    @property
    def is_adopted(self) -> bool:
        """Whether the version records existing data that was adopted instead of being produced by a step."""
        return self.permitted.intent.run.is_adoption


def format_version_name(version: MaterializationRecord) -> str:
    return f"{version.asset}@{version.partition}" if version.partition else version.asset


def list_lineage_versions(bundle: Bundle, records: RecordReader) -> list[ExportedVersion]:
    """Return a bundle's target version and all of its upstream versions, nearest first.

    Raises:
        `ConfigError`: if the target is not an asset version.
        `DecodeError`: if a version's intent or permit is missing.
    """
    targets = list_requested_targets(bundle)
    if (kind := records.get_header(targets[0]).kind) != "actuation":
        raise ConfigError(
            f"This format can describe only asset versions, but the record is {add_indefinite_article(kind)}. Specify"
            " an asset instead."
        )
    versions: list[ExportedVersion] = []
    queue = list(targets)
    seen = set(targets)
    for version_id in queue:
        materialization = records.get_body(version_id, MaterializationRecord)
        permitted = find_permitted_partition(materialization, records.find)
        if permitted is None:
            raise DecodeError(f"this node has no permit that allows version {version_id.hex()[:16]}")
        versions.append(
            ExportedVersion(version_id, records.get_header(version_id), materialization, permitted)
        )
        queue.extend(i for i in materialization.inputs if i not in seen)
        seen.update(materialization.inputs)
    return versions
