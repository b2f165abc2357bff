"""Parses, signs, and verifies the signed notes, checkpoints, and cosignatures of logs, and parses verifier keys.

The formats are defined by C2SP: signed-note, tlog-checkpoint, and tlog-cosignature.

Spec: docs/spec/logs.md section 2.
"""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass, replace
from typing import Final

from comity.attestation.authority.signing import ED25519, Signer, find_key_problem, verify_signature
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import DecodeError
from comity.protocol.limits import INT_MAX, NOTE_BYTES_MAX, NOTE_LINES_MAX
from comity.protocol.serialization.identifiers import DIGEST_BYTES, sha256

SIGNATURE_KEY_TYPE: Final = 1
COSIGNATURE_KEY_TYPE: Final = 4
"""The two key types: Ed25519 over a note's text, and Ed25519 over a timestamp and that text."""
_KEY_ID_BYTES: Final = 4
_TIME_BYTES: Final = 8
_NAME: Final = r"[^\s+\x00-\x1f]+"
_LINE: Final = re.compile(rf"— ({_NAME}) (\S+)")
_VERIFIER: Final = re.compile(rf"({_NAME})\+([0-9a-f]{{8}})\+(\S+)")
_CONTROL: Final = re.compile(r"[\x00-\x09\x0b-\x1f]")
NUMBER: Final = r"(0|[1-9][0-9]{0,18})"
_CHECKPOINT: Final = re.compile(rf"([^\n]+)\n{NUMBER}\n([^\n]+)\n(?:[^\n]+\n)*")


def to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def from_base64(text: str, size: int | None = None) -> bytes:
    """Decode canonical base64, optionally requiring exactly `size` bytes.

    Raises:
        `DecodeError`: if `text` isn't canonical base64, or doesn't decode to `size` bytes.
    """
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError as exc:
        raise DecodeError(f"{text!r:.60} is not valid base64") from exc
    if to_base64(data) != text or size not in (None, len(data)):
        raise DecodeError(f"{text!r:.60} is not the canonical base64 encoding of {size or len(data)} bytes")
    return data


@dataclass(frozen=True, slots=True)
class Verifier:
    """A named public key for verifying signed notes. Its string form is a verifier key, `NAME+ID+KEY`."""

    name: str
    type: int
    key: PublicKey

    @property
    def id(self) -> bytes:
        return sha256(self.name.encode() + bytes((10, self.type)) + self.key.value)[:_KEY_ID_BYTES]

    def __str__(self) -> str:
        return f"{self.name}+{self.id.hex()}+{to_base64(bytes((self.type,)) + self.key.value)}"


def parse_verifier(text: str) -> Verifier:
    """Parse a verifier key in the format `NAME+ID+KEY`.

    Raises:
        `DecodeError`: if `text` isn't a valid Ed25519 verifier key.
    """
    match = _VERIFIER.fullmatch(text)
    if match is None or not text.isprintable():
        raise DecodeError("a verifier key must have the format NAME+ID+KEY, where ID is 8 hex digits")
    data = from_base64(match[3])
    verifier = Verifier(match[1], data[0], PublicKey(suite=ED25519, value=data[1 : 2 + DIGEST_BYTES]))
    if verifier.type not in (SIGNATURE_KEY_TYPE, COSIGNATURE_KEY_TYPE) or find_key_problem(verifier.key):
        raise DecodeError("the verifier key is not an Ed25519 key")
    if verifier.id.hex() != match[2]:
        raise DecodeError("the ID in the verifier key does not match its name and key")
    return verifier


@dataclass(frozen=True, slots=True)
class SignatureLine:
    """One signature line of a C2SP signed note."""

    name: str
    key_id: bytes
    signature: bytes

    def __str__(self) -> str:
        return f"— {self.name} {to_base64(self.key_id + self.signature)}\n"

    def matches_verifier(self, verifier: Verifier) -> bool:
        """Check whether this line has the name and key ID of `verifier`, without verifying the signature."""
        return (self.name, self.key_id) == (verifier.name, verifier.id)


@dataclass(frozen=True, slots=True)
class SignedNote:
    """A C2SP signed note: a text and its signature lines, which haven't been verified yet."""

    text: str
    lines: tuple[SignatureLine, ...]

    def to_bytes(self) -> bytes:
        return f"{self.text}\n{''.join(map(str, self.lines))}".encode()

    def _find_signature_line(self, verifier: Verifier, key_type: int) -> SignatureLine | None:
        """Return the first signature line for `verifier`, or `None` if there is none or the key type differs.

        As in the Go implementation, later lines for the same key are ignored, so each key costs one verification.
        """
        return next(
            (line for line in self.lines if verifier.type == key_type and line.matches_verifier(verifier)),
            None,
        )

    def is_signed_by(self, verifier: Verifier) -> bool:
        line = self._find_signature_line(verifier, SIGNATURE_KEY_TYPE)
        return line is not None and verify_signature(verifier.key, self.text.encode(), line.signature)

    def find_valid_cosignature(self, verifier: Verifier) -> tuple[int, SignatureLine] | None:
        """Return the timestamp and signature line of `verifier`'s cosignature, or `None` if missing or invalid.

        The signed message includes neither the name nor the ID of the key.
        """
        if (line := self._find_signature_line(verifier, COSIGNATURE_KEY_TYPE)) is None:
            return None
        at = int.from_bytes(line.signature[:_TIME_BYTES])
        signature = line.signature[_TIME_BYTES:]
        is_valid = 0 < at <= INT_MAX and verify_signature(
            verifier.key, _build_cosignature_message(self.text, at), signature
        )
        return (at, line) if is_valid else None

    def with_signatures(self, *lines: SignatureLine) -> SignedNote:
        """Return a copy with `lines` added, skipping keys that have already signed the note.

        The result has at most `NOTE_LINES_MAX` signatures.
        """
        by_key: dict[tuple[str, bytes], SignatureLine] = {}
        for line in (*self.lines, *lines):
            by_key.setdefault((line.name, line.key_id), line)
        return replace(self, lines=tuple(by_key.values())[:NOTE_LINES_MAX])


def parse_note(data: bytes) -> SignedNote:
    """Parse a C2SP signed note without verifying its signatures.

    Raises:
        `DecodeError`: if `data` isn't a signed note, or exceeds the size or signature limits.
    """
    if len(data) > NOTE_BYTES_MAX:
        raise DecodeError(f"a signed note must be at most {NOTE_BYTES_MAX} bytes")
    try:
        text, gap, signatures = data.decode().rpartition("\n\n")
    except UnicodeDecodeError as exc:
        raise DecodeError("a signed note must be UTF-8 text") from exc
    matches = [_LINE.fullmatch(line) for line in signatures.split("\n")[:-1]]
    if not gap or _CONTROL.search(text) or not signatures.endswith("\n") or not all(matches):
        raise DecodeError("a signed note must consist of its text, an empty line, and one line per signature")
    values = [(match[1], from_base64(match[2])) for match in matches if match]
    if len(values) > NOTE_LINES_MAX or any(len(value) <= _KEY_ID_BYTES for _, value in values):
        raise DecodeError(
            f"a signed note can have at most {NOTE_LINES_MAX} signatures, each preceded by its key ID"
        )
    return SignedNote(
        f"{text}\n", tuple(SignatureLine(name, v[:_KEY_ID_BYTES], v[_KEY_ID_BYTES:]) for name, v in values)
    )


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A log's size and Merkle root hash. `origin` is the name of the log."""

    origin: str
    size: int
    root: bytes

    def __str__(self) -> str:
        return f"{self.origin}\n{self.size}\n{to_base64(self.root)}\n"


def parse_checkpoint(note: SignedNote) -> Checkpoint:
    """Parse the text of `note` as a log checkpoint.

    Raises:
        `DecodeError`: if the text isn't a checkpoint.
    """
    match = _CHECKPOINT.fullmatch(note.text)
    if match is None or int(match[2]) > INT_MAX:
        raise DecodeError(
            "a checkpoint must have one line each for its origin, size, and root hash (the origin is the"
            " name of the log)"
        )
    return Checkpoint(match[1], int(match[2]), from_base64(match[3], DIGEST_BYTES))


def sign_note(text: str, name: str, signer: Signer) -> SignedNote:
    return SignedNote(
        text,
        (
            SignatureLine(
                name, Verifier(name, SIGNATURE_KEY_TYPE, signer.public_key).id, signer.sign(text.encode())
            ),
        ),
    )


def cosign(note: SignedNote, name: str, signer: Signer, now: int) -> SignatureLine:
    """Cosign the log checkpoint in `note`, and return the signature line.

    The cosignature states that, as of the time `now`, the signer has seen no larger checkpoint of the same log.
    """
    signature = now.to_bytes(_TIME_BYTES) + signer.sign(_build_cosignature_message(note.text, now))
    return SignatureLine(name, Verifier(name, COSIGNATURE_KEY_TYPE, signer.public_key).id, signature)


def _build_cosignature_message(text: str, at: int) -> bytes:
    return f"cosignature/v1\ntime {at}\n{text}".encode()
