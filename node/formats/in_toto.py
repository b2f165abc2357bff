"""`comity lineage export --format in-toto`: signs in-toto v1 statements with SLSA provenance v1, in DSSE envelopes.

The node's key signs statements and records. DSSE signs the payload type with the payload, so the signature of a
statement is never valid for a record.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.attestation.authority.signing import Signer
from comity.node.client.json_values import plain
from comity.node.formats.dsse import envelope
from comity.node.formats.lineage_data import (
    URN,
    ExportedVersion,
    Json,
    RecordReader,
    file_digest,
    governance,
    name_of,
    versions_in,
)
from comity.node.messages.pooled import PADDED
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.envelope import Signature, pre_authentication_encoding
from comity.protocol.serialization.toml_values import date_of

PAYLOAD_TYPE: Final = "application/vnd.in-toto+json"


def statements(bundle: Bundle, member: str, signer: Signer) -> tuple[list[Json], list[dict[str, str]]]:
    """A signed statement for each file in a lineage that `member` made, and the other versions, each with the reason.

    Raises:
        ConfigError: the target of the bundle is not a version.
    """
    records = RecordReader.of(bundle)
    signed: list[Json] = []
    left_out: list[dict[str, str]] = []
    for version in versions_in(bundle, records):
        if why := _why_left_out(version, member):
            left_out.append({"name": name_of(version.made), "actuation": version.id.hex(), "why": why})
            continue
        payload = msgspec.json.encode(_statement(records, version))
        value = signer.sign(pre_authentication_encoding(PAYLOAD_TYPE, payload))
        signed.append(envelope(PAYLOAD_TYPE, payload, [Signature(signer.key_id, signer.public.suite, value)]))
    return signed, left_out


def _why_left_out(version: ExportedVersion, member: str) -> str:
    content = version.made.content
    if version.header.member != member:
        return f"it was materialized by {version.header.member}, and only that member can sign its provenance"
    if version.header.outcome != "promoted":
        return f"it is not a committed version (status: {version.header.outcome})"
    if version.is_adopted:
        return "it was adopted, so its origin is unknown"
    if content.bound_by == "nothing":
        return "its record has no content hash"
    if content.media_type in PADDED:
        return (
            "it contains aggregates from a pooled query; use `comity pool --proof` to export a proof for them"
        )
    if not file_digest(content):
        return "its digest covers a table, value, or directory and is not the SHA-256 hash of a file"
    return ""


def _descriptor(record: bytes, version: MaterializationRecord) -> Json:
    """The resource descriptor of a version. It has a digest only if that is the SHA-256 of a file."""
    named = {"name": name_of(version), "uri": f"{URN}record:{record.hex()}"}
    digest = file_digest(version.content)
    return {**named, "digest": {"sha256": digest}} if digest else named


def _statement(records: RecordReader, version: ExportedVersion) -> Json:
    body, intent = version.made, version.permitted.intent
    node = records.body(version.header.authority or b"", NodeCertificate).node
    return {
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [_descriptor(version.id, body)],
        "predicateType": "https://slsa.dev/provenance/v1",
        "predicate": {
            "buildDefinition": {
                "buildType": f"{URN}step:v1",
                "externalParameters": {
                    "asset": body.asset,
                    "partition": body.partition,
                    "purpose": intent.purpose,
                    "code": plain(intent.code),
                },
                "internalParameters": {"governance": governance(records, body.permit, version.permitted, {})},
                "resolvedDependencies": [
                    *(
                        _descriptor(source, records.body(source, MaterializationRecord))
                        for source in body.inputs
                    ),
                    *(
                        {"uri": f"{URN}crossing:{crossing.origin.hex()}"}
                        for crossing in version.permitted.group.crossings
                    ),
                ],
            },
            "runDetails": {
                "builder": {"id": node},
                "metadata": {
                    "invocationId": body.start.hex(),
                    "startedOn": date_of(records.header(body.start).at),
                    "finishedOn": date_of(version.header.at),
                },
            },
        },
    }
