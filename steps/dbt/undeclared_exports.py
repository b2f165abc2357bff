"""Refuses dbt models and tests that would put data where outside readers can see it, although no allowlist covers it.

That is a table that an external exposure reads, or one in an *export schema*: a custom schema, other than the target's
default, in which at least half of the models are exports. Access is usually granted to such a schema as a whole.
It is also a new model that resembles an export whose model has left the project, because that is probably a rename.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_exposures import describe_outside_exposure, find_dbt_exposures
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import RelationWrite
from comity.protocol.decision_inputs.column_classes import PERSONAL
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_values import quote_toml_string
from comity.steps.dbt.known_columns import KnownColumns
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan
from comity.steps.dbt.stored_failures import ELEMENTARY_MODEL, ELEMENTARY_TABLE, find_failure_tables
from comity.steps.enforcement.column_names import find_allowed_columns, fold_case
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.engines.lost_classes import compute_matching_hex_keys, split_column_keys
from comity.steps.tables.formats import UnwritableError

_FAILURES_FIX: Final = "Set `schema: test_failures` in the test's config."
_SAMPLES_FIX: Final = "Set `test_sample_row_count: 0` under `vars` in dbt_project.yml."
SHARED_COLUMNS_MIN: Final = 0.75
"""The fraction of their columns that a new model with other parents must share with an export to be its successor."""


class UndeclaredExports:
    """The exposures and schemas of the project that dbt has parsed. dbt's threads can share an instance."""

    def __init__(self, plan: DbtPlan, manifest: Any = None) -> None:
        self._roles = plan.roles
        self._exposures = find_dbt_exposures(manifest.flat_graph) if manifest is not None else {}
        self._departed = _list_departed_exports(plan, manifest) if manifest is not None else []
        self._recorded = set(plan.relations.with_record)
        self._without_personal = set[str]()
        """The models that this command has found to have no personal columns."""
        self._storing_tests = defaultdict[str, list[Any]](list)
        self._samples: Any = manifest.nodes.get(ELEMENTARY_MODEL) if manifest is not None else None
        failure_tables = find_failure_tables(manifest) if self._samples is not None else {}
        self._sampled = {model for model, tables in failure_tables.items() if ELEMENTARY_TABLE in tables}
        groups = defaultdict[tuple[str, str], list[str]](list)
        for node in manifest.nodes.values() if manifest is not None else ():
            if node.resource_type == "test" and node.should_store_failures:
                for parent in node.depends_on.nodes:
                    self._storing_tests[parent].append(node)
            elif node.is_refable and not node.is_ephemeral_model and node.config.schema:
                groups[_get_schema_key(node)].append(node.unique_id)
        self._schemas = _find_export_schemas(plan, manifest, groups) if groups else set[tuple[str, str]]()

    def _is_in_export_schema(self, node: Any, adapter: Any) -> bool:
        # In many projects, `generate_schema_name` ignores custom schemas for some targets.
        key = _get_schema_key(node)
        return key in self._schemas and key[1] != adapter.config.credentials.schema.casefold()

    def describe_exposure(self, model: str) -> str:
        """Return a phrase about the external exposure that reads a model without an entry, or an empty string."""
        is_undecided = self._roles.get(model) == "undecided"
        return describe_outside_exposure(self._exposures.get(model, {})) if is_undecided else ""

    def require_no_exposure(self, model: DbtModel, permitted: PermittedOutput) -> None:
        if permitted.export is None and (reason := self.describe_exposure(model.id)):
            raise _build_entry_error(permitted, reason)

    def _require_no_predecessor(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Raise `UnwritableError` if a model without an entry or a record is probably a renamed export."""
        if not self._departed or AssetName.from_id(permitted.asset).path in self._recorded:
            return
        names = set(map(fold_case, _list_columns(model)))
        for write in self._departed:
            if _is_successor(write, names, model.parents):
                reason = f"it resembles {write.asset}, whose model has left the project"
                raise _build_entry_error(
                    permitted, reason, " If you renamed that model, change the pattern of its entry instead."
                )

    def require_private_schemas(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Raise `UnwritableError` if a model is a renamed export, or would store personal columns among exports.

        The second case includes the rows that its tests store.
        """
        if permitted.export is not None:
            return
        is_undecided = self._roles.get(model.id) == "undecided"
        if is_undecided:
            self._require_no_predecessor(model, permitted)
        is_misplaced = is_undecided and self._is_in_export_schema(model.node, model.adapter)
        tests = [
            test for test in self._storing_tests[model.id] if self._is_in_export_schema(test, model.adapter)
        ]
        is_sampled = model.id in self._sampled and self._is_in_export_schema(self._samples, model.adapter)
        if not (is_misplaced or tests or is_sampled):
            return
        if not (finding := _describe_personal_columns(model, permitted)):
            self._without_personal.add(model.id)
            return
        if is_misplaced:
            raise _build_entry_error(
                permitted, f"it {finding}, and is among the exports in {model.node.schema}"
            )
        text = (
            f"The model {finding}, and {f'the test {tests[0].name}' if tests else 'Elementary'} stores failing rows"
            f" among the exports, where no policy covers them. {_FAILURES_FIX if tests else _SAMPLES_FIX}"
        )
        raise UnwritableError(CodedReason(NOT_ENFORCEABLE, message=text))

    def explain_exposed_failures(self, test: DbtModel) -> str:
        """Return why a test must not run, or an empty string. This covers the tables that the command doesn't build."""
        if test.is_unit_test or not test.node.should_store_failures:
            return ""
        if not self._is_in_export_schema(test.node, test.adapter):
            return ""
        if all(
            parent in self._without_personal or self._roles.get(parent) == "export" for parent in test.parents
        ):
            return ""
        return (
            f"The test would store failing rows among the exports in {test.node.schema}, where no policy covers them."
            f" {_FAILURES_FIX}"
        )


def _find_export_schemas(
    plan: DbtPlan, manifest: Any, groups: dict[tuple[str, str], list[str]]
) -> set[tuple[str, str]]:
    """Return the export schemas among `groups`, which has the unique IDs of the models in each custom schema."""
    # An export whose model has left the project still counts, because it may have been renamed.
    departed = Counter[tuple[str, str]]()
    for model, relations in plan.relations.export_relations.items():
        if model not in manifest.nodes:
            departed.update({_get_schema_key(relation) for relation in relations})

    recorded = set(plan.relations.with_record)
    schemas = set[tuple[str, str]]()
    for key, models in groups.items():
        roles = [plan.roles.get(model, "internal") for model in models]
        total = len(roles) - roles.count("retired")
        exports = roles.count("export")
        # A renamed export and its successor, which has neither an entry nor a record, are one model.
        successors = sum(
            role == "undecided" and model in plan.models and plan.names.get(model) not in recorded
            for model, role in zip(models, roles, strict=True)
        )
        renamed = min(departed[key], successors)
        is_half_exports = 2 * (exports + renamed) >= max(total, 1)
        if is_half_exports or departed[key] >= max(total - exports, 1):
            schemas.add(key)
    return schemas


def _list_departed_exports(plan: DbtPlan, manifest: Any) -> list[RelationWrite]:
    """Return the builds of the exports that still have a policy entry, but no longer have a model."""
    writes = [write for write in plan.relations.export_writes if write.build.model not in manifest.nodes]
    # The node also remembers the exports of other dbt projects.
    packages = {node.package_name for node in manifest.nodes.values()} if writes else set[str]()
    defined = set(plan.names.values())
    return [
        write
        for write in writes
        if write.build.model.split(".")[1] in packages and write.asset not in defined
    ]


def _is_successor(write: RelationWrite, names: set[str], parents: list[str]) -> bool:
    """Check whether a model with the case-folded columns `names`, which may be unknown, resembles an export."""
    build = write.build
    if build.parents and build.parents == sorted(parents):
        withheld = {each.column for each in build.protections if each.kind == "withheld"}
        exported = set(build.columns) - withheld
        if not names or 2 * len(exported & names) > len(exported):
            return True
    shared = names.intersection(build.columns)
    return len(shared) > 1 and len(shared) >= SHARED_COLUMNS_MIN * len(names.union(build.columns))


def _list_columns(model: DbtModel) -> list[str]:
    """Return a model's columns. For a Python model, or one with a `sql_header`, these are only the declared ones."""
    if model.kind in ("seed", "python") or model.has_header:
        return model.list_static_columns()
    model.run_pre_hooks()
    if (names := model.find_table_columns(model.subquery)) is not None:
        return names
    # The SQL may be a template that only its materialization can complete.
    return [name for name, _ in KnownColumns().trace_query(model.engine, model.sql).columns]


def _get_schema_key(node: Any) -> tuple[str, str]:
    return (node.database or "").casefold(), node.schema.casefold()


def _describe_personal_columns(model: DbtModel, permitted: PermittedOutput) -> str:
    """Return a phrase about the personal columns that a model would store, or an empty string if it has none."""
    keys = split_column_keys(
        "".join(each.made for each in permitted.classed if each.column_class == PERSONAL)
    )
    if not keys and not permitted.columns:
        return ""
    # A permit that lists columns doesn't have their classes, and only a build shows the columns of the other two.
    if permitted.columns or model.kind == "python" or model.has_header:
        return "may have personal columns"
    if not (names := _list_columns(model)):
        return "may have personal columns"
    allowed = find_allowed_columns(names, permitted, model.engine.fold_case)
    personal = [name for name in allowed if keys & compute_matching_hex_keys(name)]
    return f"has personal columns ({format_truncated_list(personal)})" if personal else ""


def _build_entry_error(permitted: PermittedOutput, reason: str, hint: str = "") -> UnwritableError:
    pattern = quote_toml_string(f"*/{AssetName.from_id(permitted.asset).unescaped_path}")
    text = (
        f"The model looks like an export ({reason}), but has no policy entry of its own, so no allowlist protects it."
        f' Above the wildcards, add an entry with pattern = {pattern} and data_class = "outgoing" (or "internal" if'
        f" nobody outside can read it), and publish the policy.{hint}"
    )
    return UnwritableError(CodedReason("export_unplaced", message=text))
