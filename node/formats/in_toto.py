"""Signs in-toto v1 statements with SLSA v1 provenance, for `comity lineage export --format in-toto`.

The statements are wrapped in DSSE envelopes. The node key signs both statements and records, but DSSE signs the payload
type along with the payload, so a statement's signature is never valid for a record.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.attestation.authority.signing import Signer
from comity.node.client.json_values import to_json_value
from comity.node.formats.dsse import build_envelope
from comity.node.formats.lineage_data import (
    URN_PREFIX,
    ExportedVersion,
    Json,
    RecordReader,
    build_governance_facet,
    format_version_name,
    get_file_sha256,
    list_lineage_versions,
)
from comity.node.messages.pooled import PADDED_CONTENT_DESCRIPTIONS
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.envelope import Signature, encode_dsse_pae
from comity.protocol.serialization.toml_values import format_utc_timestamp

PAYLOAD_TYPE: Final = "application/vnd.in-toto+json"


def build_signed_statements(
    bundle: Bundle, member: str, signer: Signer
) -> tuple[list[Json], list[dict[str, str]]]:
    """Build and sign an in-toto statement for each file version that the organization `member` wrote.

    The versions are taken from the bundle's lineage.

    Returns:
        Two lists: the signed statements, and the skipped versions with the reason for skipping each.

    Raises:
        `ConfigError`: if the bundle was exported for something other than an asset version.
    """
    records = RecordReader.from_bundle(bundle)
    signed: list[Json] = []
    skipped: list[dict[str, str]] = []
    for version in list_lineage_versions(bundle, records):
        if reason := _explain_skipped_version(version, member):
            skipped.append(
                {
                    "name": format_version_name(version.materialization),
                    "actuation": version.id.hex(),
                    "why": reason,
                }
            )
            continue
        payload = msgspec.json.encode(_build_provenance_statement(records, version))
        value = signer.sign(encode_dsse_pae(PAYLOAD_TYPE, payload))
        signed.append(
            build_envelope(PAYLOAD_TYPE, payload, [Signature(signer.key_id, signer.public_key.suite, value)])
        )
    return signed, skipped


def _explain_skipped_version(version: ExportedVersion, member: str) -> str:
    content = version.materialization.content
    if version.header.member != member:
        return f"it was materialized by {version.header.member}, and only that member can sign its provenance"
    if version.header.outcome != "promoted":
        return f"it is not a committed version (status: {version.header.outcome})"
    if version.is_adopted:
        return "it was adopted, so its origin is unknown"
    if content.bound_by == "nothing":
        return "its record has no content hash"
    if content.media_type in PADDED_CONTENT_DESCRIPTIONS:
        return (
            "it contains aggregates from a pooled query; use `comity pool --proof` to export a proof for them"
        )
    if not get_file_sha256(content):
        return "its digest covers a table, value, or directory and is not the SHA-256 hash of a file"
    return ""


def _build_resource_descriptor(record: bytes, version: MaterializationRecord) -> Json:
    """Build the in-toto resource descriptor for a version, including a digest only if it is a file's SHA-256 hash."""
    descriptor = {"name": format_version_name(version), "uri": f"{URN_PREFIX}record:{record.hex()}"}
    digest = get_file_sha256(version.content)
    return {**descriptor, "digest": {"sha256": digest}} if digest else descriptor


def _build_provenance_statement(records: RecordReader, version: ExportedVersion) -> Json:
    body = version.materialization
    intent = version.permitted.intent
    node = records.get_body(version.header.authority or b"", NodeCertificate).node
    return {
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [_build_resource_descriptor(version.id, body)],
        "predicateType": "https://slsa.dev/provenance/v1",
        "predicate": {
            "buildDefinition": {
                "buildType": f"{URN_PREFIX}step:v1",
                "externalParameters": {
                    "asset": body.asset,
                    "partition": body.partition,
                    "purpose": intent.purpose,
                    "code": to_json_value(intent.code),
                },
                "internalParameters": {
                    "governance": build_governance_facet(records, body.permit, version.permitted, {})
                },
                "resolvedDependencies": [
                    *(
                        _build_resource_descriptor(source, records.get_body(source, MaterializationRecord))
                        for source in body.inputs
                    ),
                    *(
                        {"uri": f"{URN_PREFIX}crossing:{crossing.origin.hex()}"}
                        for crossing in version.permitted.group.crossings
                    ),
                ],
            },
            "runDetails": {
                "builder": {"id": node},
                "metadata": {
                    "invocationId": body.start.hex(),
                    "startedOn": format_utc_timestamp(records.get_header(body.start).at),
                    "finishedOn": format_utc_timestamp(version.header.at),
                },
            },
        },
    }
