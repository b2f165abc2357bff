"""Replays the Intel TDX event log (CCEL), which uses the TCG 2 log format.

Spec: docs/spec/hardware.md.
"""

from __future__ import annotations

from hashlib import sha384
from typing import Final

from comity.attestation.evidence.byte_readers import ByteCursor
from comity.attestation.evidence.verdict import EvidenceVerdict, InvalidEvidenceError

_NO_ACTION = 3
_SHA384 = 0x0C
_DIGEST_BYTES: Final = {0x04: 20, 0x0B: 32, _SHA384: 48, 0x0D: 64, 0x12: 32}


def replay_event_log(log: bytes, registers: list[bytes], verdict: EvidenceVerdict) -> None:
    """Replay a TDX event log, check the result against registers RTMR 0 to 3, and fill in `verdict.events`."""
    cursor = ByteCursor(log, "The event log")
    cursor.read_bytes(28)
    if not cursor.read_bytes(cursor.read_uint_le(4)).startswith(b"Spec ID Event03\0"):
        raise InvalidEvidenceError(
            "event_log",
            "The event log does not start with a TCG 2 log header, so it is not a boot measurement log in a"
            " supported format.",
        )
    values = [bytes(48)] * 4
    end = min(len(log.rstrip(padding)) for padding in (b"\0", b"\xff"))
    while cursor.at < end:
        index = cursor.read_uint_le(4) - 1
        kind = cursor.read_uint_le(4)
        count = cursor.read_uint_le(4)
        digests: dict[int, bytes] = {}
        for _ in range(count):
            if (algorithm := cursor.read_uint_le(2)) not in _DIGEST_BYTES:
                raise InvalidEvidenceError(
                    "event_log", "The event log contains a digest with an unknown algorithm."
                )
            digests[algorithm] = cursor.read_bytes(_DIGEST_BYTES[algorithm])
        cursor.read_bytes(cursor.read_uint_le(4))
        if kind == _NO_ACTION or index < 0:
            continue
        if index >= len(values) or _SHA384 not in digests:
            raise InvalidEvidenceError(
                "event_log",
                "An event refers to an unknown register or has no SHA-384 digest, so the machine's boot"
                " event log cannot be verified.",
            )
        values[index] = sha384(values[index] + digests[_SHA384]).digest()
        verdict.events.setdefault(digests[_SHA384], f"rtmr{index}")
    # Linux lets software extend RTMR 3 without adding an entry to the firmware's log.
    covered = 4 if any(values[3]) else 3
    for index in range(covered):
        if values[index] != registers[index]:
            raise InvalidEvidenceError(
                "event_log",
                f"Replaying the event log does not reproduce the quoted value of rtmr{index}. The boot log"
                " therefore doesn't match the measurement that the hardware signed for that register.",
            )
    verdict.add_line(
        "event_log", f"Replaying the event log reproduces the quoted values of rtmr0 to rtmr{covered - 1}."
    )
