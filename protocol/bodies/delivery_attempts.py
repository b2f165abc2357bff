"""Defines the observations in which a node states that an export job may start an upload, or that the upload failed.

Like a delivery, each observation contains only a salted digest of its details. A failure repeats the digest of the
start that it ends, so a verifier can pair the two without knowing the destination.

Spec: docs/spec/execution.md section 3.3.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from comity.protocol.bodies.deliveries import LOCATION_CHARS_MAX
from comity.protocol.bodies.execution import Observation
from comity.protocol.errors import DecodeError
from comity.protocol.limits import STRING_BYTES_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode, encode
from comity.protocol.serialization.identifiers import Salt, sha256

START_CLAIM: Final = "delivery_started"
FAILURE_CLAIM: Final = "delivery_failed"
ATTEMPT_CLAIMS: Final = (START_CLAIM, FAILURE_CLAIM)
_DOMAIN: Final = b"comity delivery attempt v1"


class DeliveryAttempt(CanonicalStruct, frozen=True):
    """Where an export job tries to upload a file, with the key and name of the recipient there, if it has one."""

    salt: Salt
    destination: Annotated[str, msgspec.Meta(min_length=1, max_length=LOCATION_CHARS_MAX)]
    recipient: str = ""
    recipient_name: str = ""

    def compute_digest(self) -> bytes:
        """Compute the digest that the observations have in `shown`."""
        return sha256(_DOMAIN + encode(self))


def read_attempt(observation: Observation, details: bytes) -> DeliveryAttempt | None:
    """Decode an attempt's details, or return `None` if they aren't what the node signed."""
    try:
        attempt = decode(details, DeliveryAttempt, STRING_BYTES_MAX)
    except DecodeError:
        return None
    return attempt if attempt.compute_digest() == observation.shown else None


def list_open_starts(observations: Sequence[Observation]) -> list[Observation]:
    """Return the starts among the observations about one version that no failure has ended."""
    failed = {each.shown for each in observations if each.claim == FAILURE_CLAIM}
    return [each for each in observations if each.claim == START_CLAIM and each.shown not in failed]


def has_only_failures(observations: Sequence[Observation]) -> bool:
    """Check whether the observations about one version show a failure, and no attempt that may have succeeded."""
    return any(each.claim == FAILURE_CLAIM for each in observations) and not list_open_starts(observations)
