"""Defines the plan file that a dbt process starts with, and the results file in which it reports what it built."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.node.client import CodedReason, ColumnAnnotationSpec, InputSpec, PermittedOutput, SourceManifest
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.model_lineage import ModelLineage
from comity.node.client.permit_values import PermitValues
from comity.node.client.relation_schemas import ExportRole, InputRelation, RelationsResponse
from comity.node.client.step_schemas import DatasetLocation
from comity.node.client.stored_data_schemas import RelationBuild
from comity.protocol.errors import ConfigError
from comity.steps.node_access.governed_assets import GovernedAssets
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion

GOVERNED_VARIABLE: Final = "COMITY_GOVERNED"
"""Environment variable: set to 1 by Comity while it runs dbt for production, so that a dbt hook can require it."""


@dataclass(frozen=True, slots=True)
class DbtGuard:
    """What a dbt command without a permit needs in order to refuse protected models. See `steps/dbt/guard.py`.

    Attributes:
        assets: The asset names of each model that the Dagster project defines, keyed by dbt's unique ID.
        outputs: The step's own assets, which the node has allowed to run.
        is_required: Whether the dbt project is known to have protected models, so that dbt must not run unguarded.
    """

    assets: dict[str, list[str]]
    outputs: list[str]
    governed: GovernedAssets
    relations: RelationsResponse
    is_required: bool


@dataclass(frozen=True, slots=True)
class DbtPlan:
    """The permits for one dbt run. A model that is in neither `models` nor `left_out` is refused.

    Attributes:
        models: The permit for each model, seed, and snapshot that may be built, keyed by dbt's unique ID.
        left_out: The unique IDs of the models that aren't built. Nothing that reads them is built either.
        results: The path of the file to which the dbt process appends one line for each governed model.
        values: The pseudonym keys and filter lists that obligations need. If this field is set, the file that stores
            this plan is deleted after it is read.
        without_digest: The unique IDs of the models that aren't hashed, because their `comity.Table` has
            `digest=False`.
        sources: The code files that the intent lists for each model, keyed by dbt's unique ID.
        in_audit_mode: Whether dbt builds as it would without Comity. In that case, Comity only reports the columns of
            each model in `models`.
        stopped: Why each of these models is refused before dbt builds it, keyed by unique ID. They make the run fail.
        with_lost_rows: The unique IDs of the models whose existing rows may have classes that a node restore lost.
        relations: What the node remembers about earlier builds.
        inputs: Where each partition of the step's input models was built, keyed by unique ID.
        defined_assets: The names of all dbt assets in the project.
        is_preview: Whether the step runs in a preview, which may read production's relations.
        guard: With `in_audit_mode`, what identifies the models that dbt must still refuse to build.
        names: The asset names of the models that the step builds or reads, keyed by unique ID.
        lineage: What the node remembers about each model's compiled SQL, keyed by unique ID.
        codes: The digest of the code from which each model's lineage was forecast, keyed by unique ID.
        revision: The number of follow-up decisions under which the step has continued.
        channel: The socket at which a Dagster step accepts requests for follow-up decisions, if there is one.
        predicted: With `in_audit_mode`, the permit that each model would get, keyed by unique ID.
        roles: Whether each of the project's models is an export, keyed by unique ID.
        approved: Under Dagster, the unique IDs of the models that need an approval.
        view_records: The latest records of the export views and input views, and of the assets behind them,
            keyed by asset name.
        reads: The assets that each model reads, keyed by asset name.
        is_waived: Whether the user allows unbound reads, so that an internal model may read a changed input.
    """

    models: dict[str, PermittedOutput]
    left_out: list[str]
    results: str
    values: PermitValues | None = None
    without_digest: list[str] = field(default_factory=list[str])
    sources: SourceManifest = field(default_factory=SourceManifest)
    in_audit_mode: bool = False
    stopped: dict[str, CodedReason] = field(default_factory=dict[str, CodedReason])
    with_lost_rows: list[str] = field(default_factory=list[str])
    relations: RelationsResponse = field(default_factory=RelationsResponse)
    inputs: dict[str, list[InputRelation]] = field(default_factory=dict[str, list[InputRelation]])
    defined_assets: list[str] = field(default_factory=list[str])
    is_preview: bool = False
    guard: DbtGuard | None = None
    names: dict[str, str] = field(default_factory=dict[str, str])
    lineage: dict[str, ModelLineage] = field(default_factory=dict[str, ModelLineage])
    codes: dict[str, str] = field(default_factory=dict[str, str])
    revision: int = 0
    channel: str = ""
    predicted: dict[str, PermittedOutput] = field(default_factory=dict[str, PermittedOutput])
    roles: dict[str, ExportRole] = field(default_factory=dict[str, ExportRole])
    approved: list[str] = field(default_factory=list[str])
    view_records: dict[str, InputRelation] = field(default_factory=dict[str, InputRelation])
    reads: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    is_waived: bool = False


@dataclass(frozen=True, slots=True)
class ModelResult:
    """A report on one governed dbt model, which was either built or refused because of its permit.

    The fields from `digest` to `bound_by` describe the content of the built table or view. They have the same meanings
    as in `MeasuredVersion`.

    Attributes:
        model: dbt's unique ID for the model.
        columns: The permitted columns of the table or view.
        columns_withheld: The additional columns that the model would have had without its permit.
        rows_withheld: The number of rows that the permit's obligations removed.
        set_aside: The name of a backup table, if any. If the existing table contained more than the permit allows,
            Comity backed it up and left only the permitted part in the original.
        dataset: The location of the table or view.
        keeps_rows: Whether dbt added to an existing table.
        warnings: Messages for the run's log.
        returned: For an export, the columns of its query before the permit was applied.
        build: The relation and its protections, for the node to remember.
        failure_tables: The tables in which the model's tests store the rows that fail.
        earlier_inputs: The step's inputs of which this dbt command reads another version than the latest.
        revision: The plan's revision when dbt started the model.
        predicted_refusal: In audit mode, why the model would be refused under its predicted permit.
        key_columns: In audit mode, the columns by which dbt matches new rows with existing ones.
        copies: In audit mode, the annotations for the columns into which untraced code has copied personal values.
        column_notes: For a view that was measured instead of built, its columns' sources and declared classes.
    """

    model: str
    digest: str
    size: int
    media_type: str
    rows: int
    columns: list[str]
    bound_by: str
    columns_withheld: list[str]
    rows_withheld: int
    problem: CodedReason | None = None
    set_aside: str = ""
    dataset: DatasetLocation | None = None
    keeps_rows: bool = False
    warnings: list[str] = field(default_factory=list[str])
    returned: ReturnedColumns | None = None
    build: RelationBuild | None = None
    failure_tables: list[str] = field(default_factory=list[str])
    earlier_inputs: list[InputSpec] = field(default_factory=list[InputSpec])
    revision: int = 0
    predicted_refusal: CodedReason | None = None
    key_columns: list[str] = field(default_factory=list[str])
    copies: list[ColumnAnnotationSpec] = field(default_factory=list[ColumnAnnotationSpec])
    column_notes: list[ColumnAnnotationSpec] = field(default_factory=list[ColumnAnnotationSpec])

    @staticmethod
    def from_content(model: str, content: MeasuredVersion) -> ModelResult:
        fields = (
            content.digest,
            content.size,
            content.media_type,
            content.rows,
            list(content.columns),
            content.bound_by,
        )
        return ModelResult(model, *fields, [], 0)

    def get_content(self, partition: str) -> MeasuredVersion:
        """Return the digest, row count, and columns to record for a partition of the model.

        A model's table contains all of its partitions, so an individual partition gets no digest or row count.
        """
        bound_by: Any = self.bound_by
        content = MeasuredVersion(self.digest, self.size, self.media_type, self.rows, bound_by=bound_by)
        if partition:
            content = replace(UNBOUND, media_type=self.media_type)
        return replace(content, columns=tuple(self.columns), dataset=self.dataset, build=self.build)


def open_private(path: str, flags: int) -> int:
    """Open a file, creating it with permissions for its owner only. Use this as the `opener` argument of `open`."""
    return os.open(path, flags, 0o600)


def write_plan(path: Path, plan: DbtPlan) -> None:
    with open(path, "wb", opener=open_private) as file:
        file.write(msgspec.json.encode(plan))


def read_plan(path: Path) -> DbtPlan:
    """Read a dbt plan file, and delete the file if it contains pseudonym keys or filter lists.

    Raises:
        `ConfigError`: if the file can't be read or parsed.
    """
    try:
        plan = msgspec.json.decode(path.read_bytes(), type=DbtPlan)
        if plan.values is not None:
            path.unlink()
    except (OSError, msgspec.DecodeError) as exc:
        raise ConfigError(f"Cannot read the dbt plan file {path}: {exc}") from exc
    return plan


def _add_earlier_relations(result: ModelResult, earlier: ModelResult | None) -> ModelResult:
    if result.build is None or earlier is None or earlier.build is None:
        return result
    relations = (*earlier.build.other_relations, earlier.build.relation)
    others = [relation for relation in relations if relation.key != result.build.relation.key]
    return replace(result, build=replace(result.build, other_relations=others))


def _append_line(path: Path, value: object) -> None:
    """Append a complete line in a single write, because several processes share the file."""
    with open(path, "ab", buffering=0, opener=open_private) as file:
        file.write(msgspec.json.encode(value) + b"\n")


def _read_lines[T](path: Path, line_type: type[T]) -> list[T]:
    """Decode a file's lines, except for one that is still being written."""
    try:
        return msgspec.json.Decoder(line_type).decode_lines(path.read_bytes().rpartition(b"\n")[0])
    except (OSError, msgspec.DecodeError):
        return []


@dataclass(frozen=True, slots=True)
class TableWrite:
    """A statement that is about to write a model's table. Both nodes are identified by dbt's unique IDs.

    Attributes:
        writer: The node that runs the statement. If that is the table's own model, the table is being rebuilt.
        digest: For the first write by another node since the table was built, the table's hash before that write.
        is_before_query: Whether the statement may be a pre-hook.
    """

    table: str
    writer: str
    digest: str = ""
    is_before_query: bool = False


class ModelResultsFile:
    """The JSON Lines file in which dbt processes report the models that they built. Each line is read only once."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._reached_models_path = path.with_suffix(".reached")
        self._selected_models_path = path.with_suffix(".selected")
        self._lineage_path = path.with_suffix(".lineage")
        self._writes_path = path.with_suffix(".writes")
        self._replaced_models_path = path.with_suffix(".replaced")
        self._hook_writes_path = path.with_suffix(".altered")
        self._hook_targets_path = path.with_suffix(".targets")
        self._offset = 0
        self._built: dict[str, ModelResult] = {}

    def append(self, built: ModelResult) -> None:
        _append_line(self.path, built)

    def append_reached_model(self, model: str, *, is_skipped: bool) -> None:
        """Record that dbt has reached a model, and is about to either skip or build it."""
        _append_line(self._reached_models_path, (model, is_skipped))

    def append_selected_models(self, models: list[str]) -> None:
        """Record the models that a command is about to build."""
        _append_line(self._selected_models_path, models)

    def is_selected(self, model: str) -> bool:
        """Check whether any of the step's commands has set out to build a model."""
        path = self._selected_models_path
        return path.exists() and msgspec.json.encode(model) in path.read_bytes()

    def list_skipped(self) -> set[str]:
        """Return the models that dbt has skipped, and that none of the step's other commands has tried to build."""
        return {model for model, _ in self._read_reached_models()} - self.list_started()

    def list_started(self) -> set[str]:
        return {model for model, is_skipped in self._read_reached_models() if not is_skipped}

    def _read_reached_models(self) -> list[tuple[str, bool]]:
        return _read_lines(self._reached_models_path, tuple[str, bool])

    def append_replaced_model(self, model: str) -> None:
        """Record that a model's table has been replaced, and can't be recorded without a follow-up decision."""
        _append_line(self._replaced_models_path, model)

    def list_overwritten(self) -> set[str]:
        """Return the replaced models that have no result to record, because their decision has failed or is pending."""
        replaced = _read_lines(self._replaced_models_path, str)
        results = self.read_latest() if replaced else {}
        return {model for model in replaced if model not in results or results[model].problem}

    def append_hook_write(self, write: TableWrite) -> None:
        _append_line(self._hook_writes_path, write)

    def read_hook_writes(self) -> dict[str, list[TableWrite]]:
        """Return the writes by other nodes since each table's latest build, in order."""
        by_table: dict[str, list[TableWrite]] = {}
        for write in _read_lines(self._hook_writes_path, TableWrite):
            if write.writer == write.table:
                by_table.pop(write.table, None)
            else:
                by_table.setdefault(write.table, []).append(write)
        return by_table

    def append_hook_targets(self, targets: dict[str, list[str]]) -> None:
        """Record, in audit mode, the tables that other nodes' hooks write, with the inputs of those hooks."""
        _append_line(self._hook_targets_path, targets)

    def read_hook_targets(self) -> dict[str, list[str]]:
        lines = _read_lines(self._hook_targets_path, dict[str, list[str]])
        return {table: inputs for targets in lines for table, inputs in targets.items()}

    def append_lineage(self, lineage: ModelLineage) -> None:
        """Record a model's traced lineage, whose `asset` is dbt's unique ID."""
        _append_line(self._lineage_path, lineage)

    def pop_lineage(self) -> list[ModelLineage]:
        traced = _read_lines(self._lineage_path, ModelLineage)
        self._lineage_path.unlink(missing_ok=True)
        return traced

    def append_predicted_write(self, export: str, cause: CodedReason) -> None:
        """Record, in audit mode, that a hook's write to an export would be refused."""
        _append_line(self._writes_path, (export, cause))

    def read_predicted_writes(self) -> dict[str, CodedReason]:
        return dict(_read_lines(self._writes_path, tuple[str, CodedReason]))

    def read_latest(self) -> dict[str, ModelResult]:
        """Read any new lines, and return the latest result for each model, keyed by dbt's unique ID.

        Raises:
            `ConfigError`: if the file can't be read or parsed.
        """
        try:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                for line in file:
                    if not line.endswith(b"\n"):
                        break
                    built = msgspec.json.decode(line, type=ModelResult)
                    self._built[built.model] = _add_earlier_relations(built, self._built.get(built.model))
                    self._offset += len(line)
        except FileNotFoundError:
            pass
        except (OSError, msgspec.DecodeError) as exc:
            raise ConfigError(f"Cannot read the dbt results file {self.path}: {exc}") from exc
        return self._built
