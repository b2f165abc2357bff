"""Has dbt parse a plain project in a subprocess, which may defer, and describes its assets for `comity init`."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, Final

from comity.libraries.export_detection import (
    ProjectAsset,
    get_dbt_folder,
    get_dbt_package,
    get_dbt_schema,
)
from comity.libraries.sql_tracing.dbt_declarations import read_dbt_declarations
from comity.libraries.sql_tracing.dbt_environment import read_dbt_environment, read_dbt_setting
from comity.libraries.sql_tracing.dbt_exposures import find_dbt_exposures
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_asset_names
from comity.steps.dbt.discovery import (
    extract_sql_identifiers,
    has_no_query,
    list_declared_columns,
    list_selected_columns,
    read_dbt_targets,
)
from comity.steps.dbt.file_writes import find_dbt_writes
from comity.steps.dbt.inspection_messages import TableRequest, TableResponse
from comity.steps.dbt.inspection_process import InspectionProcess
from comity.steps.dbt_command.project import DbtProject

DEFER_OPTION: Final = "--defer-state="


class _DeferringProcess(InspectionProcess):
    """Reads a model's table in another manifest wherever `dbt --defer` would."""

    def __init__(self, root: Path, options: Sequence[str], stack: ExitStack, /, **variables: str) -> None:
        super().__init__(root, options, stack, **variables)
        state = next(option for option in options if option.startswith(DEFER_OPTION)).removeprefix(
            DEFER_OPTION
        )
        self._nodes = json.loads(Path(state, "manifest.json").read_bytes())["nodes"]
        self._favors_state = "--favor-state" in options

    def send(self, request: TableRequest) -> TableResponse:
        node = self._nodes.get(request.model)
        if request.relation is None and node and node["config"]["materialized"] != "ephemeral":
            own = super().send(TableRequest("describe", request.model))
            if own.relation and (own.is_missing or self._favors_state):
                deferred = replace(
                    own.relation,
                    database=node["database"] or "",
                    schema=node["schema"],
                    identifier=node["alias"],
                    target="",
                )
                request = replace(request, relation=deferred)
        return super().send(request)


def parse_project(
    root: Path, options: Sequence[str], stack: ExitStack
) -> tuple[DbtProject, InspectionProcess]:
    """Return a project, and the dbt process that can read its tables. Parsing doesn't connect to the warehouse.

    Raises:
        `ConfigError`: if dbt can't parse the project.
    """
    profiles = [f"--profiles-dir={folder}"] if (folder := _find_profiles_dir()) else []
    arguments = [f"--project-dir={root}", *profiles, *options]
    is_deferring = any(option.startswith(DEFER_OPTION) for option in options)
    process = (_DeferringProcess if is_deferring else InspectionProcess)(
        root, arguments, stack, **read_dbt_environment()
    )
    response = process.send(TableRequest("manifest", ""))
    if response.manifest is None:
        raise ConfigError(f"Cannot parse the dbt project in {root}. {response.error}")
    return DbtProject(root, response.manifest), process


def _find_profiles_dir() -> str:
    """Return the directory that dbt would choose because of the current directory, which the subprocess leaves."""
    folder = read_dbt_setting("PROFILES_DIR") or ("." if Path("profiles.yml").is_file() else "")
    return str(Path(folder).resolve()) if folder else ""


def describe_project(root: Path, *, traces: bool) -> dict[str, Any]:
    """Return the fields of a `CodeLocationSummary`. With `traces`, each model's SQL is parsed for its columns."""
    with ExitStack() as stack:
        project, _ = parse_project(root, (), stack)
    return {
        "tables": tuple(sorted(_iter_assets(project, traces=traces), key=lambda table: table.asset)),
        "read": tuple(sorted(map(unescape_asset_names, project.ids.keys() - project.models.keys()))),
        "dbt": tuple(read_dbt_declarations(project.manifest)),
        "dbt_targets": (read_dbt_targets(str(root), _find_profiles_dir()),),
    }


def _iter_assets(project: DbtProject, *, traces: bool) -> Iterator[ProjectAsset]:
    exposures = find_dbt_exposures(project.manifest)
    by_model: dict[str, Sequence[str]] = {}
    for name in _sort_models(project):
        node = project.get_node(name)
        documented = list(project.tables[project.ids[name]].columns)
        declared, is_complete = list_declared_columns(node, documented)
        identifiers = extract_sql_identifiers(project.manifest, node)
        selected = list_selected_columns(project.manifest, node, by_model, documented) if traces else []
        by_model[node["name"]] = declared if is_complete else selected
        yield ProjectAsset(
            unescape_asset_names(name),
            project.get_group(name),
            columns=declared if is_complete else (),
            mentioned=() if is_complete else sorted({*declared, *identifiers}),
            parents=list(map(unescape_asset_names, project.parents[name])),
            traced=bool(identifiers),
            tableless=has_no_query(node),
            folder=get_dbt_folder(node),
            schema=get_dbt_schema(node),
            file_writes=[write.call for write in find_dbt_writes(project.manifest, node)],
            selected=selected,
            sources=project.read_columns(name).sources if traces else {},
            has_location=True,
            exposures=exposures.get(project.ids[name], {}),
            package=get_dbt_package(project.manifest, node),
        )


def _sort_models(project: DbtProject) -> list[str]:
    """List the assets that dbt builds, each after those that it reads."""
    try:
        order = list(
            TopologicalSorter({key: table.parents for key, table in project.tables.items()}).static_order()
        )
    except CycleError as exc:
        raise ConfigError(f"The dbt project has a cycle: {' -> '.join(exc.args[1])}") from exc
    return [name for key in order if project.models.get(name := project.tables[key].asset) == key]
