"""Defines the execution modes, their order by impact, and the environment that each mode writes to.

From lowest to highest impact, the modes are `dry_run`, `sampled`, `isolated`, and `staged` (normal execution). The
first three write to environments other than production. Data from those environments never reaches production, so these
modes need no enforcement of their own (docs/spec/lineage.md section 2).

Spec: docs/spec/governance.md section 4.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Final, Literal, TypeAlias

ExecutionMode: TypeAlias = Literal["dry_run", "sampled", "isolated", "staged"]
"""How a step's output is handled. `dry_run` builds and verifies the output, and then discards it. `sampled` stores a
sample of the output separately, and `isolated` stores all of it separately. `staged` replaces the previous version once
the output is verified.
"""

EXECUTION_MODES: Final[tuple[ExecutionMode, ...]] = ("dry_run", "sampled", "isolated", "staged")
"""All execution modes, from lowest to highest impact."""
EXECUTION_MODES_MAX: Final = 8
"""The maximum number of execution modes that a purpose may list. It is twice the number of defined modes, to leave room
for future versions.
"""

_MODE_ENVIRONMENTS: Final[Mapping[ExecutionMode, str]] = MappingProxyType(
    {"dry_run": "preview/dry_run", "sampled": "preview/sampled", "isolated": "preview/isolated"}
)
ISOLATED_ENVIRONMENTS: Final = frozenset(_MODE_ENVIRONMENTS.values())
"""The environments whose versions are stored separately. A request for an asset returns such a version only if the
request specifies the environment.
"""


def get_mode_environment(mode: ExecutionMode) -> str | None:
    """Return the environment that an execution mode writes to.

    Return `None` for `staged`, which leaves the step's environment unchanged.
    """
    return _MODE_ENVIRONMENTS.get(mode)


def get_execution_mode(realm: str) -> ExecutionMode:
    """Return the execution mode that writes to the given environment.

    If the environment doesn't belong to a particular mode, return the normal mode, `staged`.
    """
    for mode, name in _MODE_ENVIRONMENTS.items():
        if name == realm:
            return mode
    return "staged"


def sort_modes_by_impact(modes: Iterable[str]) -> tuple[ExecutionMode, ...]:
    """Return the distinct execution modes, sorted from lowest to highest impact.

    Unknown modes, such as those of later Comity versions, are omitted.
    """
    requested = set(modes)
    return tuple(mode for mode in EXECUTION_MODES if mode in requested)
