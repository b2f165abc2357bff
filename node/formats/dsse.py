"""Envelopes in the JSON form of DSSE v1. A record is such an envelope already, so nothing is signed again."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Iterator
from typing import cast

import msgspec

from comity.attestation.authority.signing import key_id
from comity.node.formats.facts import Json
from comity.protocol.bundle import Bundle
from comity.protocol.envelope import PAYLOAD_TYPE, Signature
from comity.protocol.governance import PublicKey
from comity.protocol.records import decode_body


def envelope(payload_type: str, payload: bytes, signatures: Iterable[Signature]) -> Json:
    return {
        "payloadType": payload_type,
        "payload": b64encode(payload).decode(),
        "signatures": [
            {"keyid": each.key.hex(), "sig": b64encode(each.value).decode()} for each in signatures
        ],
    }


def envelopes(bundle: Bundle) -> list[Json]:
    """The epochs and records of a bundle. The payload is the header, which has the digest of the extra field `body`."""
    return [
        envelope(PAYLOAD_TYPE, each.header_bytes, each.signatures)
        | {"body": b64encode(each.body_bytes or b"").decode()}
        for each in (*bundle.epochs, *bundle.records)
    ]


def public_keys(bundle: Bundle) -> dict[str, str]:
    """The keys that the epochs, node certificates and credentials of a bundle name, by their ids, all in hex."""
    naming = (each for each in bundle.records if each.header.kind in ("node_certificate", "credential"))
    keys = _keys_in(tuple(map(decode_body, (*bundle.epochs, *naming))))
    return {key_id(key).hex(): key.value.hex() for key in keys}


def _keys_in(value: object) -> Iterator[PublicKey]:
    if isinstance(value, PublicKey):
        yield value
    elif isinstance(value, msgspec.Struct):
        yield from _keys_in(msgspec.structs.astuple(value))
    elif isinstance(value, tuple):
        for each in cast("tuple[object, ...]", value):
            yield from _keys_in(each)
