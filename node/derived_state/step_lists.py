"""Works out which filter lists a permitted step relies on, and which of its inputs and outputs are sent elsewhere."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial

from comity.attestation.evaluation.claims import list_permitted_groups
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.applied_lists import (
    AppliedList,
    drop_reapplied,
    find_own_lists,
    normalize_names,
)
from comity.node.derived_state.exports import has_exact_entry, is_export, list_closed_input_assets
from comity.node.derived_state.filter_lists import (
    find_current_list_obligations,
    find_latest_list_records,
    get_filter_list_ids,
    list_lists_in_use,
)
from comity.node.derived_state.list_tracing import ListTracer
from comity.node.derived_state.renamed_tables import list_earlier_export_names, list_unwritten_filtered_tables
from comity.node.derived_state.salting import PermittedIntent
from comity.node.derived_state.sealing import iter_permitted_inputs
from comity.node.derived_state.unobserved_rows import list_upstream_assets, may_have_unobserved_rows
from comity.node.derived_state.versions import CoalitionVersion, Version, list_latest_versions
from comity.node.derived_state.whole_tables import NOW, find_last_writes
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, get_extract_source
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE
from comity.protocol.serialization.identifiers import PRODUCTION


@dataclass(slots=True)
class _Output:
    """One output asset of a step, across all of the step's coalitions.

    Attributes:
        parents: The step's other outputs that this one is derived from.
        columns: The columns that the intent declares, which for an export are those in its allowlist.
        sends_inputs: Whether the step's own code sends the inputs, before any filter applies to the output.
        sends_rows: Whether the output's own rows are sent, because it is an export or a query's extract.
        runs_own_code: Whether the project's code produces the rows, unlike in `comity export` or an extract.
    """

    inputs: dict[bytes, CoalitionVersion] = field(default_factory=dict[bytes, CoalitionVersion])
    parents: set[str] = field(default_factory=set[str])
    partitions: set[str] = field(default_factory=set[str])
    columns: set[str] = field(default_factory=set[str])
    lists: set[AppliedList] = field(default_factory=set[AppliedList])
    sends_inputs: bool = False
    sends_rows: bool = False
    runs_own_code: bool = False


def list_possible_lists(permits: Sequence[PermittedIntent]) -> list[str]:
    """Return the IDs of this organization's lists that a step relies on if it may upload its inputs."""
    if not permits or not list_lists_in_use(permits[0][0]):
        return []
    return sorted(StepLists(permits[0][0], permits, may_send=True).list_relied_lists())


def _has_column(columns: Iterable[str], applied: AppliedList) -> bool:
    return not normalize_names(columns).isdisjoint(applied.columns)


def keeps_personal_data(core: CoalitionCore, asset: str) -> bool:
    policies = (coalition.record_set.get_governance() for coalition in core.coalitions.list_active_cores())
    return any(export.personal for each in policies if each for export in each.list_exports(asset))


class StepLists:
    """The filter lists of a step's outputs and inputs. The keyword arguments are as in `StartRequest`."""

    def __init__(
        self,
        core: CoalitionCore,
        permits: Sequence[PermittedIntent],
        *,
        may_send: bool,
        defined_assets: Mapping[str, bool] | None = None,
    ) -> None:
        self.permits = permits
        self._core = core
        self._defined = defined_assets or {}
        self._tracer = ListTracer(core, {asset for asset, is_defined in self._defined.items() if is_defined})
        self._outputs: dict[str, _Output] = {}
        self._trace_latest = cache(self._trace_latest_versions)
        self._trace_inputs = cache(self._trace_input_rows)
        self._realm = permits[0][1].header.realm
        self._find_last_writes = cache(partial(find_last_writes, core, realm=self._realm, moment=NOW))
        self._list_upstream = cache(self._collect_upstream_assets)
        run = permits[0][1].body.run
        # An adoption sends nothing, and its only inputs are its lists and the versions that it replaces.
        self._may_send = may_send and not run.is_adoption
        for coalition, intent, permit in permits:
            for permitted in list_permitted_groups(intent.body, permit.body.claims):
                group = permitted.group
                output = self._outputs.setdefault(group.asset, _Output())
                inputs = list(iter_permitted_inputs(coalition, intent, [permitted]))
                output.inputs.update((pair[1].id, pair) for pair in inputs)
                output.parents.update(intent.body.classes[index].asset for index in group.parents)
                output.partitions.update(item.partition for item in group.items)
                output.columns.update(group.columns)
                output.lists |= find_own_lists(core, group.asset, permitted.claim.obligations, inputs)
                if run.is_adoption:
                    continue
                # An export that allows no columns is an upload.
                is_upload = group.listed and not group.columns
                is_extract = get_extract_source(group.asset) or group.media_type == OFFER_EXTRACT_MEDIA_TYPE
                output.runs_own_code = not is_extract and run.orchestrator not in (
                    EXPORT_ORCHESTRATOR,
                    ORCHESTRATOR,
                )
                output.sends_inputs |= is_upload or (group.external_effect and output.runs_own_code)
                is_sent = bool(is_extract or group.external_effect or is_export(core, group.asset))
                output.sends_rows |= is_sent and not is_upload

    @property
    def has_masks_or_filters(self) -> bool:
        return self._tracer.is_needed

    @cached_property
    def is_dbt(self) -> bool:
        return not self._may_send and any(output.runs_own_code for output in self._outputs.values())

    def list_outputs(self) -> list[str]:
        return list(self._outputs)

    def list_relied_lists(self) -> set[str]:
        """Return the IDs of the lists that filter the step's outputs, or that filtered the rows that it sends."""
        if not self._tracer.lists_in_use:
            return set()
        lists: set[AppliedList] = set()
        for output in self._outputs.values():
            lists |= output.lists
        for table in self.list_sent_outputs():
            lists |= self.find_inherited_lists(table)
        for pair in self.uploaded_inputs:
            lists |= self.find_uploaded_lists(pair)
        return {each.asset for each in lists if each.asset} - self._outputs.keys()

    def list_outputs_relying_on(self, filter_list: str) -> list[str]:
        """Return the IDs of the outputs that a list filters, or whose sent rows it has filtered upstream."""
        tables: list[str] = []
        for table, output in self._outputs.items():
            inherited = self.find_inherited_lists(table) if output.sends_rows else set[AppliedList]()
            if any(each.asset == filter_list for each in output.lists | inherited):
                tables.append(table)
        return tables

    def list_outputs_sending(self, asset: str) -> list[str]:
        """Return the IDs of the sent outputs and uploads that read an asset."""
        tables: list[str] = []
        for table, output in self._outputs.items():
            inputs = {version.body.asset for _, version in output.inputs.values()}
            if (output.sends_rows or output.sends_inputs) and asset in inputs:
                tables.append(table)
        return tables

    def list_sent_outputs(self) -> list[str]:
        """Return the IDs of the outputs whose own rows are sent."""
        return [table for table, output in self._outputs.items() if output.sends_rows]

    def list_upload_outputs(self) -> list[str]:
        """Return the IDs of the outputs that stand for an upload of the step's inputs."""
        return [
            table for table, output in self._outputs.items() if output.sends_inputs and not output.sends_rows
        ]

    @cached_property
    def uploaded_inputs(self) -> list[CoalitionVersion]:
        """The inputs that the step may send as they are."""
        uploaded: list[CoalitionVersion] = []
        for output in self._outputs.values():
            inputs = self._list_table_inputs(output)
            if output.sends_inputs:
                uploaded += inputs
            elif output.sends_rows:
                # Such a step may upload an export, and return only a receipt.
                uploaded += [
                    pair
                    for pair in inputs
                    if output.runs_own_code and is_export(self._core, pair[1].body.asset)
                ]
            elif self._may_send:
                uploaded += filter(self._has_exported_rows, inputs)
        return uploaded

    def list_uploads_of_partner_data(self) -> list[str]:
        """Return the IDs of the uploads that send a partner's data other than through this organization's exports."""

        def is_partner_data(version: Version) -> bool:
            state = version.header.governance
            has_partner = state is not None and state.owners != (self._core.identity.member,)
            return has_partner and not is_export(self._core, version.body.asset)

        return [
            table
            for table, output in self._outputs.items()
            if output.sends_inputs
            and output.runs_own_code
            and any(is_partner_data(version) for _, version in self._list_table_inputs(output))
        ]

    def iter_possible_uploads(self) -> Iterator[tuple[CoalitionCore, Version, bool]]:
        """Yield each input that the step's code may send, and whether the step is declared to send it."""
        for output in self._outputs.values():
            may_send = output.sends_inputs or output.sends_rows or self._may_send
            if output.runs_own_code and may_send:
                for coalition, version in self._list_table_inputs(output):
                    yield coalition, version, output.sends_inputs

    def list_former_exports(self) -> list[str]:
        """Return the IDs of the uploaded inputs that were written as closed exports, but are no longer exports."""
        member = self._core.identity.member
        closed = list_closed_input_assets(pair for pair in self.uploaded_inputs if pair[1].member == member)
        return [asset for asset in closed if not is_export(self._core, asset)]

    def list_sent_inputs(self) -> list[CoalitionVersion]:
        """Return the inputs that the step may send, as they are or through an output that isn't a query's extract."""
        sent = list(self.uploaded_inputs)
        for table in self.list_sent_outputs():
            if not get_extract_source(table):
                sent += self._list_table_inputs(self._outputs[table])
        return sent

    def find_uploaded_lists(self, pair: CoalitionVersion) -> set[AppliedList]:
        """Return the lists of an uploaded input that have to be current."""
        lists = self._tracer.trace_inputs([pair], by_dbt=False)
        if any(output.sends_inputs for output in self._outputs.values()):
            return lists
        # The step that rebuilds a list may read an export that the list has filtered, and must not wait for itself.
        return {each for each in lists if each.asset not in self._outputs}

    def find_inherited_lists(self, table: str) -> set[AppliedList]:
        """Return the lists of the recorded rows that reach an output without being filtered again in this step."""
        lists: set[AppliedList] = set()
        for source, reapplied in self._trace_parents(table):
            lists |= drop_reapplied(self._trace_inputs(source), reapplied, self._outputs[table].columns)
        return lists

    def find_retainable_lists(self, table: str, *, is_changed: bool = False) -> dict[str, set[AppliedList]]:
        """Return the lists that an output would also inherit if it, or another output upstream, retained its rows.

        With `is_changed`, assume that something else has written those rows since their record.
        """
        by_source: dict[str, set[AppliedList]] = {}
        has_rules_upstream = any(map(self._tracer.find_current_lists, self._list_upstream(table)))
        for source, reapplied in self._trace_parents(table):
            retained = self._trace_latest(source)
            if has_rules_upstream and (
                is_changed or may_have_unobserved_rows(self._find_last_writes(source))
            ):
                retained = retained | self._list_missed(source, table)
            lists = drop_reapplied(retained, reapplied, self._outputs[table].columns)
            by_source.setdefault(source, set()).update(lists)
        return by_source

    def find_lost_list(self, table: str) -> AppliedList | None:
        """Return a list that filtered an export's latest version upstream, but that its new rows would miss.

        That happens if the filtered table, or the export itself, is renamed, and its policy entry isn't.
        """
        reached = self._collect_reached_lists(table)
        for core in self._core.coalitions.list_active_cores():
            for head in list_effective_heads(core, table, None, self._realm)[-1:]:
                version = core.record_set.get(head.actuation, MaterializationRecord)
                if version is not None and (lost := self._find_lost_list_of(core, version, reached)):
                    return lost
        if not self._outputs[table].sends_rows:
            return None
        reached_lists = {each.asset for each in reached}
        for earlier in list_earlier_export_names(
            self._core, table, self._outputs[table].columns, self._defined
        ):
            obligations = find_current_list_obligations(self._core, earlier)
            for applied in sorted(find_own_lists(self._core, table, obligations, ())):
                if applied.asset not in reached_lists:
                    return replace(applied, is_missing=True, renamed_from=earlier)
        return None

    def find_misplaced_list(self, table: str) -> AppliedList | None:
        """Return a list that an export misses, if the table that it should filter may be a source under another name.

        That table has never been written, so there are no columns to compare.
        """
        unwritten = [
            each for each in list_unwritten_filtered_tables(self._core) if not self._defined.get(each)
        ]
        if not unwritten or self._realm != PRODUCTION:
            return None
        reached = {each.asset for each in self._collect_reached_lists(table)}
        sources = self._list_unnamed_sources(table)
        for earlier in sorted(set(unwritten) - self._outputs.keys()):
            obligations = find_current_list_obligations(self._core, earlier)
            for applied in sorted(find_own_lists(self._core, table, obligations, ())):
                # A list that has never been written excludes nobody yet.
                is_written = applied.asset in self._outputs or find_latest_list_records(
                    self._core, applied.asset, PRODUCTION
                )
                if applied.asset in reached or not is_written:
                    continue
                for source, columns in sorted(sources.items()):
                    # The columns of this step's own outputs may not be known yet.
                    may_have_ids = _has_column(columns, applied) or (not columns and source in self._outputs)
                    if may_have_ids:
                        return replace(applied, table=source, is_missing=True, renamed_from=earlier)
        return None

    def _list_unnamed_sources(self, table: str) -> dict[str, Collection[str]]:
        """Return the known columns of each derived table upstream of an output that has no entry of its own."""
        derived: dict[str, Collection[str]] = {}
        pending: list[CoalitionVersion] = []
        for source, _ in self._trace_parents(table):
            output = self._outputs[source]
            pending += self._list_table_inputs(output)
            if source != table and (output.inputs or output.parents):
                derived[source] = output.columns
        for coalition, version in pending:
            body = version.body
            if body.inputs and body.asset not in derived and version.member == self._core.identity.member:
                derived[body.asset] = body.content.columns
                inputs = coalition.record_set.get_all(body.inputs, MaterializationRecord)
                pending += [(coalition, each) for each in inputs]
        cores = self._core.coalitions.list_active_cores()
        return {
            asset: columns
            for asset, columns in derived.items()
            if not any(has_exact_entry(each, asset) for each in cores)
        }

    def find_bypassed_list(self, table: str) -> tuple[AppliedList, str] | None:
        """Return a list that filters only some of an export's sources, and an unfiltered source with its ID column.

        An export that identifies nobody, such as an aggregate, has no column to filter, and is left out.
        """
        output = self._outputs[table]
        reached = self._collect_reached_lists(table)
        own = {each.asset for each in output.lists}
        for applied in sorted(each for each in reached if each.asset and each.asset not in own):
            is_identifying = _has_column(output.columns, applied) or keeps_personal_data(self._core, table)
            if (
                is_identifying
                and not applied.is_missing
                and (source := self._find_unfiltered(table, applied))
            ):
                return applied, source
        return None

    def _collect_reached_lists(self, table: str) -> set[AppliedList]:
        """Return the lists that an output, or anything upstream of it, applies."""
        reached: set[AppliedList] = set()
        for source, _ in self._trace_parents(table):
            reached |= self._outputs[source].lists
            for pair in self._list_table_inputs(self._outputs[source], with_own_partitions=True):
                reached |= self._tracer.trace(*pair)
        return reached

    def _find_unfiltered(self, table: str, applied: AppliedList) -> str:
        """Return an asset with a list's ID column whose rows reach an output without meeting that list."""
        # Collect the recorded inputs of the step's outputs that lie between the filter and the export.
        pending: list[CoalitionVersion] = []
        for source, reapplied in self._trace_parents(table):
            if all(each.asset != applied.asset for each in reapplied):
                pending += self._list_table_inputs(self._outputs[source])
                # An output of this step may have no recorded input, as a dbt model that reads a source doesn't.
                if all(each.asset != applied.asset for each in self._collect_reached_lists(source)):
                    if _has_column(self._outputs[source].columns, applied):
                        return source
                    pending += list_latest_versions(self._core, source, "", self._realm)[:1]

        # Follow each one upstream until the list is applied, or no longer appears in the lineage.
        seen = set(self._tracer.lists_in_use)
        for coalition, version in pending:
            asset = version.body.asset
            if asset in seen or version.member != self._core.identity.member:
                continue
            seen.add(asset)
            tables = {
                each.table for each in self._tracer.trace(coalition, version) if each.asset == applied.asset
            }
            if not tables and _has_column(version.body.content.columns, applied):
                return asset
            if tables and asset not in tables:
                inputs = coalition.record_set.get_all(version.body.inputs, MaterializationRecord)
                pending += [(coalition, each) for each in inputs]
        return ""

    def _find_lost_list_of(
        self, core: CoalitionCore, export: Version, reached: set[AppliedList]
    ) -> AppliedList | None:
        earlier = sorted(each for each in self._tracer.trace(core, export) if not each.is_missing)
        for applied in earlier:
            tables = {each.table for each in reached if each.asset == applied.asset}
            if applied.table == export.body.asset or not tables.isdisjoint(
                (applied.table, export.body.asset)
            ):
                continue
            if applied.asset not in get_filter_list_ids(
                core, find_current_list_obligations(core, applied.table)
            ):
                continue
            if not tables:
                return applied
            # Other sources are still filtered, so suspect a rename only if one is missing and is no longer written.
            is_one_missing = len(tables) < len(
                {each.table for each in earlier if each.asset == applied.asset}
            )
            if is_one_missing and not self._is_written_after(core, applied.table, export):
                return applied
        return None

    def _is_written_after(self, core: CoalitionCore, table: str, version: Version) -> bool:
        heads = list_effective_heads(core, table, None, self._realm)
        position = core.store.get_row_number(version.id)
        is_newer = any(core.store.get_row_number(head.actuation) > position for head in heads)
        # Without a record in this coalition, there is nothing to compare.
        return is_newer or not heads or table in self._outputs

    def _has_exported_rows(self, pair: CoalitionVersion) -> bool:
        """Check whether a version is an export, or is derived from a filtered one, such as a rendered file."""
        return is_export(self._core, pair[1].body.asset) or any(
            each.is_exported for each in self._tracer.trace(*pair)
        )

    def _list_missed(self, source: str, export: str) -> set[AppliedList]:
        """Return the masks and filters that the existing rows of an output lack, if no governed step wrote them."""
        columns = [
            name for _, version in self._find_last_writes(source) for name in version.body.content.columns
        ]
        # Without a record, its columns are unknown, so examine those of the export.
        examined = source if columns else export
        upstream = {name: self._list_upstream(name) for name, _ in self._trace_parents(examined)}
        return self._tracer.list_missed(
            source, columns or self._outputs[export].columns, upstream, is_retained=True
        )

    def _collect_upstream_assets(self, table: str) -> set[str]:
        outputs = {source for source, _ in self._trace_parents(table)}
        inputs = (pair for source in outputs for pair in self._list_table_inputs(self._outputs[source]))
        return (outputs | list_upstream_assets(inputs)) - {table}

    def _trace_input_rows(self, table: str) -> set[AppliedList]:
        inputs = self._list_table_inputs(self._outputs[table], with_own_partitions=True)
        return self._tracer.trace_inputs(inputs, by_dbt=self.is_dbt)

    def _trace_latest_versions(self, table: str) -> set[AppliedList]:
        """Return the lists of the versions that an output replaces, as if it retained their rows."""
        lists = self._tracer.trace_retained_table(table, self._realm)
        if "" in self._outputs[table].partitions:
            # After a rollback, the latest version isn't the last write.
            for coalition, version in list_latest_versions(self._core, table, "", self._realm)[:1]:
                if version.header.realm == self._realm:
                    lists |= self._tracer.trace(coalition, version, is_retained=True)
        return lists

    def _list_table_inputs(
        self, output: _Output, *, with_own_partitions: bool = False
    ) -> list[CoalitionVersion]:
        """Return an output's inputs, apart from filter lists and, by default, the step's own earlier partitions."""
        inputs: list[CoalitionVersion] = []
        for pair in output.inputs.values():
            asset = pair[1].body.asset
            is_list = asset in self._tracer.lists_in_use and not is_export(self._core, asset)
            if not is_list and (with_own_partitions or asset not in self._outputs):
                inputs.append(pair)
        return inputs

    def _trace_parents(self, table: str) -> set[tuple[str, frozenset[AppliedList]]]:
        """Return an output and those upstream of it, each with the lists that its rows meet on their way there."""
        found: set[tuple[str, frozenset[AppliedList]]] = set()
        pending = [(table, frozenset[AppliedList]())]
        while pending:
            source, downstream = pending.pop()
            if source not in self._outputs:
                continue
            output = self._outputs[source]
            reapplied = downstream | {
                AppliedList(each.asset, each.code, columns=each.columns) for each in output.lists
            }
            if (source, reapplied) not in found:
                found.add((source, reapplied))
                pending += [(parent, reapplied) for parent in output.parents]
        return found
