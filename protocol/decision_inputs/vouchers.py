"""Defines vouchers, with which a quorum of one coalition endorses data that moves to another coalition.

The receiving coalition must recognize the source coalition. The carrier, a member of both, collects signatures in the
source coalition and publishes them in the receiving coalition. Each store may contain the records of only one
coalition, so the source coalition's records are embedded as bytes in the carrier's records.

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
    """A destination for data: the assets that match a pattern in another coalition (`to`).

    `purpose` is what the data is used for there. An empty `purpose` matches every purpose.
    """

    to: Digest
    asset: AssetPattern
    purpose: ShortText = ""


class VoucherCandidate(CanonicalStruct, frozen=True):
    """An input that needs a voucher, described for the members of the source coalition who are asked to sign.

    Attributes:
        versions: the IDs of the input versions in the source coalition.
        state: the owners, classes, and restrictions of those versions.
        asset: the asset that will be derived from those versions in the receiving coalition.
        purpose: the purpose for which that asset will be written.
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
    """The content of a voucher, which a quorum of the source coalition signs.

    It asserts that the listed inputs have valid lineage, and have the stated owners, classes, and restrictions. It also
    asserts that the owners consent to the transfer.

    Attributes:
        coalition, epoch: the source coalition, and the epoch under which its members sign.
        to: the receiving coalition.
        carrier: the member that may use the voucher in the receiving coalition.
        entries: one digest for each input. It is computed from the input's versions and the facts that are stated about
            them.
        onward: further transfers, from the receiving coalition to other coalitions, that the owners also consent to.
    """

    coalition: Digest
    epoch: Digest
    to: Digest
    carrier: MemberId
    entries: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=VOUCHER_VERSIONS_MAX)]
    not_after: Timestamp
    onward: Annotated[tuple[Destination, ...], msgspec.Meta(max_length=ONWARD_CROSSINGS_MAX)] = ()

    def compute_digest(self) -> bytes:
        """Compute the statement's digest. A member endorses the statement by signing a record about this digest."""
        return sha256(encode({"domain": "comity voucher v1", "statement": self}))


class VoucherSignature(CanonicalStruct, frozen=True):
    """One member's signature on a voucher.

    It consists of the record that the member's node signed (`observation`), and that node's certificate.
    """

    observation: _EmbeddedRecord
    certificate: _EmbeddedRecord


class Voucher(CanonicalStruct, frozen=True):
    """A voucher: a statement that endorses data for another coalition, with the signatures of a quorum.

    `epochs` lets the receiving coalition check the signers. It lists the IDs of `recognised_epoch` records, which
    contain the source coalition's epochs from the first one up to the one under which the statement was signed.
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
    """A copy of another coalition's epoch, with any votes (`commits`) by which that coalition chose the epoch.

    The `subject` field of the record's header identifies the previous epoch.
    """

    salt: Salt
    epoch: Annotated[bytes, msgspec.Meta(max_length=524_288)]
    commits: Annotated[tuple[_EmbeddedRecord, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    critical: tuple[ShortText, ...] = ()


def compute_origin_digest(to: bytes, versions: Iterable[bytes]) -> bytes:
    """Compute the opaque ID by which the receiving coalition (`to`) refers to versions from another coalition.

    Only someone who knows the versions' record IDs can verify the digest.
    """
    return sha256(encode({"domain": "comity origin v1", "to": to, "versions": sorted(versions)}))


def compute_voucher_entry(origin: bytes, state: GovernanceState, asset: str, purpose: str) -> bytes:
    """Compute the digest under which a voucher lists one input from another coalition.

    The digest also covers the output asset and the purpose, so it applies to only that use of the input.
    """
    fields = {"asset": asset, "origin": origin, "purpose": purpose, "state": state}
    return sha256(encode({**fields, "domain": "comity entry v1"}))


def build_placeholder_owner(coalition: bytes, name: str) -> str:
    """Return a placeholder name, such as `north.9c41….invalid`, for the data owners in another coalition.

    The coalition that receives the data uses this one name to represent all of those owners.
    """
    label = "-".join(re.findall("[a-z0-9]+", name.encode().lower().decode()))[:32].rstrip("-")
    domain = f"{coalition.hex()[:16]}.invalid"
    return f"{label}.{domain}" if label else domain


def is_placeholder_owner(owner: str, coalition: bytes | None = None) -> bool:
    """Check whether `owner` is the placeholder for the owners in `coalition`, or in any coalition if it is `None`."""
    match = _PLACEHOLDER_OWNER.fullmatch(owner)
    return match is not None and (coalition is None or coalition.hex().startswith(match[1]))
