"""Builds the header and salt of a new record, and signs the record with its author's key.

Salts are not random. Each salt is an HMAC of the header and body, keyed with the author's secret. Signing the same
content with the same timestamp therefore produces the same record, which makes retries harmless and simulations exactly
reproducible. Without the secret, nobody can predict a salt or test a guess.
"""

from __future__ import annotations

import hmac
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from comity.attestation.authority.signing import Signer, sign_record
from comity.attestation.authority.verification import KeyDirectory, verify_record
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import SALT_BYTES
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.envelope import Header, SignedRecord, build_body_reference
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.kinds import KIND_BY_BODY_TYPE, KINDS
from comity.protocol.serialization.verified import VerifiedRecord

NO_SALT = bytes(SALT_BYTES)
"""The placeholder salt for a body that hasn't been signed yet. `SigningIdentity.create_record` replaces it with the
real salt.
"""


@dataclass(frozen=True, slots=True)
class SigningIdentity:
    """An organization and one of its keys, with everything needed to sign records on its behalf.

    Attributes:
        salt_key: a secret of at least 32 bytes, from which salts are derived.
        authority: the node certificate or credential that authorizes the key, or `None` for an organization key.
        coalition: the ID of the coalition's first (genesis) epoch. It is `None` only when signing that epoch.
    """

    member: str
    signer: Signer
    salt_key: bytes = field(repr=False)
    authority: bytes | None = None
    coalition: bytes | None = None

    def create_record(
        self,
        kind: str,
        body: CanonicalStruct,
        at: int,
        *,
        subject: tuple[bytes, ...] = (),
        outcome: str | None = None,
        name: str = "",
        number: int = 0,
        realm: str = PRODUCTION,
        governance: GovernanceState | None = None,
    ) -> SignedRecord:
        """Salt and sign a new record. The `salt` field of `body` should be the placeholder `NO_SALT`.

        Raises:
            `LocalProtocolError`, `DecodeError`: if the header or body doesn't match the schema for `kind`.
        """
        header = self._build_header(kind, at, realm, name, number)
        header = replace(header, subject=tuple(sorted(set(subject))), outcome=outcome, governance=governance)
        salt = hmac.digest(self.salt_key, encode(header) + encode(body), "sha256")
        return self._sign_record(header, encode(replace(body, salt=salt)))

    def create_presalted_record(
        self, kind: str, body: CanonicalStruct, at: int, *, name: str = "", number: int = 0
    ) -> SignedRecord:
        """Sign a record without generating a new salt (the unpredictable value in the body's `salt` field).

        A new salt would change the body's digest, so use this method when an epoch already references that digest.
        """
        header = self._build_header(kind, at, PRODUCTION, name, number)
        return self._sign_record(header, encode(body))

    def _sign_record(self, header: Header, body_bytes: bytes) -> SignedRecord:
        return sign_record(replace(header, body=build_body_reference(body_bytes)), body_bytes, self.signer)

    def _build_header(self, kind: str, at: int, realm: str, name: str, number: int) -> Header:
        return Header(
            v=1,
            kind=KINDS[kind].name,
            member=self.member,
            key=self.signer.key_id,
            at=at,
            realm=realm,
            body=build_body_reference(b""),
            authority=self.authority,
            coalition=self.coalition,
            scopes=(self.coalition,) if self.coalition is not None else (),
            name=name,
            number=number,
        )

    def create_verified_record[B: CanonicalStruct](
        self, directory: KeyDirectory, body: B, at: int, **header: Any
    ) -> VerifiedRecord[B]:
        """Sign a record like `create_record`, and then verify it.

        A node trusts its own records no more than it trusts those of other nodes.
        """
        return verify_record(
            self.create_record(KIND_BY_BODY_TYPE[type(body)], body, at, **header), directory
        ).as_type(type(body))
