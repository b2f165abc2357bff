"""Names the file of a shared version, both in the node directory and in the marker of its check."""

from __future__ import annotations

from typing import Final

from comity.protocol.bodies.execution import MaterializationRecord

_SEALED_SUFFIX: Final = ".sealed"


def get_version_file_name(version: MaterializationRecord) -> str:
    digest = (version.shared or version.content).digest.hex()
    return format_file_name(version.generation, digest, is_sealed=bool(version.seal))


def format_file_name(generation: int, digest: str, *, is_sealed: bool) -> str:
    return f"{generation}-{digest}{_SEALED_SUFFIX if is_sealed else ''}"


def format_rejection_name(generation: int, start: bytes) -> str:
    """Name the marker of an attempt whose file was rejected, and has been deleted."""
    return f"{generation}-{start.hex()}.rejected"


def parse_generation(name: str) -> int:
    number = name.partition("-")[0]
    return int(number) if number.isdecimal() else 0
