"""Detects changes to a dbt project's source files after the members voted on them."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason, SourceManifest
from comity.protocol.errors import ConfigError
from comity.steps.evidence.dbt_sources import DbtSources
from comity.steps.evidence.measurement import FILE_CLOCK_LAG_NS, is_changed_since
from comity.steps.tables.formats import as_sentence


class SourceFileCheck:
    """Compares the files that one dbt process reads with those that the intent lists."""

    def __init__(self, sources: SourceManifest) -> None:
        self._sources = sources
        self._unchecked = dict(sources.assets)
        self._started_ns = time.time_ns() - FILE_CLOCK_LAG_NS
        self._seeds: dict[str, str] = {}

    def find_project_change(
        self, project: str, graph: Mapping[str, Any], macros: Iterable[tuple[str, str]]
    ) -> tuple[str, CodedReason] | None:
        """Return a model and the cause for refusing it if dbt parsed other files. Only the first call checks."""
        planned = self._unchecked
        self._unchecked = {}
        if not (models := sorted(planned.keys() & graph["nodes"].keys())):
            return None
        try:
            current = DbtSources(Path(project))
            files = set[str]()
            for model in models:
                approved_lists = [self._sources.lists[at] for at in planned[model]]
                if (lists := current.get_node_file_lists(graph, model)) is None:
                    raise ConfigError(
                        f"dbt compiles {model} from different files than those listed in the step's manifest"
                    )
                _require_unchanged_sources(model, lists, approved_lists)
                files.update(lists[1], () if files else lists[0])
                if model.startswith("seed.") and graph["nodes"][model]["package_name"] == current.name:
                    self._seeds[model] = f"{project}/{graph['nodes'][model]['original_file_path']}"
            if added := {path for package, path in macros if package == current.name} - files:
                raise ConfigError(f"{min(added)} was added")
            for path in {file.rpartition("#")[0] or file for file in files}:
                if is_changed_since(
                    str(current.file_locations.get(path, current.root / path)), self._started_ns
                ):
                    raise ConfigError(f"{path} was modified while dbt was reading it")
        except ConfigError as exc:
            return models[0], _build_code_drift_cause(str(exc))
        return None

    def find_seed_change(self, model: str) -> CodedReason | None:
        """Check a seed's file again after the build, because dbt doesn't read the file until it loads the seed."""
        if model in self._seeds and is_changed_since(self._seeds[model], self._started_ns):
            return _build_code_drift_cause(f"{self._seeds[model]} was modified while dbt was reading it")
        return None


def _require_unchanged_sources(
    model: str, lists: list[dict[str, str]], approved_lists: list[dict[str, str]]
) -> None:
    for files in lists:
        if files not in approved_lists:
            changed = [
                path for path in files if all(known.get(path) != files[path] for known in approved_lists)
            ]
            raise ConfigError(
                f"{changed[0]} has changed" if changed else f"a source file of {model} was removed"
            )


def _build_code_drift_cause(change: str) -> CodedReason:
    fix = "Start a new run. Under Dagster, first run `dbt parse` and reload the definitions."
    return CodedReason(
        "context_drifted",
        message=(
            f"The dbt project has changed since Comity hashed it for this step: {as_sentence(change)} {fix}"
        ),
    )
