"""A fork server that imports dbt once and forks a process for each dbt command that a test starts.

    python forking_dbt.py SOCKET

It works like `tests/support/forking_comity.py`. The first argument of a command is `dbt`, `comity`, or `held` to run
`comity.steps.dbt`, which runs dbt under a Comity plan.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import hashlib
import importlib
import json
import marshal
import os
import shutil
import socket
import sys
import threading
import time
import uuid
from importlib.metadata import distribution
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import jinja2
from dbt.adapters.duckdb.connections import DuckDBConnectionManager
from dbt.adapters.factory import FACTORY
from dbt.cli.main import cli, dbtRunner
from dbt.clients import jinja_static
from dbt_common.tests import enable_test_caching

from comity.steps.dbt.__main__ import main

sys.path.insert(0, str(Path(__file__).parent))
from forking_comity import _serve_fork_requests
from shortcuts import cache_package_measurement, skip_dbt_stack_inspection

# dbt imports every module on the path whose name starts with `dbt_`, and ours would import Dagster.
del sys.path[0]

run_comity = distribution("comity").entry_points.select(group="console_scripts")["comity"].load()

PRELOADED_MODULES = (
    "comity.node.cli.running.dbt",
    "comity.libraries.sql_tracing.tracing",
    "comity.steps.dbt_command.command",
    "comity.steps.enforcement.restriction",
    "pydantic.type_adapter",
    "sqlglot.dialects.duckdb",
    "sqlglot.dialects.postgres",
    "sqlglot.dialects.snowflake",
)
"""Governed commands import these, and pandas with them, once they have a model to check."""
WARM_UP_PROJECT = {
    "dbt_project.yml": "{name: any, profile: any, flags: {send_anonymous_usage_stats: false}}",
    "profiles.yml": """any: {outputs: {
        duckdb: {type: duckdb},
        postgres: {type: postgres, host: /none, port: 1, user: any, password: any, dbname: any, schema: any},
        snowflake: {type: snowflake, host: 127.0.0.1, port: 1, account: any, user: any, database: any, schema: any}
    }}""",
    "models/one.sql": "{{ config(materialized='table', post_hook='select 1') }} select * from {{ ref('two') }}",
    "models/three.sql": "select * from {{ ref('one') }}",
    "models/schema.yml": "{models: [{name: one, columns: [{name: id, data_tests: [not_null]}]}],"
    " sources: [{name: raw, tables: [{name: four}]}]}",
    "seeds/two.csv": "id\n2\n",
}
WARM_UP_COMMANDS = (("parse", "postgres"), ("parse", "snowflake"), ("build", "duckdb"))
"""Parsing doesn't connect to a warehouse, and the DuckDB database is in memory."""
THREAD_EXIT_TIMEOUT_S = 30


def _warm_up_dbt() -> None:
    """Build a dummy project, so that dbt caches what all projects share: schemas, serializers, and adapter macros."""
    with TemporaryDirectory() as folder:
        # The Snowflake driver locates its settings when it is imported. Keep it away from the user's.
        os.environ["SNOWFLAKE_HOME"] = folder
        for name, text in WARM_UP_PROJECT.items():
            path = Path(folder, name)
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        # The static parser starts threads that never stop.
        flags = ("--quiet", "--log-level-file", "none", "--no-static-parser")
        folders = ("--project-dir", folder, "--profiles-dir", folder)
        for command, target in WARM_UP_COMMANDS:
            result = dbtRunner().invoke([*flags, command, "--target", target, *folders])
            assert result.success, result.exception
    DuckDBConnectionManager.close_all_connections()
    FACTORY.reset_adapters()


def _wait_for_threads_to_exit() -> None:
    """Wait for the warm-up's threads, which can still be exiting after they have been joined."""
    threads = Path("/proc/self/task")
    deadline = time.monotonic() + THREAD_EXIT_TIMEOUT_S
    while threads.exists() and len(list(threads.iterdir())) > 1:
        assert time.monotonic() < deadline, "Forking is safe only in a single-threaded process."
        threading.Event().wait(0.01)


def _cache_compiled_templates(folder: Path) -> None:
    """Cache compiled Jinja templates in `folder`, so that each command doesn't compile the same hundred macros."""
    original_compile = jinja2.Environment.compile

    def compile_with_cache(environment: jinja2.Environment, source: Any, *more: Any, **options: Any) -> Any:
        if more or options or not isinstance(source, str):
            return original_compile(environment, source, *more, **options)
        file = folder / hashlib.sha256(ascii((type(environment), source)).encode()).hexdigest()
        with contextlib.suppress(FileNotFoundError):
            return marshal.loads(file.read_bytes())  # noqa: S302  this program wrote the file
        code = original_compile(environment, source)
        temp_file = folder / uuid.uuid4().hex
        temp_file.write_bytes(marshal.dumps(code))
        temp_file.replace(file)
        return code

    jinja2.Environment.compile = compile_with_cache


def _dump_json_at_once(value: Any, file: Any, **options: Any) -> None:
    """Write the same output as `json.dump`, but use the faster C encoder, which `json.dump` never uses."""
    file.write(json.dumps(value, **options))


def _run_program(program: str, arguments: list[str]) -> None:
    if program == "comity":
        # The CLI reconfigures its streams, which fails on a pipe if the server's own streams were seekable.
        sys.stdout, sys.stderr = (os.fdopen(fd, "w", buffering=1, closefd=False) for fd in (1, 2))
        sys.argv = ["comity", *arguments]
        sys.exit(run_comity() or 0)
    sys.argv = ["dbt", *arguments]
    if program == "held":
        main(arguments)
    cli(prog_name="dbt")


def _exit_quickly(status: int) -> None:
    """Exit as Python does, but without unloading the modules, which would copy the memory shared with the server."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


if __name__ == "__main__":
    number = int(sys.argv[1])
    templates = Path(mkdtemp(prefix="templates-"))
    _cache_compiled_templates(templates)
    for module in PRELOADED_MODULES:
        importlib.import_module(module)
    # This makes dbt cache each parsed macro by its text.
    enable_test_caching()
    # dbt would create a Jinja environment for each of 500 macros, and use it only to parse.
    jinja_static.get_environment = functools.cache(jinja_static.get_environment)
    json.dump = _dump_json_at_once
    skip_dbt_stack_inspection()
    cache_package_measurement()
    _warm_up_dbt()
    gc.collect()
    _wait_for_threads_to_exit()
    gc.freeze()
    with socket.socket(fileno=number) as control_socket:
        try:
            program, *arguments = _serve_fork_requests(control_socket)
        except SystemExit:
            shutil.rmtree(templates)
            raise
    try:
        _run_program(program, arguments)
    except SystemExit as exc:
        if isinstance(exc.code, int):
            _exit_quickly(exc.code)
        raise
    _exit_quickly(0)
