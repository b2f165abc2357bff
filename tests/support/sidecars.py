"""Builds sidecars for a given generation of an asset, for storage tests that don't verify signatures.

A sidecar is the file of records that is stored next to an asset's data. The signatures in these sidecars are not valid.
"""

from __future__ import annotations

from typing import Any

import msgspec

from comity.protocol.exchange.sidecar import Sidecar
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import assemble_record, build_body_reference, encode_header
from comity.protocol.serialization.identifiers import sha256
from sample_records import build_sample_records, derive_sample_digest


def build_sidecar(generation: int, content: bytes | None = None, *, coalition: str = "") -> bytes:
    """Build an encoded sidecar for one generation (version number) of a fixed sample asset.

    Args:
        content: the data whose digest and size the sidecar should record, if they matter to the test.
        coalition: a name from which to derive a coalition ID that differs from that of the sample records.
    """
    sample = build_sample_records()["actuation"]
    body: Any = decode_body(sample)
    if content is not None:
        content_info = msgspec.structs.replace(
            body.content, digest=sha256(content), size=len(content), bound_by=None
        )
        body = msgspec.structs.replace(body, content=content_info)
    body_bytes = encode(msgspec.structs.replace(body, generation=generation))
    header = msgspec.structs.replace(sample.header, body=build_body_reference(body_bytes))
    if coalition:
        header = msgspec.structs.replace(header, coalition=derive_sample_digest(coalition))
    record = assemble_record(encode_header(header), body_bytes, sample.signatures)
    return encode(
        Sidecar(actuation=record.id, records=(build_sample_records()["permit"].to_bytes(), record.to_bytes()))
    )
