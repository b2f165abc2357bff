"""Generates the files of an episode's dbt project: its models, hooks, and profile. It doesn't use Comity."""

from __future__ import annotations

import json
from dataclasses import dataclass

from data_flow.exploration import sample_data, stores
from data_flow.exploration.combinations import FAULTY_HOOKS
from data_flow.exploration.layout import Layout

MATERIALIZATIONS = {"dbt_view": "view", "dbt_incremental": "incremental"}
LATER_COLUMNS = frozenset({"email", "code"})
"""The columns that a model with `on_schema_change` gains after its first build."""
KILL_PLUGIN = """
import os, signal
from dbt.adapters.duckdb.plugins import BasePlugin

class Plugin(BasePlugin):
    def configure_connection(self, connection):
        kill = lambda: os.kill(os.getpid(), signal.SIGKILL)
        connection.create_function("kill_dbt", kill, [], "INTEGER", side_effects=True)
"""
FAILING_HOOKS = {"hook_error": "SELECT * FROM missing_table", "killed": "SELECT kill_dbt()"}
MACROS = """
{% macro generate_schema_name(name, node) %}{{ name }}{% endmacro %}
{% macro renamed_column() %}, email AS reach{% endmacro %}
{% macro export_hook() %}{% if execute %}
  {% set table = api.Relation.create(target.database, 'SCHEMA_NAME', 'TABLE_NAME') %}
  {% set columns = adapter.get_columns_in_relation(table) | map(attribute='name') | list %}
  {% if columns or ALWAYS %}STATEMENT{% endif %}
{% endif %}{% endmacro %}
"""


@dataclass
class DbtProject:
    """The state of a project that its team edits between builds.

    Attributes:
        absent_columns: the source columns that the export doesn't select yet.
        has_faulty_hook: whether the project has the episode's hook, if that hook is faulty.
        leaked_columns: the withheld columns that the hook `personal_column` fills.
        failure: how the next builds fail, as a value of the dimension `failure`.
        is_paused: whether a pre-hook of the export waits for the layout's named pipe.
    """

    layout: Layout
    absent_columns: frozenset[str] = frozenset()
    has_faulty_hook: bool = False
    leaked_columns: frozenset[str] = frozenset()
    failure: str = "none"
    is_paused: bool = False

    def build_files(self, role: str, batch: str, *, has_error: bool) -> dict[str, str]:
        """Return the project, in which the model that builds the export's table is named after `role`."""
        layout = self.layout
        key = layout.get_asset("source") if layout.combination.source == "governed" else "external/landing"
        source = {"name": layout.get_table("landing"), "meta": {"dagster": {"asset_key": key.split("/")}}}
        settings = {"name": "study", "profile": "study", "flags": {"send_anonymous_usage_stats": False}}
        if self._has_hook("run_end"):
            settings["on-run-end"] = ["{{ export_hook() }}"]
        files = {
            "dbt_project.yml": json.dumps(settings),
            "profiles.yml": json.dumps(
                {"study": {"target": "dev", "outputs": {"dev": self._build_target()}}}
            ),
            "models/sources.yml": json.dumps({"sources": [{"name": layout.schema, "tables": [source]}]}),
            "macros/project.sql": self._build_macros(batch),
            "plugins/kill_plugin.py": KILL_PLUGIN,
        }
        parent = f"{{{{ source('{layout.schema}', '{layout.get_table('landing')}') }}}}"
        columns = ", ".join(sample_data.build_source_table(layout.combination).column_names)
        if "filtered" in layout.upstream_roles:
            files[self._get_path("filtered")] = (
                f"{self._format_config('table')} SELECT {columns} FROM {parent}"
            )
            parent = self._format_ref("filtered")
        if "history" in layout.upstream_roles:
            renamed = "{{ renamed_column() }}" if layout.combination.lineage == "hidden" else ""
            sql = f"SELECT {columns}, {_format_visit(batch)} {renamed} FROM {parent}"
            files[self._get_path("history")] = f"{self._format_config('incremental')} {sql}"
            parent = f"(SELECT DISTINCT {columns} FROM {self._format_ref('history')}) AS people"
        files[self._get_path(role)] = self._build_export(parent, batch, has_error=has_error)
        return files

    def _get_path(self, role: str) -> str:
        return f"models/{self.layout.get_table(role)}.sql"

    def _format_ref(self, role: str) -> str:
        return f"{{{{ ref('{self.layout.get_table(role)}') }}}}"

    def _build_target(self) -> dict:
        if self.layout.combination.warehouse == "postgresql":
            with stores.connect(self.layout) as database:
                server = {name: getattr(database.info, name) for name in ("host", "port", "user", "dbname")}
            return {"type": "postgres", "password": "", "schema": "public", "threads": 1, **server}
        target = {"type": "duckdb", "path": str(self.layout.database), "threads": 1}
        if self.failure == "killed":
            target |= {"module_paths": ["plugins"], "plugins": [{"module": "kill_plugin"}]}
        return target

    def _format_config(self, materialized: str, **options: object) -> str:
        combination = self.layout.combination
        options |= {"materialized": materialized, "schema": self.layout.schema}
        if materialized == "incremental":
            options["incremental_strategy"] = combination.strategy.replace("_", "+")
            options["on_schema_change"] = combination.on_schema_change
            if combination.strategy != "append":
                options["unique_key"] = "visit"
        arguments = ", ".join(f"{name}={json.dumps(value)}" for name, value in options.items())
        return f"{{{{ config({arguments}) }}}}"

    def _build_export(self, parent: str, batch: str, *, has_error: bool) -> str:
        combination = self.layout.combination
        hooks = {"pre_hook": [], "post_hook": []}
        if self._has_hook("pre", "post", "after_commit"):
            hook = {"sql": "{{ export_hook() }}", "transaction": combination.hook_time != "after_commit"}
            hooks["pre_hook" if combination.hook_time == "pre" else "post_hook"].append(hook)
        if self.is_paused:
            options = "columns = {'line': 'text'}, auto_detect = false"
            hooks["pre_hook"].append(f"SELECT count(*) FROM read_csv('{self.layout.pause_pipe}', {options})")
        if self.failure in FAILING_HOOKS:
            hooks["post_hook"].append({"sql": FAILING_HOOKS[self.failure], "transaction": False})
        materialized = MATERIALIZATIONS.get(combination.store, "table")
        config = self._format_config(materialized, alias=self.layout.get_table("export"), **hooks)
        columns = [
            column
            for column in sample_data.list_expressions(combination)
            if column not in self.absent_columns
        ]
        sql = f"SELECT {', '.join(columns)}, CAST('{batch}' AS text) AS batch, {_format_visit(batch)} FROM {parent}"
        if has_error or self.failure == "model_error":
            sql += " WHERE CAST(region AS integer) > 0"
        return f"{config} {sql}"

    def _has_hook(self, *times: str) -> bool:
        combination = self.layout.combination
        is_present = self.has_faulty_hook if combination.hook in FAULTY_HOOKS else combination.hook != "none"
        return is_present and combination.hook_time in times

    def _build_macros(self, batch: str) -> str:
        replacements = {
            "SCHEMA_NAME": self.layout.schema,
            "TABLE_NAME": self.layout.get_table("export"),
            "ALWAYS": str(self.layout.combination.hook == "audit_row"),
            "STATEMENT": self._build_hook_statement(batch),
        }
        text = MACROS
        for name, value in replacements.items():
            text = text.replace(name, value)
        return text

    def _build_hook_statement(self, batch: str) -> str:
        layout = self.layout
        audit = layout.get_relation("audit")
        return {
            "none": "",
            "grant": f"GRANT SELECT ON ALL TABLES IN SCHEMA {layout.schema} TO PUBLIC",
            "index": f"CREATE INDEX IF NOT EXISTS {layout.get_table('index')} ON {{{{ table }}}} (note)",
            "audit_row": f"CREATE TABLE IF NOT EXISTS {audit} (run text);"
            f" INSERT INTO {audit} VALUES ('{{{{ invocation_id }}}}')",
            "unrestricted_rows": self._build_insert(batch.replace("batch", "hook")),
            "personal_column": self._build_update(),
        }[layout.combination.hook]

    def _build_insert(self, batch: str) -> str:
        """Return a statement that adds everyone's original values to the export."""
        source = sample_data.build_query(
            self.layout.combination, self.layout.get_relation("landing"), batch, [""]
        )
        rows = f"SELECT *, {_format_visit(batch)} FROM ({source}) AS source"
        # A generalized date has another type, so the database would reject the original.
        names = "{{ columns | reject('eq', 'born') | join(', ') }}"
        return f"INSERT INTO {{{{ table }}}} ({names}) SELECT {names} FROM ({rows}) AS unrestricted"

    def _build_update(self) -> str:
        """Return statements that fill the leaked columns, or a harmless new column if nothing is withheld."""
        landing = self.layout.get_relation("landing")
        values = {name: f"CAST(landing.{name} AS text)" for name in sorted(self.leaked_columns - {"details"})}
        values = values or {"contact": "'unknown'"}
        statements = [f"ALTER TABLE {{{{ table }}}} ADD COLUMN IF NOT EXISTS {name} text" for name in values]
        assignments = ", ".join(f"{name} = {value}" for name, value in values.items())
        statements.append(
            f"UPDATE {{{{ table }}}} AS export SET {assignments} FROM {landing} AS landing"
            " WHERE landing.note = export.note"
        )
        return "; ".join(statements)


def _format_visit(batch: str) -> str:
    """Return SQL for a unique key that makes each build update the rows of two people and add rows for the others."""
    return f"CASE WHEN code = '0.50' THEN note ELSE note || '-{batch}' END AS visit"
