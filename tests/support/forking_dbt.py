"""A fork server that imports dbt once and forks a process for each dbt command that a test starts.

    python forking_dbt.py SOCKET

It works like `tests/support/forking_comity.py`. The first argument of a command is `dbt`, `comity`, or `held` to run
`comity.steps.dbt`, which runs dbt under a Comity plan.
"""

from __future__ import annotations

import contextlib
import gc
import hashlib
import importlib
import marshal
import os
import shutil
import socket
import sys
import uuid
from importlib.metadata import distribution
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import jinja2
from dbt.adapters.factory import FACTORY
from dbt.cli.main import cli, dbtRunner
from dbt_common.tests import enable_test_caching

from comity.steps.dbt.__main__ import main

sys.path.insert(0, str(Path(__file__).parent))
from forking_comity import _serve_fork_requests

WARM_UP_PROJECT = {
    "dbt_project.yml": "{name: any, profile: any, flags: {send_anonymous_usage_stats: false}}",
    # Use a PostgreSQL profile, because dbt would start threads for DuckDB.
    "profiles.yml": "{any: {target: dev, outputs: {dev: "
    "{type: postgres, host: none, port: 1, user: any, password: any, dbname: any, schema: any}}}}",
    "models/one.sql": "select 1 as id",
    "models/schema.yml": "models: [{name: one, columns: [{name: id, data_tests: [not_null]}]}]",
    "seeds/two.csv": "id\n2\n",
}


def _warm_up_dbt() -> None:
    """Parse a dummy project, so that dbt caches what all projects share, such as file schemas and built-in macros."""
    with TemporaryDirectory() as folder:
        for name, text in WARM_UP_PROJECT.items():
            path = Path(folder, name)
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        # The static parser also starts threads.
        flags = ("--quiet", "--log-level-file", "none", "--no-static-parser")
        result = dbtRunner().invoke([*flags, "parse", "--project-dir", folder, "--profiles-dir", folder])
        assert result.success, result.exception


def _cache_compiled_templates(folder: Path) -> None:
    """Cache compiled Jinja templates in `folder`, so that each command doesn't compile the same hundred macros."""
    original_compile = jinja2.Environment.compile

    def compile_with_cache(environment: jinja2.Environment, source: Any, *more: Any, **options: Any) -> Any:
        if more or options or not isinstance(source, str):
            return original_compile(environment, source, *more, **options)
        file = folder / hashlib.sha256(ascii((type(environment), source)).encode()).hexdigest()
        with contextlib.suppress(FileNotFoundError):
            return marshal.loads(file.read_bytes())  # noqa: S302  this program wrote the file
        code, temp_file = original_compile(environment, source), folder / uuid.uuid4().hex
        temp_file.write_bytes(marshal.dumps(code))
        temp_file.replace(file)
        return code

    jinja2.Environment.compile = compile_with_cache


if __name__ == "__main__":
    number, templates = int(sys.argv[1]), Path(mkdtemp(prefix="templates-"))
    _cache_compiled_templates(templates)
    FACTORY.load_plugin("duckdb")
    # Governed commands import these, and pandas and sqlglot with them, once they have a model to check.
    for module in ("comity.steps.enforcement.restriction", "comity.node.sql_tracing.tracing"):
        importlib.import_module(module)
    run_comity = distribution("comity").entry_points.select(group="console_scripts")["comity"].load()
    # This makes dbt cache each parsed macro by its text.
    enable_test_caching()
    _warm_up_dbt()
    threads = Path("/proc/self/task")
    assert not threads.exists() or len(list(threads.iterdir())) == 1, "a fork is safe without threads alone"
    gc.freeze()
    with socket.socket(fileno=number) as asked:
        try:
            program, *arguments = _serve_fork_requests(asked)
        except SystemExit:
            shutil.rmtree(templates)
            raise
    if program == "comity":
        # The CLI reconfigures its streams, which fails on a pipe if the server's own streams were seekable.
        sys.stdout, sys.stderr = (os.fdopen(fd, "w", buffering=1, closefd=False) for fd in (1, 2))
        sys.argv = ["comity", *arguments]
        sys.exit(run_comity())
    sys.argv = ["dbt", *arguments]
    if program == "held":
        main(arguments)
    cli(prog_name="dbt")
