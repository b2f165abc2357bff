"""Tells a `dagster-dbt` step which models it may build, reads dbt's results, and logs the skipped models.

A `dagster-dbt` step builds many models with one command. dbt chooses their order, so each model's permit is enforced
inside the dbt process (`comity.steps.dbt`).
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
from comity.dagster_bridge.introspection.internals import StepExecutionContext, cache_output_asset_keys
from comity.dagster_bridge.introspection.step_facts import get_asset_metadata, get_step_asset_id
from comity.node.client import CodedReason, OmittedOutput, PermittedOutput, SourceManifest, StepResponse
from comity.node.client.permit_values import PermitValues
from comity.protocol.bodies.engine_media_types import has_scan_parameters
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile, write_plan
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion

SKIPPED_LOGGED_MAX: Final = 50
"""The maximum number of skipped models to list in the run's log, each with its reason. `comity why` lists them all."""


class DbtModels:
    """The dbt models of one Dagster step, with the plan that says which may be built and dbt's build results.

    `ids` maps each asset name to the model's unique ID in dbt.
    """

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
        """Set the models that dbt may build, and the permit for each.

        One statement builds all partitions of a model, so they share the same permit.
        """
        # Pseudonym keys and filter lists are passed only to a command that actually runs.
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

    def require_full_refresh(self, names: Iterable[str]) -> None:
        """Make dbt refuse to keep the existing rows of these models, whose records were lost in a restore."""
        self._plan = replace(self._plan, with_lost_rows=[self.ids[name] for name in names])

    def set_audit_plan(self, exports: Iterable[PermittedOutput]) -> None:
        """Set an audit-mode plan, in which dbt builds everything unchanged and reports the columns of `exports`."""
        models = {self.ids[AssetName.from_id(output.asset).path]: output for output in exports}
        self._plan = replace(self._plan, models=models, in_audit_mode=True)

    def build_governed_command(self, command: Sequence[str], values: PermitValues | None) -> list[str]:
        """Write the plan to a file, and return a command that runs dbt with that plan enforced.

        Each command gets its own plan file, because the dbt process deletes a plan file that contains keys.
        """
        path = self._folder / f"plan-{secrets.token_hex(8)}.json"
        # The bridge also calls this method with no dbt arguments, to find out whether dbt is governed. That command
        # never runs.
        write_plan(path, replace(self._plan, values=values if command[1:] else None))
        return [sys.executable, "-P", "-m", "comity.steps.dbt", str(path), *command[1:]]

    def get_build_result(self, name: str) -> ModelResult | None:
        """Return dbt's result for a model, or `None` if the model wasn't built or another program built it."""
        return self._results.read_latest().get(self.ids[name])

    def get_refusals(self) -> dict[str, CodedReason]:
        """Return the cause for each dbt model that was refused because of its permit, keyed by asset name."""
        results = self._results.read_latest()
        problems = {name: results[model].problem for name, model in self.ids.items() if model in results}
        return {name: problem for name, problem in problems.items() if problem is not None}


def find_dbt_models(
    context: StepExecutionContext, keys: Iterable[dg.AssetKey], tables: EngineTables
) -> DbtModels | None:
    """Return the dbt models among a step's output assets, or `None` if the step builds no dbt models."""
    declared = ((key, get_asset_metadata(context, key)) for key in keys)
    ids = {key: str(metadata[DBT_ID]) for key, metadata in declared if DBT_ID in metadata}
    if not ids:
        return None
    cache_output_asset_keys(context)

    def is_hashing_disabled(key: dg.AssetKey) -> bool:
        table = tables.get_table(context, key)
        return table is not None and not table.digest

    unhashed = (get_step_asset_id(context, key) for key in ids if is_hashing_disabled(key))
    return DbtModels({get_step_asset_id(context, key): model for key, model in ids.items()}, unhashed)


def get_model_content(build_result: ModelResult, partition: str) -> MeasuredVersion:
    """Return the digest, row count, and columns to record for a partition of a built dbt model.

    A model's table contains all of its partitions, so an individual partition gets no digest or row count.
    """
    if partition:
        media_type = build_result.media_type if has_scan_parameters(build_result.media_type) else ""
        return replace(
            UNBOUND, media_type=media_type, columns=tuple(build_result.columns), dataset=build_result.dataset
        )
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
    """Log a dbt model's warnings, and where its existing rows were moved if they exceeded the permit."""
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
    """Log a warning that lists the models that dbt will skip, each with its reason."""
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
    """Yield the name and cause of each export that was refused because all of its allowlisted columns are personal."""
    for output in refused:
        name, causes = AssetName.from_id(output.asset).path, {cause.code: cause for cause in output.causes}
        if {"personal_kept", "extent_empty"} <= causes.keys():
            yield name, replace(causes["personal_kept"], message=f"{name}: {_format_skip_reason(output)}")


def _format_skip_reason(output: OmittedOutput) -> str:
    return "\n  - ".join(cause.message or cause.code for cause in (*output.causes, *output.needs))
