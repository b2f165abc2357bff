"""The messages of an invitation, and its files in a node directory.

Spec: docs/spec/invitations.md section 2.
"""

from __future__ import annotations

import fcntl
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias, TypeVar

import msgspec

from comity.attestation.authority.signing import Signer, verify_signature
from comity.node.coalition.cards import Card, format_card, parse_card
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.node.os_utils.process_lock import LOCK_FILE, is_node_process_running
from comity.protocol.bodies.governance import Member
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.limits import FRAME_BYTES_MAX, MEMBERS_MAX
from comity.protocol.serialization.identifiers import MemberId

T = TypeVar("T")
REQUEST_BYTES_MAX: Final = 32_768
"""A card, a certificate and two signatures."""
InvitationStage: TypeAlias = Literal[
    "waiting", "offered", "proposed", "admitted", "used", "withdrawn", "expired", "unreadable"
]


class SignedCard(msgspec.Struct, frozen=True):
    """A card, signed with its organization key. Cards are public, so a card alone could come from anybody."""

    card: str
    proof: bytes

    @classmethod
    def from_card(cls, card: Card, signer: Signer, context: bytes) -> SignedCard:
        """Sign a card. `context` names the invitation, so that the proof counts nowhere else."""
        text = format_card(card)
        return cls(text, signer.sign(_build_signing_payload(text, context)))

    def verify(self, context: bytes) -> Card:
        """Raises: ConfigError: the card is malformed, or its key has not signed it in this context."""
        card = parse_card(self.card)
        if not verify_signature(
            card.organization_key, _build_signing_payload(self.card, context), self.proof
        ):
            raise ConfigError(f"The card for {card.member} is not signed with that organization's key.")
        return card


def _build_signing_payload(card: str, context: bytes) -> bytes:
    return b"comity introduction\0" + context + card.encode()


class InviteeRequest(msgspec.Struct, frozen=True):
    """All that the newcomer has said so far. `signature` is that of its organization under the draft.

    `edition` is the newest edition that the newcomer can judge by. Releases up to 0.4.0 do not state it.
    """

    newcomer: SignedCard
    signature: bytes = b""
    certificate: bytes = b""
    ended: Literal["", "declined", "joined"] = ""
    edition: Annotated[int, msgspec.Meta(ge=Edition.FIFTH.value)] = Edition.FIFTH.value


class InvitationOffer(msgspec.Struct, frozen=True):
    """The inviter's coalition file. Its draft has zeros in the place of the inviter's signature."""

    inviter: SignedCard
    file: str


class Founders(msgspec.Struct, frozen=True):
    """The named founders. `members` is empty until all have come. The inviter waits for those in `awaited`."""

    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    awaited: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()


class InviterResponse(msgspec.Struct, frozen=True):
    """The state of an invitation. `missing` are members that have not signed; `file` admits the newcomer."""

    stage: InvitationStage
    offer: InvitationOffer | None = None
    missing: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    file: str = ""
    founders: Founders = Founders()


class Invitation(msgspec.Struct, frozen=True):
    """The node's note of an invitation. `via` is the relay, a peer in `coalition`."""

    until: int
    coalition: str
    via: str | None
    request: InviteeRequest | None = None


class SignedDraftNote(msgspec.Struct, frozen=True):
    """The newcomer's note of the draft that it has signed. With it, `join` goes on without the organization key."""

    draft: bytes
    request: InviteeRequest


def decode_invitation_message(data: bytes, message_type: type[T]) -> T:
    """Raises: ConfigError: the bytes are not of this form."""
    try:
        return msgspec.msgpack.decode(data, type=message_type)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as exc:
        raise ConfigError(f"Can't read an invitation message: {exc!s:.200}") from exc


_FILE_NAMES: Final[dict[type, str]] = {
    Invitation: "invitation",
    InvitationOffer: "offer",
    Founders: "founders",
    SignedDraftNote: "signed",
}
"""The file in an invitation's directory that stores each type. Earlier releases wrote these names."""


@dataclass(frozen=True, slots=True)
class InvitationFolder:
    """The folder of one invitation, named by the newcomer's public transport key. Each form has a file there.

    The node writes `Invitation`. The inviter's command writes `Founders` and `InvitationOffer`, and holds the lock while it runs.
    The newcomer's command writes `SignedDraftNote` in its own node directory.
    """

    path: Path

    @classmethod
    def from_key(cls, home: NodeDirectory, key: bytes) -> InvitationFolder:
        return cls(home.invitations / key.hex())

    def create(self) -> None:
        for folder in (self.path.parent, self.path):
            folder.mkdir(mode=0o700, exist_ok=True)

    @contextmanager
    def acquire_lock(self) -> Generator[None]:
        """Hold the lock. However the command ends, the node then knows that nobody waits for the newcomer."""
        self.create()
        with (self.path / LOCK_FILE).open("wb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            try:
                yield
            finally:
                if self.read(Invitation) is None:
                    shutil.rmtree(self.path, ignore_errors=True)

    @property
    def is_command_running(self) -> bool:
        return is_node_process_running(self.path)

    def read(self, message_type: type[T]) -> T | None:
        """Raises: ConfigError: the file is damaged."""
        file = self.path / _FILE_NAMES[message_type]
        return (
            decode_invitation_message(read_file(file, FRAME_BYTES_MAX)[0], message_type)
            if file.exists()
            else None
        )

    def write(self, value: msgspec.Struct) -> None:
        """Raises: ConfigError: the file cannot be written."""
        write_file(self.path / _FILE_NAMES[type(value)], msgspec.msgpack.encode(value))
