"""Orders the ways of work from the least harmful (`dry_run`, `sampled`, `isolated`, `staged`), and names their realms.

Data that is made in a realm other than production never reaches production (docs/spec/lineage.md section 2). This rule
alone enforces the less harmful ways.

Spec: docs/spec/governance.md section 4.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final, Literal, TypeAlias

ExecutionMode: TypeAlias = Literal["dry_run", "sampled", "isolated", "staged"]
"""`dry_run`: made, verified and taken away; `sampled`: a sample of it is kept apart; `isolated`: all of it is kept
apart; `staged`: it takes the place of the version before, once it is verified."""

EXECUTION_MODES: Final[tuple[ExecutionMode, ...]] = ("dry_run", "sampled", "isolated", "staged")
"""The least harmful first."""
EXECUTION_MODES_MAX: Final = 8
"""Ways that a purpose may name: twice as many as there are now, to allow for ways of later versions."""

_MODE_ENVIRONMENTS: Final[Mapping[ExecutionMode, str]] = MappingProxyType(
    {"dry_run": "preview/dry_run", "sampled": "preview/sampled", "isolated": "preview/isolated"}
)
ISOLATED_ENVIRONMENTS: Final = frozenset(_MODE_ENVIRONMENTS.values())
"""Realms whose versions are kept apart. A request for an asset gets such a version only if it names the realm."""


def get_mode_environment(mode: ExecutionMode) -> str | None:
    """The realm that a way writes to; None for `staged`, which does not change the realm of the work."""
    return _MODE_ENVIRONMENTS.get(mode)


def get_execution_mode(realm: str) -> ExecutionMode:
    """The way of work in a realm."""
    for mode, name in _MODE_ENVIRONMENTS.items():
        if name == realm:
            return mode
    return "staged"


def sort_modes_by_impact(modes: Iterable[str]) -> tuple[ExecutionMode, ...]:
    """Ways in the order of their harm, each once. Unknown ways, such as those of later versions, are left out."""
    requested = set(modes)
    return tuple(mode for mode in EXECUTION_MODES if mode in requested)
