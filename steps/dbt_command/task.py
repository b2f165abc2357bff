"""Wraps the task object of a running dbt command."""

from __future__ import annotations

import copy
import json
from collections.abc import Collection
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from comity.node.client.model_lineage import ModelLineage
from comity.node.client.permit_values import PermitValues
from comity.node.client.stored_data_schemas import Relation
from comity.protocol.serialization.identifiers import sha256
from comity.steps.dbt.internals import describe_manifest, get_task_adapter, list_selected_relations
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.model_variables import read_model_variables
from comity.steps.dbt.relation_content import hash_model_table, hash_source_table
from comity.steps.dbt.relations import identify_relation
from comity.steps.dbt_command.project import DbtProject
from comity.steps.storage.interfaces import MeasuredVersion

_RESULT_FLAGS: Final = ("VARS", "FULL_REFRESH", "EMPTY", "EVENT_TIME_START", "EVENT_TIME_END")
"""The flags that change what a model contains, so that an approval applies only to the same values."""


class DbtTask:
    """A dbt command that has parsed its project and resolved its selection.

    Attributes:
        relations: The relation of each selected model, seed, and snapshot, keyed by unique ID.
        tests: The unique ID of the model that each selected data test is about.
        lineage: What the node remembers about the selected models, keyed by asset name.
    """

    def __init__(self, task: Any, selected: Collection[str]) -> None:
        self._task = task
        self.manifest = task.manifest
        self.adapter = get_task_adapter(task)
        self.project = DbtProject(Path(task.config.project_root).resolve(), describe_manifest(task.manifest))
        self.relations = list_selected_relations(task, selected)
        self.tests = {test: model for test in selected if (model := self.project.find_tested_model(test))}
        self.lineage: dict[str, ModelLineage] = {}
        self.invocation_id = str(import_module("dbt_common.invocation").get_invocation_id())

    def select_independent_tests(self) -> DbtTask:
        """Return a copy of this task that builds nothing, and has only the tests of models that aren't selected."""
        task = copy.copy(self)
        task.relations = {}
        task.tests = {test: model for test, model in self.tests.items() if model not in self.relations}
        return task

    def hash_configuration(self) -> str:
        config = self._task.config
        flags = self._task.args
        values = {name: getattr(flags, name, None) or None for name in _RESULT_FLAGS}
        # The window of a sample may be relative to the current time.
        is_sample = bool(getattr(flags, "SAMPLE", None))
        settings: list[object] = [config.profile_name, config.target_name, values, is_sample]
        if variables := read_model_variables(self.manifest, self.relations):
            settings.append(variables)
        # A retry reads its flags from JSON, in which dates and all keys have become strings.
        as_json = json.loads(json.dumps(settings, default=_format_flag_value))
        return sha256(json.dumps(as_json, sort_keys=True).encode()).hex()

    def get_relation(self, model: str) -> Relation:
        return identify_relation(self.adapter, self.manifest.nodes[model])

    def hash_table(self, model: str) -> MeasuredVersion | None:
        """Hash a model's existing table, or return `None` if it can't be read. Don't call this while a node runs."""
        with self.adapter.connection_named("comity"):
            return hash_model_table(DbtModel(self.adapter, self.manifest.nodes[model], {}))

    def hash_source(self, source: str, media_type: str) -> MeasuredVersion | None:
        """Hash a source's table in the same way as a record of this media type, or return `None` if that fails."""
        with self.adapter.connection_named("comity"):
            return hash_source_table(self.adapter, self.manifest.sources[source], media_type)

    def has_unrecorded_exclusions(self, source: str, code: str, name: str, values: PermitValues) -> bool:
        from comity.steps.dbt.list_sources import has_unrecorded_exclusions

        with self.adapter.connection_named("comity"):
            return has_unrecorded_exclusions(self.adapter, self.manifest.sources[source], code, name, values)

    @property
    def reads_all_rows(self) -> bool:
        """Whether queries read whole tables, which even tests don't with `--empty` or `--sample`."""
        return not any(getattr(self._task.args, name, None) for name in ("EMPTY", "SAMPLE"))

    def disable_hooks(self, *, is_testing: bool) -> None:
        """Skip the `on-run-end` hooks and, unless tests need them, the `on-run-start` hooks and schema creation."""
        original = self._task.get_hooks_by_type

        def list_hooks(kind: object) -> Any:
            return original(kind) if is_testing and kind == "on-run-start" else ()

        def create_no_schemas(*_: object) -> None:
            pass

        self._task.get_hooks_by_type = list_hooks
        if not is_testing:
            self._task.create_schemas = create_no_schemas


def _format_flag_value(value: Any) -> str:
    return str(value.isoformat() if hasattr(value, "isoformat") else value)
