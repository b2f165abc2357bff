"""Refuses an agent's read of a draft (a table that an agent wrote) if it would get around the rules of a source.

The node enforces this itself, and only for agents' reads. Voters evaluate a draft by its own classes. Call these
functions on the node's worker thread.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from comity.attestation.state_machines.invalidation import is_version_out_of_date
from comity.node.agents import tables as catalogue
from comity.node.agents.delegations import Agent
from comity.node.agents.tables import QueryTable
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.step_schemas import ColumnAnnotationSpec, PermittedOutput
from comity.node.derived_state.assets import format_local_asset_name, require_governance
from comity.node.derived_state.draft_sources import iter_draft_sources
from comity.node.derived_state.step_responses import PERMITTED_OUTCOMES
from comity.node.intents.deciding.explanations import explain_step
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.store.agent_requests import AgentRequest
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, resolve_obligation_columns


class _Read(NamedTuple):
    """What an agent's read of a table needs, and the columns that it would then neither withhold nor mask."""

    needs: set[tuple[str, str, str]]
    columns: set[str]


def require_readable_sources(
    agent: Agent, table: QueryTable, request: AgentRequest, defaults: StepDefaults
) -> None:
    """Check that reading a draft gives an agent nothing that its own reads of the draft's sources wouldn't.

    Nothing is checked for a table that no agent wrote, or that is out of date and therefore can't be read anyway.
    `request` provides the purpose and the credential.

    Raises:
        `RequestRefusedError`: with the code `source_restricted`.
    """
    pairs_by_source = defaultdict[str, set[tuple[str, str]]](set)
    for core, version in table.list_records():
        for source in iter_draft_sources(core, version):
            if source is None:
                hint = "Write the table again with `make`."
                raise _build_refusal(agent, table, "a table whose records this node no longer has", hint)
            pairs_by_source[source.version.body.asset] |= source.select_pairs(require_governance(source.core))
    if not pairs_by_source or any(
        is_version_out_of_date(core.record_set, version.id, core.clock.now())
        for core, version in table.list_records()
    ):
        return
    if not all(map(agent.can_read, pairs_by_source)):
        hint = "A person can grant access to its sources with `comity credential issue --read PATTERN`."
        raise _build_refusal(agent, table, "a table that your credential doesn't allow you to read", hint)
    draft_read = _predict_read(agent, table, request, defaults) or _Read(set(), set())
    for asset, pairs in sorted(pairs_by_source.items()):
        name = format_local_asset_name(agent.core, asset)
        source_table = None
        read = None
        with suppress(RequestRefusedError):
            source_table = catalogue.require_queryable_table(agent, asset)
            read = _predict_read(agent, source_table, request, defaults)
        if read is None or not read.needs <= draft_read.needs:
            problem = (
                "which you can't query"
                if read is None
                else "which requires an approval or review that this table doesn't require"
            )
            raise _build_refusal(agent, table, f"{name}, {problem}", _suggest_entry(table, source_table))
        exposed = {
            column
            for column, source_column in pairs
            if column.casefold() in draft_read.columns and source_column.casefold() not in read.columns
        }
        if exposed:
            columns = format_truncated_list(sorted(exposed))
            problem = f"columns of {name} that are withheld from you or masked. Affected columns: {columns}"
            raise _build_refusal(agent, table, problem, "Write the table again with `make`.")


def _predict_read(
    agent: Agent, table: QueryTable, request: AgentRequest, defaults: StepDefaults
) -> _Read | None:
    """Evaluate an agent's read of a table as if all members were online. Return `None` if it can't be permitted."""
    step = catalogue.build_base_step(request, [table], None)
    step = catalogue.build_extract_step(step, [table], agent.first_credential.member)
    members = frozenset[str]().union(*(core.record_set.epoch.members for core in agent.core.coalitions))
    explanation = explain_step(agent.core, step, defaults, members)
    if explanation.outcome in PERMITTED_OUTCOMES:
        return _Read(set(), _collect_original_columns(table, explanation.outputs))
    if explanation.outcome != "defer" or not explanation.lifts:
        return None
    needs = {
        (need.code, str(need.parameters.get("class")), str(need.parameters.get("member")))
        for need in explanation.lifts[0]
    }
    return _Read(needs, _collect_original_columns(table, explanation.lifted[0]))


def _collect_original_columns(table: QueryTable, outputs: Sequence[PermittedOutput]) -> set[str]:
    """Return the case-folded names of the columns that a table's extract contains with their original values."""
    columns = set[str]()
    for output in outputs:
        if get_extract_source(output.asset) != table.asset:
            continue
        replacements = [term.parameters for term in output.obligations if term.code in REPLACEMENTS]
        replaced_classes = {options.get("class") for options in replacements}
        for name, classes in table.get_column_classes(output.columns).items():
            if replaced_classes.isdisjoint(classes):
                columns.add(name.casefold())
        for options in replacements:
            columns.difference_update(map(str.casefold, resolve_obligation_columns(options)))
    return columns


def trace_column_sources(
    tables: Sequence[QueryTable], extracts: Sequence[PermittedOutput], notes: Sequence[ColumnAnnotationSpec]
) -> dict[str, dict[str, list[str]]]:
    """Return the value of `AgentRequest.column_sources` for a result whose column lineage is `notes`."""
    lineage = defaultdict[str, dict[str, list[str]]](dict)
    for table in tables:
        original = _collect_original_columns(table, extracts)
        for note in notes:
            lineage[table.asset][note.name] = sorted(original.intersection(map(str.casefold, note.sources)))
    return dict(lineage)


def _suggest_entry(draft: QueryTable, source: QueryTable | None) -> str:
    """Return a hint with the policy entry that gives a draft the data class of its source, if it lacks that class."""
    missing = sorted(_get_data_classes(source) - _get_data_classes(draft)) if source is not None else []
    if not missing:
        return "Call `explain` on a query of that source to find out why."
    return (
        "To apply the source's rules to this table, a person can add this entry to policy.toml, above any other entry"
        f" that matches the table:\n[[assets]]\npattern = {json.dumps(draft.asset, ensure_ascii=False)}\n"
        f'data_class = "{missing[0]}"'
    )


def _get_data_classes(table: QueryTable) -> set[str]:
    classes = set[str]()
    for core in table.get_coalition_cores():
        classes.update(rule.data_class for rule in require_governance(core).list_asset_rules(table.asset))
    return classes


def _build_refusal(agent: Agent, table: QueryTable, source: str, hint: str) -> RequestRefusedError:
    name = format_local_asset_name(agent.core, table.asset)
    return RequestRefusedError(
        "source_restricted", f"{name} cannot be queried because an agent derived it from {source}.", 403, hint
    )
