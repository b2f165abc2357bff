"""Finds the dbt tests that copy failing rows to other tables, and warns if those rows have classified columns."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

from comity.node.client import NodeError
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.problems import format_truncated_list
from comity.steps.node_access.retrying_client import RetryingClient

ELEMENTARY_MODEL: Final = "model.elementary.test_result_rows"
ELEMENTARY_TABLE: Final = "Elementary's test_result_rows table"
"""The entry in a model's list of failure tables that stands for the samples that the Elementary package stores."""


def find_failure_tables(manifest: Any) -> dict[str, list[str]]:
    """Return the tables in which each model's tests store failing rows, keyed by the model's unique ID."""
    tables = defaultdict[str, list[str]](list)
    variables = _read_elementary_variables(manifest)
    for test in (node for node in manifest.nodes.values() if node.resource_type == "test"):
        is_sampled = variables is not None and is_sampled_by_elementary(test, variables)
        for model in test.depends_on.nodes:
            if test.should_store_failures:
                tables[model].append(f"{test.schema}.{test.alias}")
            if is_sampled and ELEMENTARY_TABLE not in tables[model]:
                tables[model].append(ELEMENTARY_TABLE)
    return tables


def _read_elementary_variables(manifest: Any) -> dict[str, Any] | None:
    """Return the project's variables if Elementary wraps its tests, or else `None`."""
    if ELEMENTARY_MODEL not in manifest.nodes:
        return None
    flags = import_module("dbt.flags").get_flags()
    has_override = any(
        macro.package_name == manifest.metadata.project_name
        and macro.name.startswith("materialization_test_")
        for macro in manifest.macros.values()
    )
    if (
        getattr(flags, "require_explicit_package_overrides_for_builtin_materializations", False)
        and not has_override
    ):
        return None
    config = import_module("dbt.adapters.factory").get_adapter_by_type(manifest.metadata.adapter_type).config
    variables = config.vars.to_dict()
    return {**variables, **(variables.get(config.project_name) or {}), **config.cli_vars}


def is_sampled_by_elementary(test: Any, variables: Mapping[str, Any]) -> bool:
    """Check whether Elementary may store a sample of a test's failing rows. Its tags for PII aren't considered."""
    meta: dict[str, Any] = {**test.meta, **(test.config.meta or {})}
    if meta.get("disable_test_samples") or str(variables.get("disable_tests_results")).lower() == "true":
        return False
    if getattr(getattr(test, "test_metadata", None), "namespace", None) == "elementary":
        # Elementary's own tests store metrics.
        return False
    return str(meta.get("test_sample_row_count", variables.get("test_sample_row_count"))) != "0"


class StoredFailureWarnings:
    """The warnings of one dbt command. Elementary samples every test, so its warning is shown only once."""

    def __init__(self) -> None:
        self._reported = set[str]()

    def warn(self, client: RetryingClient, name: str, columns: list[str], tables: Sequence[str]) -> None:
        """Warn if a recorded model has classified columns that its tests can copy to `tables`."""
        if self._reported.issuperset(tables):
            return
        with suppress(NodeError):
            known = client.find_column_classes(ColumnClassesRequest(name, columns)).classes
            if not (classified := [column for column in columns if known.get(column)]):
                return
            subject = f"{name} has classified columns ({format_truncated_list(classified)})"
            risk = "The copies have no record, and no policy applies to them."
            if own := [table for table in tables if table != ELEMENTARY_TABLE]:
                client.warn(
                    f"{subject}, and its tests store failing rows in {format_truncated_list(own)}. {risk} Turn off"
                    " store_failures, or restrict access to their schema."
                )
            if ELEMENTARY_TABLE in tables and not self._reported:
                self._reported.add(ELEMENTARY_TABLE)
                client.warn(
                    f"{subject}, and samples of the rows that fail its tests are stored in {ELEMENTARY_TABLE}."
                    f" {risk} Other models may be affected too. To turn the samples off, set"
                    " `test_sample_row_count: 0` under `vars` in dbt_project.yml."
                )
