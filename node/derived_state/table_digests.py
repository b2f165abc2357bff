"""Decides which partitioned dbt tables are hashed as a whole.

A partition's record has no digest, because the table contains other partitions too. If its rows are masked or filtered,
the node remembers the whole table's digest instead (`RelationBuild.table_digest`), so that later steps can tell whether
plain dbt has written it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.libraries.sql_tracing.dbt_dialects import DIALECTS
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import LISTLESS_OBLIGATIONS
from comity.node.derived_state.filter_lists import list_patterns_with_obligations
from comity.node.derived_state.relations import find_version_relation
from comity.node.derived_state.salting import PermittedIntent
from comity.node.derived_state.whole_tables import NOW, find_last_writes
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS

_MASKS_AND_FILTERS: Final = (*LIST_FILTERS, *LISTLESS_OBLIGATIONS)


def is_masked_or_filtered(state: GovernanceState | None) -> bool:
    """Check whether a mask or a filter applies to a version's rows, or has applied to its inputs."""
    return state is not None and any(each.code in _MASKS_AND_FILTERS for each in state.restrictions)


def list_filtered_outputs(permits: Iterable[PermittedIntent]) -> list[str]:
    """Return the IDs of a step's outputs whose rows are masked or filtered, there or upstream."""
    filtered: list[str] = []
    children = defaultdict[str, set[str]](set)
    for _, intent, permit in permits:
        for permitted in list_permitted_groups(intent.body, permit.body.claims):
            group = permitted.group
            has_own = any(each.code in _MASKS_AND_FILTERS for each in permitted.claim.obligations)
            if has_own or is_masked_or_filtered(permitted.claim.state):
                filtered.append(group.asset)
            for index in group.parents:
                children[intent.body.classes[index].asset].add(group.asset)
    # A claim's state doesn't include what the step's other outputs apply.
    for asset in filtered:
        filtered += children.pop(asset, ())
    return sorted(set(filtered))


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
