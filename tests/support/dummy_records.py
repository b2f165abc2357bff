"""Builds signed, well-formed records with meaningless content, for tests of record storage and transport."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from comity.attestation.authority.signing import SigningKey, sign_record
from comity.protocol.bodies.governance import Epoch, Member
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import Header, SignedRecord, build_body_reference
from comity.protocol.serialization.identifiers import sha256

MEMBER = "clinic-north.example"
KEY = SigningKey.from_seed(b"\x01" * 32)
COALITION = sha256(b"coalition")


def build_dummy_record(
    kind: str,
    text: str = "",
    *,
    subject: Iterable[bytes] = (),
    coalition: bytes | None = COALITION,
    key: SigningKey = KEY,
    **header: Any,
) -> SignedRecord:
    """Build a signed record whose body is just `text`. The same arguments always produce the same bytes."""
    body = text.encode() or b"-"
    fields: dict[str, Any] = {"member": MEMBER, "at": 1_000, "realm": "production", **header}
    return sign_record(
        Header(
            v=1,
            kind=kind,
            key=key.key_id,
            body=build_body_reference(body),
            coalition=coalition,
            subject=tuple(sorted(subject)),
            **fields,
        ),
        body,
        key,
    )


def build_epoch_body(members: Iterable[tuple[str, SigningKey]], *, previous: bytes | None = None) -> Epoch:
    """Build the body of an epoch in which each member has one key."""
    return Epoch(
        salt=b"\x05" * 32,
        coalition_name="lung",
        started=1_000,
        certificate="unanimous",
        members=tuple(
            Member(id=name, keys=(key.public_key,), namespaces=(name,)) for name, key in sorted(members)
        ),
        suites=("ed25519",),
        engines=(sha256(b"engine"),),
        vectors=sha256(b"vectors"),
        taxonomy=sha256(b"taxonomy"),
        policies=(sha256(b"policy"),),
        previous=previous,
    )


def build_epoch_record(
    members: dict[str, SigningKey],
    *,
    number: int = 0,
    previous: bytes | None = None,
    coalition: bytes | None = None,
) -> SignedRecord:
    """Build an epoch record that is signed only by the member whose name sorts first."""
    name, key = min(members.items())
    body = encode(build_epoch_body(members.items(), previous=previous))
    header = Header(
        v=1,
        kind="epoch",
        member=name,
        key=key.key_id,
        at=1_000 + number,
        realm="production",
        body=build_body_reference(body),
        coalition=coalition,
        number=number,
    )
    return sign_record(header, body, key)
