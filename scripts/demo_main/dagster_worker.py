"""One organization's Dagster process in the demo, which imports Dagster once and forks for every run.

    python -m demo_main.dagster_worker PROJECT [MODULE...]

The process reads one JSON request per line and writes one JSON response for each. PROJECT is the folder that contains
`definitions.py`, which every run loads afresh after the fork, with the request's environment variables. Information
about a run comes from the Dagster instance's event log.
"""

from __future__ import annotations

import importlib
import importlib.util
import json
import os
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

_CPU_BEFORE_IMPORT: Final = time.process_time()

import dagster as dg  # noqa: E402 - the import time is measured

IMPORT_CPU_S: Final = time.process_time() - _CPU_BEFORE_IMPORT

STATUS_FAILED: Final = 1
POLL_INTERVAL_S: Final = 0.2
"""How often to poll the status of a run that a request is waiting for."""


def main() -> None:
    """Handle JSON requests from standard input until it is closed."""
    project = Path(sys.argv[1])
    for module in sys.argv[2:]:
        importlib.import_module(module)
    responses = os.fdopen(os.dup(sys.stdout.fileno()), "w", encoding="utf-8")
    # Redirect stdout to stderr, so that anything a run prints goes to the log.
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    # Create the instance's tables once, up front, so that no run has to wait for them.
    in_child(create_instance_storage)
    print(json.dumps({"ready": True, "import_dagster_cpu_s": IMPORT_CPU_S}), file=responses, flush=True)
    for line in sys.stdin:
        request: dict[str, Any] = json.loads(line)
        print(json.dumps(in_child(partial(handle_request, project, request))), file=responses, flush=True)


def in_child(function: Callable[[], Any]) -> Any:
    """Call `function` in a forked child process, and return its result.

    If the call fails, return a dictionary with an `error` key. The traceback is written to the log.
    """
    read_fd, write_fd = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(read_fd)
        result_sent = False
        try:
            result = json.dumps(function())
            with os.fdopen(write_fd, "w", encoding="utf-8") as pipe:
                pipe.write(result)
            result_sent = True
        finally:
            if not result_sent:
                traceback.print_exc()
            sys.stderr.flush()
            # Avoid exit(), because the child must not run the exit handlers that the parent registered.
            os._exit(0 if result_sent else STATUS_FAILED)
    os.close(write_fd)
    with os.fdopen(read_fd, encoding="utf-8") as pipe:
        if sys.stdin in select.select([pipe, sys.stdin], [], [])[0]:
            # The demo never sends a request while it awaits a response, so readable input means that the demo has
            # exited.
            os.killpg(0, signal.SIGKILL)
        text = pipe.read()
    os.waitpid(child, 0)
    return json.loads(text) if text else {"error": "The run's process exited without returning a result."}


def handle_request(project: Path, request: Mapping[str, Any]) -> Any:
    """Handle one `run`, `read`, or `wait` request, and return a summary of the Dagster run."""
    os.environ.update(request.get("env", {}))
    match request["do"]:
        case "run":
            return execute_job(project, request["job"], request.get("run"))
        case "read":
            with dg.DagsterInstance.get() as instance:
                return read_run(instance, find_latest_run_id(instance, request["job"]))
        case "wait":
            with dg.DagsterInstance.get() as instance:
                run = wait_for_run(instance, request["job"], request["statuses"], request["hold"])
                return read_run(instance, run)
        case unknown:
            raise ValueError(f"unsupported request: {unknown}")


def create_instance_storage() -> list[str]:
    """Create the Dagster instance's storage by opening the instance and querying it."""
    with dg.DagsterInstance.get() as instance:
        return [run.run_id for run in instance.get_runs(limit=1)]


def execute_job(project: Path, job: str, run: str | None) -> dict[str, Any]:
    """Run one of the project's jobs, and return a summary of its event log."""
    definitions = load_definitions(project)
    with dg.DagsterInstance.get() as instance:
        result = definitions.resolve_job_def(job).execute_in_process(
            instance=instance, raise_on_error=False, run_id=run
        )
        return read_run(instance, result.run_id)


def load_definitions(project: Path) -> dg.Definitions:
    """Load a project's definitions from its `definitions.py` file, as Dagster does."""
    path = project / "definitions.py"
    spec = importlib.util.spec_from_file_location("definitions", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["definitions"] = module
    spec.loader.exec_module(module)
    definitions: dg.Definitions = module.defs
    return definitions


def find_latest_run_id(instance: dg.DagsterInstance, job: str) -> str:
    """Return the ID of a job's most recent run."""
    runs = instance.get_runs(dg.RunsFilter(job_name=job), limit=1)
    if not runs:
        raise LookupError(f"no runs found for job {job}")
    return runs[0].run_id


def wait_for_run(instance: dg.DagsterInstance, job: str, statuses: Sequence[str], hold: str) -> str:
    """Wait until a job's latest run has one of `statuses`, and return the run's ID.

    If `hold` is not empty, the run's `comity/hold` tag must also have that value. The caller enforces the timeout.
    """
    while True:
        for run in instance.get_runs(dg.RunsFilter(job_name=job), limit=1):
            if run.status.value in statuses and (not hold or run.tags.get("comity/hold") == hold):
                return run.run_id
        time.sleep(POLL_INTERVAL_S)


def read_run(instance: dg.DagsterInstance, run_id: str) -> dict[str, Any]:
    """Summarize a run from the event log: its status, its materializations, and the reasons that steps failed."""
    run = instance.get_run_by_id(run_id)
    materialized: dict[str, dict[str, Any]] = {}
    failed: dict[str, dict[str, Any]] = {}
    events: dict[str, float] = {}
    for entry in instance.all_logs(run_id):
        event = entry.dagster_event
        if event is None:
            continue
        events.setdefault(event.event_type_value, entry.timestamp)
        if event.event_type is dg.DagsterEventType.ASSET_MATERIALIZATION:
            materialization = event.step_materialization_data.materialization
            materialized["/".join(materialization.asset_key.path)] = to_plain_metadata(
                materialization.metadata
            )
        elif event.event_type is dg.DagsterEventType.STEP_FAILURE:
            data = event.step_failure_data
            failure = data.user_failure_data
            failed[event.step_key or ""] = {
                "description": (failure.description if failure is not None else None) or str(data.error),
                "metadata": to_plain_metadata(failure.metadata) if failure is not None else {},
                "error": data.error.cls_name if data.error is not None else None,
            }
    return {
        "run": run_id,
        "job": run.job_name if run is not None else "",
        "status": run.status.value if run is not None else "",
        "made": materialized,
        "failed": failed,
        "tags": dict(run.tags) if run is not None else {},
        "events": events,
    }


def to_plain_metadata(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Unwrap Dagster metadata into plain values, converting any that are not JSON-serializable to strings."""
    values = {key: getattr(entry, "value", entry) for key, entry in metadata.items()}
    return {key: json.loads(json.dumps(value, default=str)) for key, value in values.items()}


if __name__ == "__main__":
    main()
