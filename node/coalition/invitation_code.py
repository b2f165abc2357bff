"""Formats and parses the codes from `comity coalition invite`, and detects truncated or mistyped codes.

A code is a single string that tells the invitee where to reach the inviter, and proves the right to contact it. See
section 1 of docs/spec/invitations.md.
"""

from __future__ import annotations

import base64
import re
from typing import Annotated, Final

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.address import parse_dial_addresses
from comity.protocol.serialization.identifiers import Digest, MemberId, Timestamp, sha256

PREFIX: Final = "comity1"
SECRET_BYTES: Final = 16
"""The size of the secret. At 128 bits, it can't be guessed."""
FINGERPRINT_BYTES: Final = 16
"""The size of the fingerprint prefix. These 32 hex digits are also enough for `--fingerprint`."""
_LENGTH_DIGITS: Final = 3
"""The number of hex digits that state the code's length, which is enough for eight addresses of the maximum length."""
_CHECKSUM_DIGITS: Final = 8
"""The number of hex digits in the checksum. One in four billion mistyped codes passes it."""
_CODE_LIKE_PATTERN: Final = re.compile(rf"{PREFIX}([^./]*|.{{64,}})|[0-9a-z]{{64,}}")


class InvitationCode(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The decoded contents of an invitation code.

    Attributes:
        host_key: the public key with which the inviter's node authenticates network connections.
        via_key: the relay's public key for network connections, if the invitee must connect through a relay.
        addresses: the addresses that the invitee connects to. They are the relay's addresses if `via_key` is set.
        fingerprint: the first bytes of the coalition's fingerprint. If the coalition doesn't exist yet, they are the
            first bytes of the inviter's key ID.
        founder: the invited organization. It is set only if the inviter listed the founding members of a new coalition.
    """

    host_key: Digest
    via_key: Digest | None
    addresses: tuple[str, ...]
    fingerprint: Annotated[bytes, msgspec.Meta(min_length=FINGERPRINT_BYTES, max_length=FINGERPRINT_BYTES)]
    until: Timestamp
    secret: Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
    founder: MemberId | None = None


def derive_transport_seed(secret: bytes) -> bytes:
    """Derive the seed of the key that an invitee connects with, from the secret in its invitation code."""
    return sha256(b"comity invitation seed\0" + secret)


def format_invitation_code(code: InvitationCode) -> str:
    body = base64.b32encode(msgspec.msgpack.encode(code)).decode().rstrip("=").lower()
    return _add_prefix_and_checksum(body)


def _add_prefix_and_checksum(body: str) -> str:
    length = len(PREFIX) + _LENGTH_DIGITS + len(body) + _CHECKSUM_DIGITS
    text = f"{PREFIX}{length:0{_LENGTH_DIGITS}x}{body}"
    return text + sha256(text.encode(errors="replace")).hex()[:_CHECKSUM_DIGITS]


def _normalize_pasted_code(text: str) -> str:
    """Lowercase a pasted code, and remove the whitespace and `>` quote markers that email clients add."""
    return re.sub(r"[\s>]", "", text).lower()


def looks_like_code(text: str) -> bool:
    """Check whether `text` appears to be an invitation code, even a damaged one, rather than a file name."""
    return _CODE_LIKE_PATTERN.fullmatch(_normalize_pasted_code(text)) is not None


def parse_invitation_code(pasted: str) -> InvitationCode:
    """Parse a pasted invitation code. Error messages never include the code, because it is a secret.

    Raises:
        `RequestRefusedError`: with the code `code_wrong` if the invitation code is truncated, mistyped, or unreadable.
    """
    text = _normalize_pasted_code(pasted)
    retry_hint = "Copy the entire code and try again. This attempt did not use up the invitation."
    length_match = re.match(rf"{PREFIX}([0-9a-f]{{{_LENGTH_DIGITS}}})", text)
    if not text.startswith(PREFIX):
        raise RequestRefusedError(
            "code_wrong",
            f"The invitation code is truncated or mistyped. It must start with {PREFIX}",
            hint=retry_hint,
        )
    body = text[len(PREFIX) + _LENGTH_DIGITS : -_CHECKSUM_DIGITS]
    # The stated length may itself be mistyped, in which case the checksum still matches the body.
    if (
        length_match
        and len(text) < int(length_match[1], 16)
        and not _add_prefix_and_checksum(body).endswith(text[-_CHECKSUM_DIGITS:])
    ):
        message = (
            f"The invitation code is truncated. It has {len(text)} of the expected {int(length_match[1], 16)}"
            " characters."
        )
        raise RequestRefusedError("code_wrong", message, hint=retry_hint)
    if _add_prefix_and_checksum(body) != text:
        raise RequestRefusedError(
            "code_wrong", "The invitation code is mistyped. Its checksum doesn't match.", hint=retry_hint
        )
    try:
        code = msgspec.msgpack.decode(
            base64.b32decode(body.upper() + "=" * (-len(body) % 8)), type=InvitationCode
        )
        return msgspec.structs.replace(code, addresses=parse_dial_addresses(code.addresses))
    except (ValueError, msgspec.MsgspecError, RecursionError) as exc:
        raise RequestRefusedError(
            "code_wrong",
            "This version of Comity can't read the invitation code.",
            hint="Ask the inviter for a new code.",
        ) from exc
