"""Defines vouchers, which a quorum signs to endorse data that moves to a coalition that recognizes theirs.

The carrier, a member of both coalitions, collects signatures in the source coalition and publishes them in the
receiving coalition. The source coalition's records are embedded as bytes in the carrier's records, so each store
contains the records of only one coalition.

Spec: docs/spec/recognition.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated, Final, TypeAlias

import msgspec

from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import EPOCHS_MAX, MEMBERS_MAX, ONWARD_CROSSINGS_MAX, VOUCHER_VERSIONS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.identifiers import (
    AssetId,
    AssetPattern,
    Code,
    Digest,
    MemberId,
    Salt,
    ShortText,
    Timestamp,
    sha256,
)

VOUCHED: Final = "vouched"
"""The claim of the observation record with which a member signs a voucher statement."""
VOUCHER: Final = "voucher"
"""The reason code for a step that is waiting for a voucher, because a rule reads `input_vouched`."""

_EmbeddedRecord: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=32_768)]
"""An encoded observation, node certificate, or commit. The limit allows for keys of the largest anticipated suite."""
_PLACEHOLDER_OWNER: Final = re.compile(r"(?:[a-z0-9-]+\.)?([0-9a-f]{16})\.invalid")


class Destination(CanonicalStruct, frozen=True, order=True):
    """The outputs in another coalition that data may flow into. An empty `purpose` matches every purpose."""

    to: Digest
    asset: AssetPattern
    purpose: ShortText = ""


class VoucherCandidate(CanonicalStruct, frozen=True):
    """A cross-coalition input that the source coalition is asked to vouch for.

    It consists of the source versions, their governance state, and the output asset and purpose in the receiving
    coalition.
    """

    versions: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=VOUCHER_VERSIONS_MAX)]
    state: GovernanceState
    asset: AssetId
    purpose: Code

    def compute_entry_digest(self, to: bytes) -> bytes:
        return compute_voucher_entry(
            compute_origin_digest(to, self.versions), self.state, self.asset, self.purpose
        )


class VoucherStatement(CanonicalStruct, frozen=True):
    """The statement that a quorum of `coalition` signs under `epoch`, for `carrier` to use in the coalition `to`.

    It asserts that the versions behind each entry have valid lineage and the governance state given in the entry. It
    also asserts that their owners consent to the transfer, and to each additional transfer in `onward`.
    """

    coalition: Digest
    epoch: Digest
    to: Digest
    carrier: MemberId
    entries: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=VOUCHER_VERSIONS_MAX)]
    not_after: Timestamp
    onward: Annotated[tuple[Destination, ...], msgspec.Meta(max_length=ONWARD_CROSSINGS_MAX)] = ()

    def compute_digest(self) -> bytes:
        """Compute the statement's digest, which is the subject of the observations that members sign."""
        return sha256(encode({"domain": "comity voucher v1", "statement": self}))


class VoucherSignature(CanonicalStruct, frozen=True):
    """One member's signature on a voucher statement: an observation from its node, with that node's certificate."""

    observation: _EmbeddedRecord
    certificate: _EmbeddedRecord


class Voucher(CanonicalStruct, frozen=True):
    """A voucher statement, together with the signatures of a quorum.

    `epochs` lists the `recognised_epoch` records that form the chain from the source coalition's first epoch to the
    statement's epoch.
    """

    salt: Salt
    statement: VoucherStatement
    words: Annotated[tuple[VoucherSignature, ...], msgspec.Meta(min_length=1, max_length=MEMBERS_MAX)]
    epochs: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=EPOCHS_MAX)]
    critical: tuple[ShortText, ...] = ()

    @property
    def not_after(self) -> int:
        return self.statement.not_after


class RecognizedEpoch(CanonicalStruct, frozen=True):
    """An epoch of another coalition, with the ballot commits that chose it.

    The header's subject identifies the previous epoch.
    """

    salt: Salt
    epoch: Annotated[bytes, msgspec.Meta(max_length=524_288)]
    commits: Annotated[tuple[_EmbeddedRecord, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    critical: tuple[ShortText, ...] = ()


def compute_origin_digest(to: bytes, versions: Iterable[bytes]) -> bytes:
    """Compute the digest that identifies a set of versions in the receiving coalition `to`.

    Only someone who knows the versions' record IDs can verify the digest.
    """
    return sha256(encode({"domain": "comity origin v1", "to": to, "versions": sorted(versions)}))


def compute_voucher_entry(origin: bytes, state: GovernanceState, asset: str, purpose: str) -> bytes:
    """Compute the digest that represents one cross-coalition input of one output in a voucher statement."""
    fields = {"asset": asset, "origin": origin, "purpose": purpose, "state": state}
    return sha256(encode({**fields, "domain": "comity entry v1"}))


def build_placeholder_owner(coalition: bytes, name: str) -> str:
    """Return the single owner name that represents a recognized coalition's owners in the receiving coalition.

    An example is `north.9c41….invalid`.
    """
    label = "-".join(re.findall("[a-z0-9]+", name.encode().lower().decode()))[:32].rstrip("-")
    domain = f"{coalition.hex()[:16]}.invalid"
    return f"{label}.{domain}" if label else domain


def is_placeholder_owner(owner: str, coalition: bytes | None = None) -> bool:
    """Check whether `owner` is the placeholder for the owners in `coalition`, or in any coalition if it is `None`."""
    match = _PLACEHOLDER_OWNER.fullmatch(owner)
    return match is not None and (coalition is None or coalition.hex().startswith(match[1]))
