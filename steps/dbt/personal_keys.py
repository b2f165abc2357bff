"""Works out which column names are personal in each table of a dbt project, for a search of their values.

A name can be personal in one table and harmless in another, as `name` is for members and for clubs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from comity.node.client.relation_schemas import RelationsResponse
from comity.protocol.decision_inputs.column_classes import WILDCARD, compute_policy_column_key
from comity.steps.engines.lost_classes import compute_column_key_hex, split_column_keys


def compute_listed_key(name: str) -> str:
    """Return the hex key of a column's name, or of a policy's wildcard such as `*email`."""
    return (
        compute_policy_column_key(name).hex() if name.startswith(WILDCARD) else compute_column_key_hex(name)
    )


@dataclass(frozen=True, slots=True)
class PersonalKeys:
    """The hex keys of the names that are personal in every table, and of the others by dbt's unique ID."""

    common: set[str] = field(default_factory=set[str])
    by_node: dict[str, set[str]] = field(default_factory=dict[str, set[str]])

    @classmethod
    def from_policy(cls, known: RelationsResponse, ids: Mapping[str, str]) -> PersonalKeys:
        """Read the policy's keys. `ids` has the unique ID of each model, by asset name."""
        own = {name: split_column_keys(keys) for name, keys in known.own_personal_keys.items()}
        common = split_column_keys(known.personal_keys).difference(*own.values())
        return cls(common, {ids[name]: keys for name, keys in own.items() if name in ids})

    def add(self, node: str, keys: Iterable[str]) -> None:
        if more := set(keys) - self.common:
            self.by_node.setdefault(node, set()).update(more)

    def collect(self, nodes: Iterable[str]) -> set[str]:
        """Return the keys that are personal in any of some nodes."""
        return self.common.union(*(self.by_node.get(node, ()) for node in nodes))
