"""Gives a `dagster-dbt` step its plan of permitted models, reads what dbt built, and logs the models left out.

A step of `dagster-dbt` makes many models with one command. dbt runs them in an order of its own, so the process of dbt
holds each model to its permit (`comity.steps.dbt`).
"""

from __future__ import annotations

import secrets
import shutil
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.engine_tables import EngineTables
from comity.dagster_bridge.introspection.column_facts import DBT_ID
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.node.client import CodedReason, OmittedOutput, PermittedOutput, SourceManifest, StepResponse
from comity.node.client.permit_values import PermitValues
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile, write_plan
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion

SKIPPED_LOGGED_MAX: Final = 50
"""Models that the run's log names as left out, each with its reason. `comity why` has all of them."""


class DbtModels:
    """The models of one step by the name of their asset, each with its id in dbt."""

    def __init__(self, ids: Mapping[str, str], without_digest: Iterable[str] = ()) -> None:
        self.ids = ids
        self._folder = Path(mkdtemp(prefix="comity-dbt-"))
        weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        self._results = ModelResultsFile(self._folder / "results.jsonl")
        self._plan = DbtPlan({}, [], str(self._results.path), None, [ids[name] for name in without_digest])

    def set_plan(
        self,
        outputs: Iterable[PermittedOutput],
        sources: SourceManifest | None,
        refused: Iterable[OmittedOutput] = (),
    ) -> None:
        """Set what dbt may build. All partitions of a model are built by one statement, under the same permit."""
        # Keys and lists are given only to a command that runs.
        models = {
            self.ids[AssetName.from_id(output.asset).path]: replace(output, values=None) for output in outputs
        }
        stopped = {
            self.ids[name]: cause
            for name, cause in _iter_personal_export_refusals(refused)
            if name in self.ids
        }
        left_out = sorted(set(self.ids.values()) - models.keys() - stopped.keys())
        code = sources or SourceManifest()
        model_sources = {
            self.ids[name]: at for name, at in code.assets.items() if self.ids.get(name) in models
        }
        self._plan = replace(
            self._plan,
            models=models,
            left_out=left_out,
            stopped=stopped,
            sources=replace(code, assets=model_sources),
        )

    def set_audit_plan(self, exports: Iterable[PermittedOutput]) -> None:
        """Let dbt build as it would alone, and note the columns of some models."""
        models = {self.ids[AssetName.from_id(output.asset).path]: output for output in exports}
        self._plan = replace(self._plan, models=models, in_audit_mode=True)

    def build_governed_command(self, command: Sequence[str], values: PermitValues | None) -> list[str]:
        """The command that runs dbt under the plan.

        Each command gets its own file of the plan, because dbt's process removes a file that has keys.
        """
        path = self._folder / f"plan-{secrets.token_hex(8)}.json"
        # The bridge also asks without arguments, to learn whether dbt is held. That command never runs.
        write_plan(path, replace(self._plan, values=values if command[1:] else None))
        return [sys.executable, "-P", "-m", "comity.steps.dbt", str(path), *command[1:]]

    def get_build_result(self, name: str) -> ModelResult | None:
        """The result of dbt for a model; None if dbt has not built it, or if another program has."""
        return self._results.read_latest().get(self.ids[name])

    def get_refusals(self) -> dict[str, CodedReason]:
        """The models that were refused because of their permit, by the name of their asset."""
        results = self._results.read_latest()
        problems = {name: results[model].problem for name, model in self.ids.items() if model in results}
        return {name: problem for name, problem in problems.items() if problem is not None}


def find_dbt_models(
    context: StepExecutionContext, keys: Iterable[dg.AssetKey], tables: EngineTables
) -> DbtModels | None:
    """The models among the assets that a step makes; None if it makes none with dbt."""
    declared = ((key, get_asset_metadata(context, key)) for key in keys)
    ids = {key: str(metadata[DBT_ID]) for key, metadata in declared if DBT_ID in metadata}
    if not ids:
        return None

    def is_hashing_disabled(key: dg.AssetKey) -> bool:
        table = tables.get_table(context, key)
        return table is not None and not table.digest

    unhashed = (get_step_asset_id(context, key) for key in ids if is_hashing_disabled(key))
    return DbtModels({get_step_asset_id(context, key): model for key, model in ids.items()}, unhashed)


def get_model_content(build_result: ModelResult, partition: str) -> MeasuredVersion:
    """The content of a model. Its table has all partitions, so digest and rows are not those of one partition."""
    if partition:
        return replace(UNBOUND, columns=tuple(build_result.columns), dataset=build_result.dataset)
    bound_by: Any = build_result.bound_by
    return MeasuredVersion(
        build_result.digest,
        build_result.size,
        build_result.media_type,
        build_result.rows,
        tuple(build_result.columns),
        bound_by,
        build_result.dataset,
    )


def log_model_warnings(log: dg.DagsterLogManager, name: str, build_result: ModelResult) -> None:
    """Say where older rows and values of a model are now, if they had more than the permit allows."""
    for warning in build_result.warnings:
        log.warning("Comity: %s", warning)
    if build_result.set_aside:
        log.warning(
            "Comity: The existing rows of %s contained data that its permit does not allow. The original"
            " rows were moved to %s, and the table now contains only the permitted data.",
            name,
            build_result.set_aside,
        )


def log_skipped_models(log: dg.DagsterLogManager, response: StepResponse, names: Sequence[str]) -> None:
    """Name the models that dbt does not build, each with its reason."""
    if not names:
        return
    reasons = {
        AssetName.from_id(output.asset).path: _format_skip_reason(output) for output in response.left_out
    }
    lines = [
        f"{name}: {reasons.get(name, 'not included in the permit')}" for name in names[:SKIPPED_LOGGED_MAX]
    ]
    more = len(names) - len(lines)
    log.warning(
        "Comity: dbt will skip %d of the selected models:\n%s%s",
        len(names),
        "\n".join(lines),
        f"\nand {more} more (run `comity why` to list them)" if more else "",
    )


def _iter_personal_export_refusals(refused: Iterable[OmittedOutput]) -> Iterator[tuple[str, CodedReason]]:
    """The exports that have no permit because all listed columns are personal, each with its error."""
    for output in refused:
        name, causes = AssetName.from_id(output.asset).path, {cause.code: cause for cause in output.causes}
        if {"personal_kept", "extent_empty"} <= causes.keys():
            yield name, replace(causes["personal_kept"], message=f"{name}: {_format_skip_reason(output)}")


def _format_skip_reason(output: OmittedOutput) -> str:
    return "; ".join(cause.message or cause.code for cause in (*output.causes, *output.needs))
