"""The names and signing keys of a running node in one coalition, with a check that runs before each signature."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import Signer
from comity.protocol.bodies.governance import PublicKey


class _GuardedKey:
    def __init__(self, key: Signer, check: Callable[[], None]) -> None:
        self._key = key
        self._check = check
        self.public_key: PublicKey = key.public_key
        self.key_id: bytes = key.key_id

    def sign(self, message: bytes) -> bytes:
        self._check()
        return self._key.sign(message)


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """The names and keys of this node in one coalition.

    Attributes:
        member: the organization's member ID, which is a domain name.
        node: the node's name, as a SPIFFE ID.
        automation: the ID of the default credential for runs that don't specify one, if it is configured.
        previous_keys: the node's earlier keys. An epoch may still list one of them as the key with which this node
            votes on the next epoch.
    """

    member: str
    node: str
    signing_identity: SigningIdentity
    automation: bytes | None = None
    previous_keys: tuple[Signer, ...] = ()

    def with_certificate(self, certificate: bytes) -> NodeIdentity:
        return replace(self, signing_identity=replace(self.signing_identity, authority=certificate))

    def with_signing_check(self, check: Callable[[], None]) -> NodeIdentity:
        """Return a copy of this identity whose keys call `check` before each signature."""
        current, *previous = (
            _GuardedKey(key, check) for key in (self.signing_identity.signer, *self.previous_keys)
        )
        return replace(
            self,
            signing_identity=replace(self.signing_identity, signer=current),
            previous_keys=tuple(previous),
        )
