"""Remembers the dbt tables that the hooks of other nodes write, because the values can outlast those hooks.

Such a table is checked as if the hooks were still in the project, until it has been built without them. All nodes are
identified by dbt's unique IDs, because a hook can also write a source that is no asset.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.store.state_rows import HookTargetRow
from comity.protocol.bodies.execution import Intent


def find_step_environment(core: CoalitionCore, intent_id: bytes) -> str:
    """Return the environment of a step's intent.

    Raises:
        `RequestRefusedError`: `not_found` if the intent is unknown.
    """
    intent = core.coalitions.find_core_with_record(intent_id, core).record_set.get(intent_id, Intent)
    if intent is None:
        raise RequestRefusedError("not_found", "The node has no such intent.", 404)
    return intent.header.realm


def save_hook_targets(core: CoalitionCore, realm: str, targets: Mapping[str, Iterable[str]]) -> None:
    """Add to the nodes whose values hooks may have written to each table."""
    state = core.coalitions.node_state
    with state.open_batch(durable=True):
        for node, inputs in targets.items():
            row = state.find(HookTargetRow, realm, node)
            earlier = msgspec.json.decode(row.inputs, type=list[str]) if row is not None else []
            state.save(HookTargetRow(realm, node, msgspec.json.encode(sorted({*earlier, *inputs}))))


def list_hook_targets(core: CoalitionCore, realm: str) -> dict[str, list[str]]:
    """Return the inputs of each table's hooks. A preview can also read the tables of the default environment."""
    targets = dict[str, list[str]]()
    for each in dict.fromkeys((get_default_environment(core), realm)):
        for row in core.coalitions.node_state.find_all(HookTargetRow, each):
            targets.setdefault(row.node, []).extend(msgspec.json.decode(row.inputs, type=list[str]))
    return targets
