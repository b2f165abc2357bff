"""Facts that the bridge tells a node for OpenLineage: where data lie, and that work has failed. No record has them."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class DatasetForm:
    """The place of a version by OpenLineage's naming rules, such as `postgres://db:5432` and `shop.public.orders`."""

    namespace: str
    name: str


@dataclass(frozen=True, slots=True)
class FailureForm:
    """The work of a run under an intent has failed. `codes` are the causes, if the bridge has stopped the work."""

    intent: str
    run: str
    codes: list[str] = field(default_factory=list[str])


@dataclass(frozen=True, slots=True)
class FailureAnswer:
    """The number of starts that the node will report as failed. It is 0 if the node sends no events."""

    starts: int
