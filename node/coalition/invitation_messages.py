"""Defines the messages exchanged during an invitation, and the files that store them in a node directory.

See section 2 of docs/spec/invitations.md.
"""

from __future__ import annotations

import fcntl
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from comity.attestation.authority.signing import Signer, verify_signature
from comity.libraries.os_utils.process_lock import LOCK_FILE, is_node_process_running
from comity.node.coalition.cards import Card, format_card, parse_card
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.bodies.governance import Member
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.errors import ConfigError
from comity.protocol.limits import FRAME_BYTES_MAX, MEMBERS_MAX
from comity.protocol.serialization.identifiers import MemberId

REQUEST_BYTES_MAX: Final = 32_768
"""The maximum size of an invitee's request, which contains a card, a certificate, and two signatures."""
InvitationStage: TypeAlias = Literal[
    "waiting", "offered", "proposed", "admitted", "used", "withdrawn", "expired", "unreadable"
]


class SignedCard(msgspec.Struct, frozen=True):
    """A card signed with its organization key. Cards are public, so an unsigned card could come from anyone."""

    card: str
    proof: bytes

    @classmethod
    def from_card(cls, card: Card, signer: Signer, context: bytes) -> SignedCard:
        """Sign a card. `context` identifies the invitation, so that the signature can't be reused elsewhere."""
        text = format_card(card)
        return cls(text, signer.sign(_build_signing_payload(text, context)))

    def verify(self, context: bytes) -> Card:
        """Verify the card's signature for the invitation identified by `context`, and return the parsed card.

        Raises:
            `ConfigError`: if the card is malformed, or was not signed with its organization key for this context.
        """
        card = parse_card(self.card)
        if not verify_signature(
            card.organization_key, _build_signing_payload(self.card, context), self.proof
        ):
            raise ConfigError(f"The card for {card.member} is not signed with that organization's key.")
        return card


def _build_signing_payload(card: str, context: bytes) -> bytes:
    return b"comity introduction\0" + context + card.encode()


class InviteeRequest(msgspec.Struct, frozen=True):
    """A request from an invitee to the inviter's node. Each request repeats everything that was sent before.

    Attributes:
        signature: the invited organization's signature on the draft epoch that admits it.
        edition: the newest version of Comity's evaluation logic that the invitee supports. Comity 0.4.0 and earlier
            don't send this field.
    """

    newcomer: SignedCard
    signature: bytes = b""
    certificate: bytes = b""
    ended: Literal["", "declined", "joined"] = ""
    edition: Annotated[int, msgspec.Meta(ge=Edition.FIFTH.value)] = Edition.FIFTH.value


class InvitationOffer(msgspec.Struct, frozen=True):
    """The coalition file that an inviter sends for the invitee to sign.

    In the file's draft epoch, the inviter's own signature is replaced with zeros.
    """

    inviter: SignedCard
    file: str


class Founders(msgspec.Struct, frozen=True):
    """The founding members that an inviter specified for a new coalition.

    Attributes:
        members: the founding members. This is empty until every founder has connected to the inviter.
        awaited: the founders that the inviter is still waiting for.
    """

    members: Annotated[tuple[Member, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    awaited: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()


class InviterResponse(msgspec.Struct, frozen=True):
    """The inviter node's response, which reports the state of an invitation.

    `missing` lists the members that have not signed yet. `file` is the coalition file that admits the invitee.
    """

    stage: InvitationStage
    offer: InvitationOffer | None = None
    missing: Annotated[tuple[MemberId, ...], msgspec.Meta(max_length=MEMBERS_MAX)] = ()
    file: str = ""
    founders: Founders = Founders()


class Invitation(msgspec.Struct, frozen=True):
    """The state that the inviter's node stores for an invitation.

    If the invitee connects through a relay, `via` identifies the relay, and `coalition` is the coalition that the relay
    belongs to.
    """

    until: int
    coalition: str
    via: str | None
    request: InviteeRequest | None = None


class SignedDraftState(msgspec.Struct, frozen=True):
    """The invitee's saved state after it has signed a draft, which lets `join` resume without the organization key."""

    draft: bytes
    request: InviteeRequest


def decode_invitation_message[T](data: bytes, message_type: type[T]) -> T:
    """Decode MessagePack bytes as an invitation message of the given type.

    Raises:
        `ConfigError`: if the bytes are not a valid message of that type.
    """
    try:
        return msgspec.msgpack.decode(data, type=message_type)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as exc:
        raise ConfigError(f"Can't read an invitation message: {exc!s:.200}") from exc


_FILE_NAMES: Final[dict[type, str]] = {
    Invitation: "invitation",
    InvitationOffer: "offer",
    Founders: "founders",
    SignedDraftState: "signed",
}
"""The file in an invitation's directory that stores each type. Earlier releases wrote these names."""


@dataclass(frozen=True, slots=True)
class InvitationFolder:
    """The folder that stores one invitation's state, named after the public key that the invitee connects with.

    Each message type has its own file (see `_FILE_NAMES`):

    - The inviter's node writes `Invitation`.
    - The inviter's CLI command writes `Founders` and `InvitationOffer`. The command holds the folder's lock while it
      runs.
    - The invitee's CLI command writes `SignedDraftState`, to a folder in the invitee's own node directory.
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
        """Hold the folder's lock, which tells the node that a command is waiting for the invitee.

        The lock is released no matter how the command exits, so the node always knows when no one is waiting.
        """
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

    def read[T](self, message_type: type[T]) -> T | None:
        """Read the stored message of the given type, or return `None` if there is none.

        Raises:
            `ConfigError`: if the file is corrupted.
        """
        file = self.path / _FILE_NAMES[message_type]
        return (
            decode_invitation_message(read_file(file, FRAME_BYTES_MAX)[0], message_type)
            if file.exists()
            else None
        )

    def write(self, value: msgspec.Struct) -> None:
        """Store a message in the invitation's folder, in the file for its type.

        Raises:
            `ConfigError`: if the file cannot be written.
        """
        write_file(self.path / _FILE_NAMES[type(value)], msgspec.msgpack.encode(value))
