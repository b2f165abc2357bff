"""The subprocess in which `comity init` and `comity dev` describe, govern, and run a Dagster project.

It also formats the project's errors, and never modifies the project's files.

    python -m comity.dagster_bridge.projects.program REQUEST

`REQUEST` is a JSON object, and its keys select the action:

| Key | Contains the arguments of | Response |
|---|---|---|
| `project` | `comity.dagster_bridge.projects.loading.load_project` | The project's tables |
| plus `trial` | `load_governed_project` | A description of the governed project |
| plus `run` | `run_once` | That description and then, after a line on stdin, the outcome of the run |

Each response is one line of JSON. The project's own output goes to stderr. The program exits when stdin is closed.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import sysconfig
import threading
import traceback
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import dagster as dg
import msgspec

from comity.dagster_bridge.gate.engine_tables import TRIAL_RESOURCE_KEY
from comity.dagster_bridge.gate.gate import Gate, find_gate_options
from comity.dagster_bridge.gate.govern import govern
from comity.dagster_bridge.gate.governed_step import CONTENT
from comity.dagster_bridge.gate.trial_definitions import IO_MANAGER, adapt_for_trial_run
from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY
from comity.dagster_bridge.introspection.internals import (
    get_op_gate,
    iter_executable_assets,
    iter_ops,
    remove_gate,
)
from comity.dagster_bridge.io_managers.files_io_manager import GovernedFilesIOManager
from comity.dagster_bridge.projects.loading import (
    load_project,
)
from comity.dagster_bridge.projects.selection import (
    ProjectError,
    SelectedJob,
    add_missing_dynamic_partition,
    build_selected_job,
    explain_missing_config,
    explain_missing_partition,
)
from comity.dagster_bridge.projects.table_discovery import discover_tables, trace_columns
from comity.protocol.errors import ConfigError
from comity.steps.engines.table import Table
from comity.steps.project_stores.stored_content import DATA
from comity.steps.storage.disk.asset_folder import SIDECAR_SUFFIX

FRAMES_MAX: Final = 6
"""The maximum number of traceback frames to show. The last frames are shown, because they are closest to the error."""
CAUSES_MAX: Final = 3
"""The maximum number of chained exceptions to show. The last exceptions in the chain are shown, because they started
the failure.
"""
_MISSING_MANIFEST_ERROR: Final = "DagsterDbtManifestNotFoundError"
"""This error is recognized by its class name, because `dagster_dbt` may not be installed."""
_PROTECTED_PREFIXES: Final = ("COMITY_", "DAGSTER_HOME")
"""The prefixes of the trial run's environment variables, which a project's `.env` file can't override."""
LISTED_MAX: Final = 1_000
"""The maximum number of assets, jobs, or steps to list in one response."""
_INPUT_BYTES: Final = 4_096


# Loading


def load_governed_project(
    *,
    home: str,
    base: str,
    purpose: str,
    unbound: str = "refuse",
    outside: str = "",
    preview_writes: str = "refuse",
    **project: Any,
) -> dg.Definitions:
    """Load a project's definitions and govern them for a `comity dev` trial run.

    `comity dev` generates a Dagster code location that calls this function. The project's own `io_manager` is replaced,
    and steps that write elsewhere are refused, so that the trial run's results never overwrite real data.

    Args:
        base: The directory for the results.
        unbound: Set to `allow` to let steps read and write data that Comity can't verify (see `govern`).
        outside: The domain name to prefix to the IDs of assets that the project reads but doesn't materialize.
        preview_writes: Set to `allow` to let steps write elsewhere, as they also may if the project's `govern` says so.
        project: The arguments for `comity.dagster_bridge.projects.loading.load_project`.

    Raises:
        `ConfigError`: if there are no definitions, or they can't be governed.
    """
    definitions, root = load_project(**project, protected_prefixes=_PROTECTED_PREFIXES)
    options = find_gate_options(definitions)
    locations: Mapping[str, object] = options.data if options is not None else {}
    # The project may already be governed by another node, which must not be contacted here.
    for op in iter_ops(definitions):
        remove_gate(op)
    governed = govern(
        adapt_for_trial_run(
            definitions, _build_trial_io_manager(base, home), outside, (IO_MANAGER, TRIAL_RESOURCE_KEY)
        ),
        data={pattern: location for pattern, location in locations.items() if isinstance(location, Table)},
        home=home,
        purpose=purpose,
        code_root=root,
        unbound_reads="allow" if unbound == "allow" else "declared",
        unbound_writes="allow" if unbound == "allow" else "recorded",
    )
    if preview_writes != "allow" and (options is None or options.unbound.previews != "allow"):
        for op in iter_ops(governed):
            if isinstance(gate := get_op_gate(op), Gate):
                gate.trial_folder = base
    return governed


def _build_trial_io_manager(base: str, home: str) -> object:
    """Build the IO manager that stores the results of a `comity dev` trial run.

    It has to accept any value, because the project's author didn't choose this IO manager.
    """
    if any(Path(base).rglob(f"*{SIDECAR_SUFFIX}")):
        # An earlier Comity release stored tables in this directory.
        return GovernedFilesIOManager(base=base, home=home)
    return dg.FilesystemIOManager(base_dir=base)


# Describing


def _describe_tables(definitions: dg.Definitions, *, traces: bool) -> dict[str, Any]:
    """Return the tables that a project materializes and the assets that it only reads, as a JSON-compatible dict."""
    from comity.dagster_bridge.introspection.dbt_declarations import read_asset_declarations
    from comity.dagster_bridge.projects.dbt_profiles import iter_dbt_targets

    dbt = {
        table.id: table
        for assets in iter_executable_assets(definitions)
        for table in read_asset_declarations(assets)
    }
    with contextlib.ExitStack() as stack:
        instance = None
        if os.environ.get("DAGSTER_HOME") and not traces:
            with contextlib.suppress(Exception):
                instance = stack.enter_context(dg.DagsterInstance.get())
        # The linter checks the code, so it ignores the columns of earlier materializations.
        tables = (
            trace_columns(definitions, discover_tables(definitions))
            if traces
            else discover_tables(definitions, instance)
        )
        return {
            "tables": msgspec.to_builtins(tables),
            "dbt_targets": [] if traces else list(iter_dbt_targets(definitions)),
            "dbt": msgspec.to_builtins(list(dbt.values())),
            "read": sorted(
                "/".join(key.path) for key in definitions.resolve_asset_graph().external_asset_keys
            ),
        }


def describe_project(definitions: dg.Definitions) -> dict[str, Any]:
    """Return a JSON-compatible description of a project's assets, external inputs, and jobs, for `comity dev`.

    Besides its name, each asset has these two keys:

    - `unbound`: why the asset's record will have no content hash, or an empty string if it will have one.
    - `stored_by`: the function or resource that would write the asset to its real location, if it is allowed to.
      Empty if the asset is written to the separate storage that `comity dev` provides.
    """
    graph = definitions.resolve_asset_graph()
    assets = [
        {"asset": key.to_user_string(), "unbound": reason, "stored_by": stored_by}
        for function in graph.assets_defs
        if function.is_materializable
        for key, reason, stored_by in _describe_asset_storage(function)
    ]
    jobs = [job.name for job in definitions.resolve_all_job_defs() if not job.name.startswith("__")]
    read = {parent for key in graph.materializable_asset_keys for parent in graph.get(key).parent_keys}
    external_keys = (key for key in read & graph.external_asset_keys if ASSET_KEY in graph.get(key).metadata)
    outside = sorted(key.to_user_string() for key in external_keys)
    return {
        "assets": sorted(assets, key=lambda entry: entry["asset"])[:LISTED_MAX],
        "outside": outside[:LISTED_MAX],
        "jobs": sorted(jobs)[:LISTED_MAX],
    }


def _describe_asset_storage(assets: dg.AssetsDefinition) -> Iterator[tuple[dg.AssetKey, str, str]]:
    """Describe how each asset in an `AssetsDefinition` is stored under `comity dev`.

    Each item is a tuple of:

    - The asset's key.
    - Why its record will have no content hash, or an empty string if it will have one.
    - The function or resource that writes it, or an empty string if the default IO manager does.
    """
    for name, key in assets.keys_by_output_name.items():
        output = assets.node_def.output_def_named(name)
        writes_directly = output.dagster_type.is_nothing
        has_location = DATA in assets.metadata_by_key.get(key, {})
        resource = "" if output.io_manager_key == IO_MANAGER else f"the resource {output.io_manager_key}"
        unbound = "its function writes the data directly" if writes_directly and not has_location else ""
        yield key, unbound, "its function" if writes_directly else resource


# Running once


def run_once(
    definitions: dg.Definitions, job: str = "", select: str = "*", partition: str = ""
) -> dict[str, Any]:
    """Run a job, or else the selected assets, in this process, and return the outcome for each asset.

    Raises `ProjectError` if the job or assets don't exist or can't run.
    """
    with dg.DagsterInstance.get() as instance:
        selection = _select_job_to_run(definitions, job, select, partition, instance)
        result = selection.job.execute_in_process(
            instance=instance, partition_key=partition or None, raise_on_error=False
        )
        skipped = [
            _build_outcome([name], "left out", message=reason)
            for name, reason in sorted(selection.skipped.items())
        ]
        return {
            "run": result.run_id,
            "job": job,
            "success": result.success,
            "outcomes": (_collect_asset_outcomes(instance.all_logs(result.run_id)) + skipped)[:LISTED_MAX],
        }


def _select_job_to_run(
    definitions: dg.Definitions, job: str, select: str, partition: str, instance: dg.DagsterInstance
) -> SelectedJob:
    """Return the named job, or a job for the selected assets if no job is named.

    Raises `ProjectError` if the job or assets don't exist or can't run.
    """
    if not job:
        return build_selected_job(definitions, select, partition, instance)
    job_names = sorted(defined.name for defined in definitions.resolve_all_job_defs())
    if job not in job_names:
        available = ", ".join(name for name in job_names if not name.startswith("__")) or "none"
        raise ProjectError(f"Job {job!r} was not found. Available jobs: {available}.")
    job_def = definitions.resolve_job_def(job)
    add_missing_dynamic_partition([job_def.partitions_def], partition, instance)
    reason = explain_missing_partition(job_def.partitions_def, partition, instance)
    if not reason and job_def.partitioned_config is None:
        reason = explain_missing_config(job_def)
    if reason:
        raise ProjectError(f"Cannot run --once {job}: {reason}")
    return SelectedJob(job_def)


def _collect_asset_outcomes(logs: Sequence[dg.EventLogEntry]) -> list[dict[str, Any]]:
    """List each asset's outcome from a run's event log in chronological order, with the causes of failed steps.

    Assets that never started are listed last.
    """
    rows: list[dict[str, Any]] = []
    planned: dict[str, str] = {}
    reason = ""
    for entry in logs:
        event = entry.dagster_event
        if event is None:
            continue
        if event.event_type_value == "ASSET_MATERIALIZATION_PLANNED" and event.asset_key is not None:
            planned[event.asset_key.to_user_string()] = event.step_key or ""
        elif event.event_type_value == "ASSET_MATERIALIZATION":
            rows.append(_build_materialization_outcome(event, entry.timestamp))
        elif event.is_step_failure:
            finished = {name for row in rows for name in row["assets"]}
            rows.append(
                _build_failure_outcome(
                    event, {name: step for name, step in planned.items() if name not in finished}
                )
            )
        elif event.is_job_failure and not any(row["step"] for row in rows):
            # No step started, for example because a resource couldn't be initialized.
            reason = _format_root_error(event.job_failure_data.error)
    reported = {name for row in rows for name in row["assets"]}
    skipped = [name for name in planned if name not in reported]
    return rows + ([_build_outcome(skipped, "not begun", message=reason)] if skipped or reason else [])


def _build_outcome(assets: list[str], outcome: str, **more: Any) -> dict[str, Any]:
    blank = dict.fromkeys(("step", "partition", "bound", "intent"), "")
    return {"assets": assets, "outcome": outcome, **blank, "at": 0.0, "causes": [], "message": "", **more}


def _build_materialization_outcome(event: dg.DagsterEvent, at: float) -> dict[str, Any]:
    version = event.step_materialization_data.materialization
    values = {key: entry.value for key, entry in version.metadata.items()}
    return _build_outcome(
        [version.asset_key.to_user_string()],
        str(values.get("comity/outcome", "ungoverned")),
        partition=version.partition or "",
        bound=str(values.get(CONTENT, "")),
        intent=str(values.get("comity/intent", "")),
        at=at,
    )


def _format_root_error(error: Any) -> str:
    """Format the root cause of a Dagster error, followed by the last traceback frame in the project's code."""
    while error is not None and error.cause is not None:
        # Dagster wraps a project's errors in its own.
        error = error.cause
    if error is None:
        return ""
    frames = [frame for frame in error.stack if _is_project_file(frame.partition('"')[2].partition('"')[0])]
    return "\n".join([error.message.strip(), *frames[-1:]]).strip()


def _build_failure_outcome(event: dg.DagsterEvent, planned: Mapping[str, str]) -> dict[str, Any]:
    failure = event.step_failure_data
    raised = failure.user_failure_data
    error = failure.error
    metadata: dict[str, Any] = {key: entry.value for key, entry in raised.metadata.items()} if raised else {}
    coded_reasons = [*metadata.get("comity/causes", []), *metadata.get("comity/needs", [])]
    message = (raised.description if raised is not None else None) or _format_root_error(error)
    return _build_outcome(
        [name for name, step in planned.items() if step == event.step_key],
        str(metadata.get("comity/outcome", "failed")),
        step=event.step_key or "",
        intent=str(metadata.get("comity/intent", "")),
        message=message,
        causes=[str(coded_reason.get("code", "")) for coded_reason in coded_reasons],
    )


# Entry point


def main(request: Mapping[str, Any]) -> None:
    # Hide both the response pipe and the pipe from the parent process from the project's code.
    responses = os.fdopen(os.dup(1), "w")
    parent = os.dup(0)
    run_requested = threading.Event()
    os.register_at_fork(after_in_child=responses.close)
    os.dup2(2, 1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    threading.Thread(target=_exit_when_stdin_closes, args=(parent, run_requested), daemon=True).start()
    for response in _handle_request(run_requested, **request):
        print(json.dumps(response), file=responses, flush=True)


def _handle_request(
    run_requested: threading.Event, project: Any, trial: Any = None, run: Any = None, *, traces: bool = False
) -> Iterator[dict[str, Any]]:
    """Perform the requested action and yield its responses.

    This is the only place where errors raised by the project are converted to responses.
    """
    try:
        if trial is None:
            yield _describe_tables(load_project(**project)[0], traces=traces)
            return
        definitions = load_governed_project(**project, **trial)
        if run is None:
            yield describe_project(definitions)
            return
        # Report a job or selection that can't run before any node is contacted.
        with dg.DagsterInstance.get() as instance:
            selected = _select_job_to_run(
                definitions, instance=instance, **run
            ).job.asset_layer.selected_asset_keys
        yield describe_project(definitions) | {"selected": sorted(key.to_user_string() for key in selected)}
        run_requested.wait()
        yield run_once(definitions, **run)
    except ConfigError as exc:
        yield {"problem": str(exc)}
    except (Exception, SystemExit) as exc:  # noqa: BLE001  a project may raise anything, and its author must see it
        yield {
            "problem": f"The project raised {type(exc).__name__}.",
            "traceback": format_project_traceback(exc),
        }


def _exit_when_stdin_closes(parent: int, run_requested: threading.Event) -> None:
    """Set the `run_requested` event when the parent process writes to stdin, and exit when stdin is closed.

    The exit skips all cleanup, which is acceptable because this process never executes production runs.
    """
    while os.read(parent, _INPUT_BYTES):
        run_requested.set()
    os._exit(1)


def format_project_traceback(exc: BaseException) -> list[str]:
    """Format an exception as lines of text, showing only the last traceback frames in the project's own files.

    If Dagster wrapped an error from the project, the wrapper is skipped. The chained causes of the project's error are
    listed after it, because an error from a Dagster component mentions only the component's file.
    """
    chain = _list_error_chain(exc)
    while len(chain) > 1 and not _extract_project_frames(chain[0]):
        del chain[0]
    lines = _format_error_lines(chain[0])
    for cause in chain[1:][-CAUSES_MAX:]:
        lines += ["Caused by:", *_format_error_lines(cause)]
    if any(type(error).__name__ == _MISSING_MANIFEST_ERROR for error in _list_error_chain(exc)):
        lines.append(
            "The dbt manifest is missing. Run `dbt parse` in the dbt project, and then run this command"
            " again."
        )
    return lines


def _list_error_chain(exc: BaseException) -> list[BaseException]:
    """Return an exception followed by its chain of causes, stopping at a cycle such as `raise error from error`."""
    chain = [exc]
    while (cause := chain[-1].__cause__) is not None and not any(cause is error for error in chain):
        chain.append(cause)
    return chain


def _format_error_lines(exc: BaseException) -> list[str]:
    texts = traceback.format_list(
        _extract_project_frames(exc)[-FRAMES_MAX:]
    ) + traceback.format_exception_only(exc)
    return [line for text in texts for line in text.rstrip("\n").split("\n")]


def _extract_project_frames(exc: BaseException) -> list[traceback.FrameSummary]:
    return [frame for frame in traceback.extract_tb(exc.__traceback__) if _is_project_file(frame.filename)]


def _is_project_file(file: str) -> bool:
    """Check whether a file belongs to the project, and not to an installed package, Python, or Comity."""
    others = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    others.append(str(Path(__file__).parents[2]) + os.sep)
    return not file.startswith(("<", *others))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
