"""Decides which partitioned dbt tables are hashed as a whole.

A partition's record has no digest, because the table contains other partitions too. If its rows are masked or filtered,
the node remembers the whole table's digest instead (`RelationBuild.table_digest`), so that later steps can tell whether
plain dbt has written it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.libraries.sql_tracing.dbt_dialects import DIALECTS
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import LISTLESS_OBLIGATIONS
from comity.node.derived_state.filter_lists import list_patterns_with_obligations
from comity.node.derived_state.relations import find_version_relation
from comity.node.derived_state.whole_tables import NOW, find_last_writes
from comity.protocol.bodies.execution import Intent, Permit
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS

_MASKS_AND_FILTERS: Final = (*LIST_FILTERS, *LISTLESS_OBLIGATIONS)


def is_masked_or_filtered(state: GovernanceState | None) -> bool:
    """Check whether a mask or a filter applies to a version's rows, or has applied to its inputs."""
    return state is not None and any(each.code in _MASKS_AND_FILTERS for each in state.restrictions)


def iter_outputs_to_hash(intent: Intent, permit: Permit) -> Iterator[str]:
    """Yield the IDs of the permitted assets that need a table digest."""
    for permitted in list_permitted_groups(intent, permit.claims):
        is_partitioned = any(item.partition for item in permitted.group.items)
        if is_partitioned and is_masked_or_filtered(permitted.claim.state):
            yield permitted.group.asset


def may_get_table_digest(core: CoalitionCore, asset: str, realm: str) -> bool:
    """Predict, before a step has its permit, whether its build of a partition will hash the whole table."""
    writes = find_last_writes(core, asset, realm, NOW)
    if not writes:
        return bool(list_patterns_with_obligations(core, _MASKS_AND_FILTERS))
    for coalition, version in writes:
        relation = find_version_relation(coalition, version)
        dialect = DIALECTS.get(relation.adapter) if relation else None
        if dialect and not dialect.is_metered and is_masked_or_filtered(version.header.governance):
            return True
    return False
