"""Traces a draft (a table that an agent wrote) to the tables and columns that it was derived from.

The trace continues through other drafts, and ends at tables that pipelines wrote. Signed records list only the source
columns that had a class at the time, so the complete column lineage comes from the node's store of agent requests.
Without that lineage, any column that has gained a class since may be in any of the draft's columns.

These functions run on the node's worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TypeAlias

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import get_policy_column_classes
from comity.attestation.state_machines.stricter_policies import find_restrictions_under_name
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import find_lost_origin, iter_cross_coalition_inputs
from comity.node.derived_state.filter_lists import get_filter_list_names
from comity.node.derived_state.intent_status import get_governance_at_time, get_intent_governance
from comity.node.derived_state.versions import Version
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.decision_inputs.column_classes import compute_matching_keys
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, build_extract_id
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

ColumnPairs: TypeAlias = frozenset[tuple[str, str]]
"""Pairs of a draft's column and a source's column whose original values it may contain. The names are unescaped."""


@dataclass(frozen=True, slots=True)
class DraftSource:
    """A version that a draft was derived from.

    Attributes:
        earlier: the policies under which the version was read, if `pairs` is a guess because lineage is missing.
    """

    core: CoalitionCore
    version: Version
    pairs: ColumnPairs
    earlier: Governance | None = None

    def select_pairs(self, governance: Governance) -> ColumnPairs:
        """Return the pairs to check under `governance`. Of guessed pairs, only newly classified columns count."""
        if self.earlier is None:
            return self.pairs
        before = get_policy_column_classes(self.earlier, self.version.body.asset)
        new_keys = set[bytes]()
        for label, keys in get_policy_column_classes(governance, self.version.body.asset).items():
            new_keys |= keys - before[label]
        return frozenset(
            pair for pair in self.pairs if new_keys & compute_matching_keys(escape_column_name(pair[1]))
        )


def iter_draft_sources(core: CoalitionCore, version: Version) -> Iterator[DraftSource | None]:
    """Yield a version's sources, and `None` for each one that can't be traced. Only a draft has sources."""
    pending = [DraftSource(core, version, frozenset((name, name) for name in _list_columns(version)))]
    seen = set[tuple[bytes, ColumnPairs, bool]]()
    while pending:
        draft = pending.pop()
        intent = draft.core.record_set.get(draft.version.body.intent, Intent)
        if intent is None and draft.version is not version:
            yield None
        if intent is None or intent.body.run.orchestrator != ORCHESTRATOR:
            continue
        for source in _iter_direct_sources(draft, intent):
            if source is None:
                yield None
            elif (key := (source.version.id, source.pairs, source.earlier is None)) not in seen:
                seen.add(key)
                pending.append(source)
                yield source


def _list_columns(version: Version) -> list[str]:
    return list(map(unescape_column_name, version.body.content.columns))


def _iter_direct_sources(draft: DraftSource, intent: VerifiedRecord[Intent]) -> Iterator[DraftSource | None]:
    core = draft.core
    requests = draft.core.coalitions.agent_requests
    request = (
        requests.get(intent.body.run.run) if requests and intent.member == core.identity.member else None
    )
    lineage = request.column_sources if request is not None else None
    state = draft.version.header.governance
    filter_lists = set(get_filter_list_names(state.restrictions if state else ()))
    for located in _iter_inputs(core, draft.version):
        if located is None:
            yield None
            continue
        source_core, source = located
        asset = source.body.asset
        # The node adds filter lists to a step's inputs, but the SQL doesn't read them.
        if (
            asset not in request.versions
            if request
            else filter_lists & {asset, AssetName.from_id(asset).path}
        ):
            continue
        pairs = set[tuple[str, str]]()
        for column, parent in draft.pairs:
            names = _list_columns(source) if lineage is None else lineage.get(asset, {}).get(parent, [])
            pairs.update((column, name) for name in names)
        earlier = None
        if lineage is None or draft.earlier is not None:
            earlier = (
                get_intent_governance(core, intent)
                if source_core is core
                else get_governance_at_time(source_core, intent.header.at)
            )
        yield DraftSource(source_core, source, frozenset(pairs), earlier)


def _iter_inputs(core: CoalitionCore, version: Version) -> Iterator[tuple[CoalitionCore, Version] | None]:
    for input_id in version.body.inputs:
        record = core.record_set.get(input_id, MaterializationRecord)
        yield None if record is None else (core, record)
    for _, slot in iter_cross_coalition_inputs(core, version):
        yield next(iter(core.coalitions.find_versions_in_slot(slot)), None)
    if find_lost_origin(core, version) is not None:
        yield None


def find_newly_protected_draft_columns(
    core: CoalitionCore, governance: Governance, version: Version
) -> tuple[str, ...]:
    """Return a draft's columns whose source columns `governance` would withhold from its writer, or would mask."""
    columns = set[str]()
    for source in filter(None, iter_draft_sources(core, version)):
        asset = source.version.body.asset
        source_columns = source.version.body.content.columns
        if not governance.is_governed(asset):
            continue
        extract = build_extract_id(version.member, asset)
        found = find_restrictions_under_name(core.record_set, governance, version, extract, source_columns)
        protected = {unescape_column_name(name).casefold() for name in found.columns}
        protected.update(str(t.parameters.get("column")) for t in found.obligations if t.code in REPLACEMENTS)
        columns.update(
            column for column, name in source.select_pairs(governance) if name.casefold() in protected
        )
    return tuple(name for name in version.body.content.columns if unescape_column_name(name) in columns)
