"""Builds permits for tests that apply or check a permit without a node."""

from __future__ import annotations

from collections.abc import Iterable

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.permit_values import PermitValues


def build_permitted_output(
    asset: str, columns: Iterable[str], obligations: Iterable[CodedReason], values: PermitValues | None = None
) -> PermittedOutput:
    """Build a permitted output with `obligations` that allows `columns`, or all columns if `columns` is empty."""
    names = list(columns)
    return PermittedOutput(asset, "", "restrict", names, not names, list(obligations), values=values)
