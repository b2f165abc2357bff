"""Defines the node's API error, `RequestRefusedError`, with helpers for parsing IDs and formatting messages."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from comity.protocol.errors import ComityError
from comity.protocol.serialization.identifiers import DIGEST_BYTES

GAVE_UP_WAITING: Final = "gave_up_waiting"
"""The cause code in a `RefusalRequest` about a step that ended while its request was still undecided."""
NAME_BYTES_MAX: Final = 1_024
"""The maximum size of a name passed to `comity why`, such as an asset with its partition."""
LISTED_NAMES_MAX: Final = 16
"""The maximum number of names that a message includes in one list."""


@dataclass(frozen=True, slots=True)
class ErrorResponse:
    """An API error, with a stable code, a message, and a hint on how to fix it."""

    code: str
    message: str
    hint: str = ""


class RequestRefusedError(ComityError):
    """The node refused a local API request. The API returns this error as an `ErrorResponse` with an HTTP status."""

    def __init__(self, code: str, message: str, status: int = 409, hint: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.status = status
        self.hint = hint


def join_sentences(*parts: str) -> str:
    """Join the non-empty parts of a message, adding a period between parts that have no final punctuation."""
    sentences = [part for part in parts if part]
    terminated = [part if part.endswith((".", "?", "!")) else f"{part}." for part in sentences[:-1]]
    return " ".join([*terminated, *sentences[-1:]])


def format_clause(*parts: str) -> str:
    """Join the parts of a message without a final period, so that a longer message can embed it."""
    text = join_sentences(*parts)
    return text if text.endswith("...") else text.removesuffix(".")


def build_not_found_error(
    record_id: bytes, kind: str, expected: str, missing_message: str, hint: str
) -> RequestRefusedError:
    """Build the 404 error for an ID that does not refer to a record of the expected kind.

    Args:
        kind: the kind of the record that this node has for the ID, or an empty string if it has none.
        expected: the expected kind with its article, such as "an intent".
        missing_message: the message to use if this node has no record with the ID.
    """
    short_id = record_id.hex()[:16]
    if not kind:
        return RequestRefusedError("not_found", missing_message, 404, hint)
    message = f"Expected {expected}, but {short_id} is a record of kind {kind.replace('_', ' ')}."
    return RequestRefusedError(
        "not_found", message, 404, f"To inspect the record, run: comity record show {short_id}"
    )


def parse_hex_id(text: str, field_name: str) -> bytes:
    """Parse a hex record ID, digest, or key from a request. `field_name` identifies the value in the error message.

    Raises:
        `RequestRefusedError`: with the code `form_invalid` if `text` is not a hex string of the right length.
    """
    try:
        value = bytes.fromhex(text)
    except ValueError:
        value = b""
    if len(value) != DIGEST_BYTES:
        raise RequestRefusedError(
            "form_invalid", f"{field_name}: expected {2 * DIGEST_BYTES} hex digits, got {text!r:.80}.", 422
        )
    return value


def format_truncated_list(names: Sequence[str]) -> str:
    """Join the first `LISTED_NAMES_MAX` names with commas, and append an ellipsis if there are more."""
    return ", ".join(names[:LISTED_NAMES_MAX]) + (", ..." if len(names) > LISTED_NAMES_MAX else "")
