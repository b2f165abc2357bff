"""The entry points of `comity adopt` and `comity inspect` for a plain dbt project."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.libraries.sql_tracing.dbt_manifest import get_dbt_subject_column, hash_model_code
from comity.node.client import ColumnAnnotationSpec
from comity.node.client.descriptions import AssetDescription
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import WriteEvidence
from comity.node.client.version_responses import AdoptionReport, InspectionReport, SkippedAsset
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.dbt.inspection_messages import TableResponse
from comity.steps.dbt.live_tables import LiveTables, ModelAsset, RequestSender
from comity.steps.dbt_command.parsing import parse_project
from comity.steps.dbt_command.project import build_annotations
from comity.steps.evidence.measurement import CodeMeasurement, measure_code
from comity.steps.storage.interfaces import FileMissingError
from comity.steps.stored_data.adoption import adopt_project
from comity.steps.stored_data.inspection import inspect_project
from comity.steps.stored_data.partitions import StoredPartition
from comity.steps.stored_data.project import SelectedAsset, SelectedPartition, SelectionOptions, StoredProject

_SOURCE_REASON: Final = "Comity doesn't read the tables of dbt sources."
_TARGET_HINT: Final = "To use another target, pass --target."


def adopt(values: Mapping[str, Any], say: Callable[[str], None]) -> AdoptionReport:
    with ExitStack() as stack:
        return adopt_project(_StoredDbtProject(msgspec.convert(values, SelectionOptions), stack), say)


def inspect(values: Mapping[str, Any], say: Callable[[str], None]) -> InspectionReport:
    with ExitStack() as stack:
        return inspect_project(_InspectedDbtProject(msgspec.convert(values, SelectionOptions), stack), say)


class _StoredDbtProject(StoredProject):
    def __init__(self, options: SelectionOptions, stack: ExitStack) -> None:
        self._project, process = parse_project(Path(options.dbt), options.dbt_options, stack)
        models = (ModelAsset(name, self._project.get_node(name)) for name in self._project.models)
        self._stack = stack
        self._senders: dict[str, RequestSender] = {"": process.send}
        super().__init__(
            options, self._project.parents, LiveTables(models, self._connect, can_connect_without_models=True)
        )

    def _connect(self, _name: str, target: str) -> RequestSender:
        """Return the dbt process for a target, unless the user has chosen one."""
        options = self.options.dbt_options
        if any(option.startswith("--target=") for option in options):
            return self._senders[""]
        if target not in self._senders:
            try:
                _, process = parse_project(self._project.root, [*options, f"--target={target}"], self._stack)
                self._senders[target] = process.send
            except ConfigError as exc:
                failure = TableResponse(error=str(exc))
                self._senders[target] = lambda _: failure
        return self._senders[target]

    def measure_code(self) -> CodeMeasurement:
        return measure_code(self._project.root)

    def select_assets(self, skipped: list[SkippedAsset]) -> list[SelectedAsset]:
        del skipped
        project = self._project
        selected = {name for term in self.options.select.split(",") for name in self._match(term.strip())}
        project.require_distinct_names([project.models[name] for name in selected & project.models.keys()])
        sources = {parent for name in selected for parent in project.parents[name]} - project.models.keys()
        return [
            SelectedAsset(
                name,
                unescape_asset_names(name),
                self.read_column_lineage(name)[0],
                project.parents[name],
                str(get_dbt_subject_column(project.manifest, project.ids[name]) or ""),
                is_external=name not in project.models,
                has_location=True,
                is_view=project.is_view(name),
                is_incremental=project.is_incremental(name),
            )
            for name in sorted(selected | sources)
        ]

    def _match(self, term: str) -> list[str]:
        """Return the assets that match an asset name, a model name, or a pattern. `+` adds their upstream assets."""
        project = self._project
        pattern = term.removeprefix("+")
        exact = [name for name in project.ids if pattern in (name, unescape_asset_names(name))]
        names = exact or [
            name
            for name in project.ids
            if fnmatchcase(unescape_asset_names(name), pattern)
            or (name in project.models and fnmatchcase(project.get_node(name)["name"], pattern))
        ]
        if not names:
            raise ConfigError(
                f"No asset matches {term!r}. Pass comma-separated names, which may contain *, or start with + to"
                f" include upstream assets. The project has: {format_truncated_list(sorted(project.ids))}."
            )
        return names if term == pattern else project.list_ancestors(project.ids[name] for name in names)

    def open_partition(self, selected: SelectedPartition, *, is_inspection: bool) -> StoredPartition:
        if selected.asset.is_external:
            return StoredPartition(unreadable_reason=_SOURCE_REASON)
        try:
            stored = self.dbt.open_partition(
                selected.asset.name, "", selected.record, is_inspection=is_inspection
            )
        except FileMissingError as exc:
            raise FileMissingError(f"{exc} {_TARGET_HINT}") from exc
        if stored.is_record_out_of_reach and not stored.is_readable:
            stored.unreadable_reason += f" {_TARGET_HINT}"
        elif not stored.is_readable:
            # Without an event log, nothing else shows that the model has ever been built.
            raise ConfigError(stored.unreadable_reason)
        return stored

    def read_column_lineage(self, name: str) -> tuple[Sequence[ColumnAnnotationSpec], bool]:
        columns = self._project.read_columns(name)
        return build_annotations(columns), columns.is_traced

    def read_description(self, name: str) -> AssetDescription | None:
        return self._project.read_description(name) if name in self._project.models else None

    def get_dbt_manifest(self, name: str) -> Mapping[str, Any]:
        del name
        return self._project.manifest

    def hash_model_code(self, name: str) -> str:
        return hash_model_code(self._project.manifest, self._project.ids[name])

    def collect_write_evidence(self, selected: SelectedPartition) -> WriteEvidence:
        return self._project.collect_write_evidence(selected.asset.name)

    def has_reader(self, name: str) -> bool:
        return name in self._project.models and name in self._project.read_assets


class _InspectedDbtProject(_StoredDbtProject):
    """Skips the sources, so that the node keeps the inspection results of the projects that write them."""

    def select_assets(self, skipped: list[SkippedAsset]) -> list[SelectedAsset]:
        assets = super().select_assets(skipped)
        skipped += [
            SkippedAsset(asset=asset.display_name, partitions=0, why=_SOURCE_REASON)
            for asset in assets
            if asset.is_external
        ]
        return [asset for asset in assets if not asset.is_external]
