"""Defines vouchers, which a recognised coalition's quorum signs for data that cross from it into a coalition above.

A member of both coalitions, the carrier, collects the signatures below and publishes them above. The records of the
recognised coalition travel as bytes inside of the carrier's records, so each store holds records of one coalition.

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
"""The claim of the observation by which a member signs a statement."""
VOUCHER: Final = "voucher"
"""The need of a rule that reads `input_vouched`."""

_EmbeddedRecord: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=32_768)]
"""An observation, a node certificate or a commit as it travels, with keys of the largest suite foreseen."""
_PLACEHOLDER_OWNER: Final = re.compile(r"(?:[a-z0-9-]+\.)?([0-9a-f]{16})\.invalid")


class Destination(CanonicalStruct, frozen=True, order=True):
    """Outputs of another coalition that data may flow into. An empty purpose stands for every purpose."""

    to: Digest
    asset: AssetPattern
    purpose: ShortText = ""


class VoucherCandidate(CanonicalStruct, frozen=True):
    """A crossing as the recognised coalition sees it: its versions, their state, and the output above."""

    versions: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=VOUCHER_VERSIONS_MAX)]
    state: GovernanceState
    asset: AssetId
    purpose: Code

    def compute_entry_digest(self, to: bytes) -> bytes:
        return compute_voucher_entry(
            compute_origin_digest(to, self.versions), self.state, self.asset, self.purpose
        )


class VoucherStatement(CanonicalStruct, frozen=True):
    """The statement that a quorum of `coalition` signs under its `epoch`, for `carrier` in the coalition `to`.

    It says of the versions behind each entry: they are sound lineage with the state of the entry. Their owners agree to
    the crossing, and to each further crossing in `onward`.
    """

    coalition: Digest
    epoch: Digest
    to: Digest
    carrier: MemberId
    entries: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=VOUCHER_VERSIONS_MAX)]
    not_after: Timestamp
    onward: Annotated[tuple[Destination, ...], msgspec.Meta(max_length=ONWARD_CROSSINGS_MAX)] = ()

    def compute_digest(self) -> bytes:
        """The subject of the members' observations."""
        return sha256(encode({"domain": "comity voucher v1", "statement": self}))


class VoucherSignature(CanonicalStruct, frozen=True):
    """One member's signature of a statement: an observation of its node, and the certificate of that node."""

    observation: _EmbeddedRecord
    certificate: _EmbeddedRecord


class Voucher(CanonicalStruct, frozen=True):
    """A statement with the words of a quorum.

    `epochs` are the records of kind `recognised_epoch` that bring the chain from the genesis to the statement's epoch.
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
    """An epoch of another coalition, and the commits that chose it. The header's subject is the epoch before it."""

    salt: Salt
    epoch: Annotated[bytes, msgspec.Meta(max_length=524_288)]
    commits: Annotated[tuple[_EmbeddedRecord, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    critical: tuple[ShortText, ...] = ()


def compute_origin_digest(to: bytes, versions: Iterable[bytes]) -> bytes:
    """The name of some versions in a coalition above. Only those who know the ids of their records can test it."""
    return sha256(encode({"domain": "comity origin v1", "to": to, "versions": sorted(versions)}))


def compute_voucher_entry(origin: bytes, state: GovernanceState, asset: str, purpose: str) -> bytes:
    """The digest by which a statement names one crossing into one output."""
    fields = {"asset": asset, "origin": origin, "purpose": purpose, "state": state}
    return sha256(encode({**fields, "domain": "comity entry v1"}))


def build_placeholder_owner(coalition: bytes, name: str) -> str:
    """The one owner that stands above for the owners in a recognised coalition, such as `north.9c41….invalid`."""
    label = "-".join(re.findall("[a-z0-9]+", name.encode().lower().decode()))[:32].rstrip("-")
    domain = f"{coalition.hex()[:16]}.invalid"
    return f"{label}.{domain}" if label else domain


def is_placeholder_owner(owner: str, coalition: bytes | None = None) -> bool:
    """Whether an owner is the stand-in of a coalition, or of any."""
    match = _PLACEHOLDER_OWNER.fullmatch(owner)
    return match is not None and (coalition is None or coalition.hex().startswith(match[1]))
