"""Finds the environment variables that decide the SQL of dbt models, so that an approval can depend on their values."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from comity.libraries.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.node.client import CodedReason
from comity.node.client.problems import format_truncated_list
from comity.steps.dbt.plan import GOVERNED_VARIABLE, DbtPlan
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE

_ENV_VAR_CALL: Final = re.compile(r"""\benv_var\s*\(\s*(?:var\s*=\s*)?\\*['"]([^'"\\]+)""")
_SECRET_NAME: Final = re.compile(
    r"SECRET|PASSW|PASSPHRASE|TOKEN|CREDENTIAL|(API|ACCESS|PRIVATE|ENCRYPTION|SIGNING|HMAC)_?KEY"
    r"|(^|_)(PWD|PASS|SALT|PEPPER)$",
    re.IGNORECASE,
)
"""Matches dbt's prefix `DBT_ENV_SECRET` and other names of secrets, because a hash would let others test guesses."""


def read_model_variables(manifest: Any, models: Iterable[str]) -> dict[str, str]:
    """Return the variables that are set, aren't secret, and are read by the models or by what they compile in.

    Variables that only other parts of the project read are left out, because they may differ in every run.
    """
    names = set[str]()
    pending = list(models)
    seen = set[str]()
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        if macro := manifest.macros.get(name):
            names.update(_ENV_VAR_CALL.findall(macro.macro_sql))
            pending += macro.depends_on.macros
        elif source := manifest.sources.get(name):
            names.update(_iter_yaml_variables(manifest.files.get(source.file_id), source.source_name))
        elif node := manifest.nodes.get(name):
            names.update(_iter_node_variables(manifest, node))
            pending += node.depends_on.macros
            pending += filter(lambda parent: _is_compiled_in(manifest, parent), node.depends_on_nodes)
    return {name: os.environ[name] for name in names if name in os.environ and not _SECRET_NAME.search(name)}


def find_unapproved_variables(plan: DbtPlan, manifest: Any) -> dict[str, CodedReason]:
    """Return a cause for each of the plan's `approved` models that depends on the environment, keyed by unique ID."""
    causes: dict[str, CodedReason] = {}
    for model in plan.approved:
        # The approval also covers the step's models that this one is built from.
        built = {*plan.models, *plan.predicted}.intersection(find_dbt_ancestors(manifest.flat_graph, [model]))
        if names := sorted(read_model_variables(manifest, built).keys() - {GOVERNED_VARIABLE}):
            text = (
                f"{model} needs approval, but it or one of its inputs reads environment variables"
                f" that an approval under Dagster can't cover: {format_truncated_list(names)}. Replace `env_var` with"
                " `var`, and pass each value from the run's configuration with `--vars`."
            )
            causes[model] = CodedReason(NOT_ENFORCEABLE, message=text)
    return causes


def _is_compiled_in(manifest: Any, name: str) -> bool:
    return name not in manifest.nodes or bool(manifest.nodes[name].is_ephemeral_model)


def _iter_node_variables(manifest: Any, node: Any) -> Iterator[str]:
    # dbt tracks computed names too, but not the calls in branches that parsing skips, such as `is_incremental()`.
    yield from _ENV_VAR_CALL.findall(f"{node.raw_code} {node.unrendered_config}")
    for file in filter(None, map(manifest.files.get, (node.file_id, node.patch_path))):
        yield from (
            _iter_yaml_variables(file, node.name) if file.parse_file_type == "schema" else file.env_vars
        )


def _iter_yaml_variables(file: Any, entry: str) -> Iterator[str]:
    for section in file.env_vars.values() if file is not None else ():
        yield from section.get(entry, ())
