"""Works out which filter lists a permitted step relies on, and which of its inputs and outputs are sent elsewhere."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import (
    AppliedList,
    CoalitionVersion,
    drop_reapplied,
    find_applied_lists,
    find_own_lists,
)
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.filter_lists import (
    collect_applied_restrictions,
    get_filter_list_ids,
    is_filter_list,
)
from comity.node.derived_state.salting import PermittedIntent
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.derived_state.versions import list_latest_versions
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE


@dataclass(slots=True)
class _Output:
    """One output asset of a step, across all of the step's coalitions.

    Attributes:
        parents: The step's other outputs that this one is derived from.
        is_upload: Whether the output is an export that allows no columns, so that its step can only send its inputs.
        is_sent: Whether the output is an export or a query's extract, or has an external effect.
    """

    inputs: dict[bytes, CoalitionVersion] = field(default_factory=dict[bytes, CoalitionVersion])
    parents: set[str] = field(default_factory=set[str])
    partitions: set[str] = field(default_factory=set[str])
    lists: set[AppliedList] = field(default_factory=set[AppliedList])
    is_upload: bool = False
    is_sent: bool = False


def list_possible_lists(permits: Sequence[PermittedIntent], inputs: Sequence[CoalitionVersion]) -> list[str]:
    """Return the IDs of this organization's lists that a step relies on if it may upload its inputs."""
    if not permits:
        return []
    core = permits[0][0]
    obligations = collect_applied_restrictions(core, (version for _, version in inputs))
    for _, _, permit in permits:
        for claim in permit.body.claims:
            obligations += claim.obligations
    if not get_filter_list_ids(core, obligations):
        return []
    return sorted(StepLists(core, permits, may_send=True).list_relied_lists())


class StepLists:
    """The filter lists of a step's outputs and inputs. `may_send` is as in `StartRequest`."""

    def __init__(self, core: CoalitionCore, permits: Sequence[PermittedIntent], *, may_send: bool) -> None:
        self._core = core
        self._outputs: dict[str, _Output] = {}
        self._inherited: dict[str, set[AppliedList]] = {}
        self._realm = permits[0][1].header.realm
        # An adoption sends nothing, and its only inputs are its lists and the versions that it replaces.
        self._is_adoption = permits[0][1].body.run.is_adoption
        self._may_send = may_send and not self._is_adoption
        for coalition, intent, permit in permits:
            for permitted in list_permitted_groups(intent.body, permit.body.claims):
                group = permitted.group
                output = self._outputs.setdefault(group.asset, _Output())
                inputs = list(iter_permitted_inputs(coalition, intent, [permitted]))
                output.inputs.update((pair[1].id, pair) for pair in inputs)
                output.parents.update(intent.body.classes[index].asset for index in group.parents)
                output.partitions.update(item.partition for item in group.items)
                output.lists |= find_own_lists(core, group.asset, permitted.claim.obligations, inputs)
                if self._is_adoption:
                    continue
                is_extract = get_extract_source(group.asset) or group.media_type == OFFER_EXTRACT_MEDIA_TYPE
                output.is_upload |= group.listed and not group.columns
                output.is_sent |= bool(is_extract or group.external_effect or is_export(core, group.asset))

    def list_relied_lists(self) -> set[str]:
        """Return the IDs of the lists that filter the step's outputs, or that filtered the rows that it sends."""
        lists: set[AppliedList] = set()
        for output in self._outputs.values():
            lists |= output.lists
        for table in self.list_sent_outputs():
            lists |= self.find_inherited_lists(table)
        for coalition, version in self.list_uploaded_inputs():
            lists |= find_applied_lists(coalition, version)
        return {each.asset for each in lists} - self._outputs.keys()

    def list_sent_outputs(self) -> list[str]:
        """Return the IDs of the outputs whose own rows are sent."""
        return [table for table, output in self._outputs.items() if output.is_sent and not output.is_upload]

    def list_uploaded_inputs(self) -> list[CoalitionVersion]:
        """Return the inputs that the step may send as they are."""
        uploaded: list[CoalitionVersion] = []
        for output in self._outputs.values():
            inputs = self._list_table_inputs(output)
            if output.is_upload:
                uploaded += inputs
            elif self._may_upload_exports and not output.is_sent:
                uploaded += [pair for pair in inputs if is_export(self._core, pair[1].body.asset)]
        return uploaded

    def list_sent_inputs(self) -> list[CoalitionVersion]:
        """Return the inputs that the step may send, as they are or through an output that isn't a query's extract."""
        sent = self.list_uploaded_inputs()
        for table in self.list_sent_outputs():
            if not get_extract_source(table):
                sent += self._list_table_inputs(self._outputs[table])
        return sent

    def find_inherited_lists(self, table: str) -> set[AppliedList]:
        """Return the lists of the recorded rows that reach an output without being filtered again in this step."""
        lists: set[AppliedList] = set()
        for source, reapplied in self._trace_parents(table):
            for coalition, version in self._list_table_inputs(
                self._outputs[source], with_own_partitions=True
            ):
                lists |= drop_reapplied(find_applied_lists(coalition, version), reapplied)
        return lists

    def find_retainable_lists(self, table: str) -> dict[str, set[AppliedList]]:
        """Return the lists that an output would also inherit if it, or another output upstream, retained its rows."""
        by_source: dict[str, set[AppliedList]] = {}
        for source, reapplied in self._trace_parents(table):
            for partition in self._outputs[source].partitions:
                for coalition, version in list_latest_versions(self._core, source, partition, self._realm)[
                    :1
                ]:
                    if version.header.realm != self._realm:
                        continue
                    lists = drop_reapplied(find_applied_lists(coalition, version), reapplied)
                    by_source.setdefault(source, set()).update(
                        replace(each, retained_by=source) for each in lists
                    )
        return by_source

    @cached_property
    def _may_upload_exports(self) -> bool:
        # The step that rebuilds a list may read an export that the list has filtered, and must not wait for itself.
        return self._may_send and not any(is_filter_list(self._core, table) for table in self._outputs)

    def _list_table_inputs(
        self, output: _Output, *, with_own_partitions: bool = False
    ) -> list[CoalitionVersion]:
        """Return an output's inputs, apart from its lists and, by default, the step's own earlier partitions."""
        skipped = {each.asset for each in output.lists}
        if not with_own_partitions:
            skipped.update(self._outputs)
        return [pair for pair in output.inputs.values() if pair[1].body.asset not in skipped]

    def _trace_parents(self, table: str) -> set[tuple[str, frozenset[AppliedList]]]:
        """Return an output and those upstream of it, each with the lists that its rows meet on their way there."""
        found: set[tuple[str, frozenset[AppliedList]]] = set()
        pending = [(table, frozenset[AppliedList]())]
        while pending:
            source, downstream = pending.pop()
            if source not in self._outputs:
                continue
            reapplied = downstream | {
                AppliedList(each.asset, each.code, b"", "") for each in self._outputs[source].lists
            }
            if (source, reapplied) not in found:
                found.add((source, reapplied))
                pending += [(parent, reapplied) for parent in self._outputs[source].parents]
        return found
