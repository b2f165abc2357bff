"""Finds the export tables that the node remembers, and the unrecorded tables in their schemas, for `comity inspect`.

An export's readers keep their access when its model is deleted, renamed, or built elsewhere, so these tables are found
through the node and not through the project.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase

import msgspec

from comity.node.client.adoption_schemas import RememberedExport
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.stored_data_schemas import Relation
from comity.node.client.version_responses import SkippedAsset, UnrecordedTable
from comity.protocol.decision_inputs.column_classes import PLAIN
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.dbt.live_tables import LiveTable, ModelAsset
from comity.steps.lifecycle.errors import DENIAL_ERRORS
from comity.steps.stored_data.project import SelectedAsset, SelectedPartition, StoredProject
from comity.steps.stored_data.upstream_classes import list_with_ancestors


class ExportTables:
    """The remembered exports that one inspection selects.

    Attributes:
        assets: The selected assets that the project still defines.
    """

    def __init__(self, project: StoredProject, skipped: list[SkippedAsset]) -> None:
        self._project = project
        self._skipped = skipped
        known = project.records.fetch_known_relations()
        project.dbt.hook_writes = known.hook_writes
        self._recorded = {relation.key for relation in known.relations}
        self._inspected: set[tuple[str, str]] = set()
        self._schemas: dict[Relation, tuple[LiveTable, set[str]]] = {}
        terms = project.options.select.split(",")
        # The project would reject a term that only matches an asset that it no longer has.
        own_terms = [
            term
            for term in terms
            if any(_matches(term, name) for name in project.parents)
            or not any(_matches(term, each.asset, each.model) for each in known.exports)
            or any(_matches(term, name, model.id) for name, model in project.dbt.assets.items())
        ]
        project.options = msgspec.structs.replace(project.options, select=",".join(own_terms))
        self.assets = project.select_assets(skipped) if own_terms else []
        names = {asset.name for asset in self.assets}
        self._exports = [
            export
            for export in known.exports
            if export.asset in names or any(_matches(term, export.asset, export.model) for term in terms)
        ]

    def mark_inspected(self, partitions: Sequence[SelectedPartition]) -> None:
        for selected in partitions:
            if selected.record.actuation:
                self._inspected.update((selected.asset.name, key) for key in selected.stored.relation_keys)

    def iter_remaining_tables(self) -> Iterator[SelectedPartition]:
        """Yield the export tables that exist and haven't been inspected, and list unreachable ones as skipped."""
        assets = {asset.name: asset for asset in self.assets}
        for export in self._exports:
            table = self._project.dbt.tables.find_table(export.asset, export.model, export.relation)
            if table is None or (table.description.error and not table.description.is_missing):
                error = table.description.error if table else "This project has no dbt connection."
                why = f"Its table {export.relation.describe()} was not inspected. {error}"
                self._skipped.append(
                    SkippedAsset(asset=unescape_asset_names(export.asset), partitions=0, why=why)
                )
                continue
            schema = replace(export.relation, identifier="", target="")
            self._schemas.setdefault(schema, (table, set()))[1].add(export.asset)
            if table.description.error or (export.asset, export.relation.key) in self._inspected:
                continue
            asset = assets.setdefault(export.asset, _describe_former_asset(export))
            selected = SelectedPartition(asset, export.partition, export.record, export=export)
            selected.is_leftover = self._is_leftover(export)
            with selected.catch_read_errors():
                selected.stored = self._project.dbt.open_export(table, export.record)
            yield selected

    def _is_leftover(self, export: RememberedExport) -> bool:
        """Check whether an export's model is gone, or now has another table in the same dbt target."""
        dbt = self._project.dbt
        if export.asset not in dbt.assets:
            return True
        current = dbt.tables.open_table(dbt.assets[export.asset]).relation
        return current.target == export.relation.target and not current.is_same(export.relation)

    def list_unrecorded_tables(self) -> list[UnrecordedTable]:
        """List the tables and views in the exports' schemas that have classified columns but no record."""
        recorded = self._recorded | {key for _, key in self._inspected}
        found: list[UnrecordedTable] = []
        for schema, (table, assets) in self._schemas.items():
            response = table.list_schema()
            if response.error and not response.is_missing:
                why = f"The schema was not searched for unrecorded tables. {response.error}"
                self._skipped.append(SkippedAsset(asset=schema.name, partitions=0, why=why))
            internal = self._list_internal_tables(schema, assets)
            relations = {
                replace(schema, identifier=name): names
                for name, names in response.tables.items()
                if name.casefold() not in internal
            }
            unrecorded = {each: names for each, names in relations.items() if each.key not in recorded}
            sensitive = self._find_sensitive_columns(assets, set[str]().union(*unrecorded.values()))
            for relation, names in sorted(unrecorded.items(), key=lambda entry: entry[0].name):
                if columns := [name for name in names if name.casefold() in sensitive]:
                    found.append(UnrecordedTable(table=relation.name, columns=columns))
        return found

    def _list_internal_tables(self, schema: Relation, exports: Collection[str]) -> set[str]:
        """Return the case-folded names of the project's sources and models, if `schema` is the target's default."""
        models = self._project.dbt.assets
        defaults = {name: model.node for name, model in models.items() if not _has_custom_schema(model)}
        tables = set[str]()
        for name in defaults.keys() & exports:
            for source in self._project.get_dbt_manifest(name).get("sources", {}).values():
                if str(source["schema"]).casefold() == schema.schema.casefold():
                    tables.add(str(source["identifier"]).casefold())
            tables.update(str(node.get("alias")).casefold() for node in defaults.values())
        return tables

    def _find_sensitive_columns(self, assets: Collection[str], columns: set[str]) -> set[str]:
        """Return case-folded names that are classified, or that the exports mask or derive from classified columns."""
        if not columns:
            return set()
        exports = [export for export in self._exports if export.asset in assets]
        notes = [note for export in exports for note in export.column_notes]
        for asset in filter(self._project.is_own_asset, assets):
            notes += self._project.read_column_lineage(asset)[0]
        classified = self._find_classified_columns(assets, columns.union(*(note.sources for note in notes)))
        derived = [
            note.name
            for note in notes
            if set(note.classes) - {PLAIN} or not classified.isdisjoint(map(str.casefold, note.sources))
        ]
        masked = [name for export in exports for name in export.masked_columns]
        return classified.union(map(str.casefold, (*derived, *masked)))

    def _find_classified_columns(self, exports: Collection[str], columns: set[str]) -> set[str]:
        """Return the case-folded names, among `columns` and others, that have a class in the exports or upstream."""
        project = self._project
        # The sources of a deleted model are unknown.
        sources = exports if all(map(project.is_own_asset, exports)) else project.parents
        ordered = sorted(columns)
        requests = [ordered[first : first + COLUMNS_MAX] for first in range(0, len(ordered), COLUMNS_MAX)]
        classified: set[str] = set()
        for asset in {*exports, *list_with_ancestors(project, sources)}:
            notes = project.read_column_lineage(asset)[0] if project.is_own_asset(asset) else ()
            names = [note.name for note in notes if set(note.classes) - {PLAIN}]
            with suppress(*DENIAL_ERRORS):
                for request in requests:
                    names += project.client.find_column_classes(ColumnClassesRequest(asset, request)).classes
            classified.update(map(str.casefold, names))
        return classified


def _matches(term: str, asset: str, model: str = "") -> bool:
    """Check whether a term of the selection matches an asset's name, or the name in its model's unique ID."""
    names = (asset, unescape_asset_names(asset), *model.split(".")[2:3])
    return any(fnmatchcase(name, term.strip().removeprefix("+")) for name in names)


def _has_custom_schema(model: ModelAsset) -> bool:
    config = model.node.get("config", {})
    return bool(config.get("schema") or config.get("target_schema"))


def _describe_former_asset(export: RememberedExport) -> SelectedAsset:
    return SelectedAsset(
        export.asset,
        unescape_asset_names(export.asset),
        notes=[],
        parents=[],
        subject="",
        is_external=False,
        has_location=True,
        is_view=False,
        is_incremental=False,
    )
