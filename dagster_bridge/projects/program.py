"""The subprocess of `comity init` and `comity dev` that describes, governs and runs a project, and words its errors.

It changes none of the project's files.

    python -m comity.dagster_bridge.projects.program REQUEST

| the JSON object has | with the arguments of | the answer is |
|---|---|---|
| `project` | `loaded` | the tables of the project |
| also `trial` | `load_governed_project` | the description of the governed project |
| also `run` | `run_once` | that description; then, after a line on the standard input, the outcome of the run |

Each answer is one line of JSON. The output of the project goes to the standard error. The program ends when its
standard input ends.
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
from comity.dagster_bridge.gate.gate import find_gate_options
from comity.dagster_bridge.gate.govern import govern
from comity.dagster_bridge.gate.governed_step import CONTENT
from comity.dagster_bridge.gate.trial_definitions import IO_MANAGER, adapt_for_trial_run
from comity.dagster_bridge.introspection.asset_facts import ASSET_KEY
from comity.dagster_bridge.introspection.internals import iter_ops, remove_gate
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
"""Most frames of a traceback that are shown: the last ones, which are nearest to the error."""
CAUSES_MAX: Final = 3
"""Most causes of an error that are shown: the last ones of the chain, with which the failure began."""
_MISSING_MANIFEST_ERROR: Final = "DagsterDbtManifestNotFoundError"
"""The error is known by its name, because `dagster_dbt` need not be installed."""
_PROTECTED_PREFIXES: Final = ("COMITY_", "DAGSTER_HOME")
"""Variables of the trial, which a project does not change."""
LISTED_MAX: Final = 1_000
"""Assets, jobs and steps of one answer."""
_INPUT_BYTES: Final = 4_096


# Loading


def load_governed_project(
    *, home: str, base: str, purpose: str, unbound: str = "refuse", outside: str = "", **project: Any
) -> dg.Definitions:
    """The definitions of a project, governed. The generated code location of `comity dev` calls this function.

    The project's own `io_manager` is replaced, so that results of a preview never reach the place of the real data.

    Args:
        base: folder for the results.
        unbound: `allow` if steps may read and write past an IO manager that binds content (see `govern`).
        outside: the domain for assets that the project reads and does not make.
        project: the arguments of `loaded`.

    Raises:
        ConfigError: there are no definitions, or they cannot be governed.
    """
    definitions, root = load_project(**project, protected_prefixes=_PROTECTED_PREFIXES)
    options = find_gate_options(definitions)
    locations: Mapping[str, object] = options.data if options is not None else {}
    # The project may be governed already, by a node that is not asked here.
    for op in iter_ops(definitions):
        remove_gate(op)
    return govern(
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


def _build_trial_io_manager(base: str, home: str) -> object:
    """The IO manager of a trial. It keeps any value, because nobody has chosen it for the project."""
    if any(Path(base).rglob(f"*{SIDECAR_SUFFIX}")):
        # An earlier release has kept tables in this folder.
        return GovernedFilesIOManager(base=base, home=home)
    return dg.FilesystemIOManager(base_dir=base)


# Describing


def _describe_tables(definitions: dg.Definitions, *, traces: bool) -> dict[str, Any]:
    """The tables that a project makes, and the assets that it only reads."""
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
            "read": sorted(
                "/".join(key.path) for key in definitions.resolve_asset_graph().external_asset_keys
            ),
        }


def describe_project(definitions: dg.Definitions) -> dict[str, Any]:
    """A project's assets, what it only reads, and its jobs.

    Each asset has the reason if its record names no content (`unbound`), and the part of the project that stores its
    data in their real place (`stored_by`, empty if the trial keeps them).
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
    """Each asset of a definition, with the `unbound` and `stored_by` of `described`."""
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
    """Run a job, or else the selected assets, in this process, and say what became of each asset.

    Raises as `_select_job_to_run`.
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
    """The job, or else the selected assets. Raises `ProjectError` if they do not exist or cannot run."""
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
    """List each asset's outcome in order of time, with the cause of each failed step; assets not begun come last."""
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
            # No step has begun, for instance because a resource cannot be made.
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
    """An error as its author wrote it, with the last line of the project that led to it."""
    while error is not None and error.cause is not None:
        # Dagster wraps the errors of a project.
        error = error.cause
    if error is None:
        return ""
    frames = [frame for frame in error.stack if _is_project_file(frame.partition('"')[2].partition('"')[0])]
    return "\n".join([error.message.strip(), *frames[-1:]]).strip()


def _build_failure_outcome(event: dg.DagsterEvent, planned: Mapping[str, str]) -> dict[str, Any]:
    failure = event.step_failure_data
    raised, error = failure.user_failure_data, failure.error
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


# As a program


def main(request: Mapping[str, Any]) -> None:
    # The project gets neither the pipe for the answers nor the one from the parent process.
    responses, parent, run_requested = os.fdopen(os.dup(1), "w"), os.dup(0), threading.Event()
    os.register_at_fork(after_in_child=responses.close)
    os.dup2(2, 1)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    threading.Thread(target=_exit_when_stdin_closes, args=(parent, run_requested), daemon=True).start()
    for response in _handle_request(run_requested, **request):
        print(json.dumps(response), file=responses, flush=True)


def _handle_request(
    run_requested: threading.Event, project: Any, trial: Any = None, run: Any = None, *, traces: bool = False
) -> Iterator[dict[str, Any]]:
    """Do what the request asks for. This is the one place that turns any error of the project into an answer."""
    try:
        if trial is None:
            yield _describe_tables(load_project(**project)[0], traces=traces)
            return
        definitions = load_governed_project(**project, **trial)
        if run is None:
            yield describe_project(definitions)
            return
        # Report a job or selection that cannot run before any node is asked.
        with dg.DagsterInstance.get() as instance:
            selected = _select_job_to_run(
                definitions, instance=instance, **run
            ).job.asset_layer.selected_asset_keys
        yield describe_project(definitions) | {"selected": sorted(key.to_user_string() for key in selected)}
        run_requested.wait()
        yield run_once(definitions, **run)
    except ConfigError as exc:
        yield {"problem": str(exc)}
    except (Exception, SystemExit) as exc:  # noqa: BLE001  a project may raise anything, and its author is to see it
        yield {
            "problem": f"The project raised {type(exc).__name__}.",
            "traceback": format_project_traceback(exc),
        }


def _exit_when_stdin_closes(parent: int, run_requested: threading.Event) -> None:
    """Exit at once when the parent process ends. A preview's run needs no clean end."""
    while os.read(parent, _INPUT_BYTES):
        run_requested.set()
    os._exit(1)


def format_project_traceback(exc: BaseException) -> list[str]:
    """The last frames of a traceback that are in the project's own files, and the error itself.

    If Dagster has wrapped an error of the project, the error of the project is shown. The errors that have caused it
    follow, because the error of a component names only the component's file.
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
    """An error, its cause, the cause of that, and so on. `raise error from error` makes a circle, which ends here."""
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
    """Whether a file is one of the project: neither installed, nor of Python, nor of Comity."""
    others = [sysconfig.get_path(name) for name in ("stdlib", "platstdlib", "purelib", "platlib")]
    others.append(str(Path(__file__).parents[2]) + os.sep)
    return not file.startswith(("<", *others))


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
