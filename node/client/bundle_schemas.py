"""Defines the local API's response for the bundle that accompanies an exported file."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class VersionBundle:
    """The bundle for one version, and the fingerprint with which its recipient verifies it."""

    bundle: bytes
    fingerprint: str
    """The fingerprint of the coalition's current roots, for `comity verify --fingerprint`."""
    coalition_name: str
    partners: list[str]
    """The coalition's other current and former members. The bundle reveals their names and the coalition's policy."""
