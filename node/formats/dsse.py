"""Converts records to DSSE v1 JSON envelopes and lists their public keys, for `comity lineage export --format dsse`.

A record is already a DSSE envelope, so nothing is signed again.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Iterator
from typing import cast

import msgspec

from comity.attestation.authority.signing import compute_key_id
from comity.node.formats.lineage_data import Json
from comity.protocol.bodies.governance import Epoch, PublicKey
from comity.protocol.exchange.bundle import Bundle
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import PAYLOAD_TYPE, Signature


def build_envelope(payload_type: str, payload: bytes, signatures: Iterable[Signature]) -> Json:
    return {
        "payloadType": payload_type,
        "payload": b64encode(payload).decode(),
        "signatures": [{"keyid": sig.key.hex(), "sig": b64encode(sig.value).decode()} for sig in signatures],
    }


def build_bundle_envelopes(bundle: Bundle) -> list[Json]:
    """Convert the epochs and records in a bundle to DSSE JSON envelopes.

    Each envelope's payload is a record's header. The record's body goes in an extra envelope field, `body`, and the
    header contains the body's digest.
    """
    return [
        build_envelope(PAYLOAD_TYPE, record.header_bytes, record.signatures)
        | {"body": b64encode(record.body_bytes or b"").decode()}
        for record in (*bundle.epochs, *bundle.records)
    ]


def describe_public_key(key: PublicKey, member: str, kind: str) -> dict[str, str]:
    """Return a JSON object with a hex-encoded public key, its member, and the kind of record that declares the key."""
    return {
        "id": compute_key_id(key).hex(),
        "suite": key.suite,
        "public": key.value.hex(),
        "member": member,
        "kind": kind,
    }


def list_public_keys(bundle: Bundle) -> list[dict[str, str]]:
    """Return the public keys declared by the epochs, node certificates, and credentials in a bundle."""
    keys: list[tuple[PublicKey, str, str]] = []
    for record in (*bundle.epochs, *bundle.records):
        if (kind := record.header.kind) in ("epoch", "node_certificate", "credential"):
            body = decode_body(record)
            if isinstance(body, Epoch):
                keys += [
                    (key, member.id, kind) for member in body.members for key in _iter_nested_keys(member)
                ]
            else:
                keys += [(key, record.header.member, kind) for key in _iter_nested_keys(body)]
    return [describe_public_key(*entry) for entry in dict.fromkeys(keys)]


def _iter_nested_keys(value: object) -> Iterator[PublicKey]:
    if isinstance(value, PublicKey):
        yield value
    elif isinstance(value, msgspec.Struct):
        yield from _iter_nested_keys(msgspec.structs.astuple(value))
    elif isinstance(value, tuple):
        for part in cast("tuple[object, ...]", value):
            yield from _iter_nested_keys(part)
