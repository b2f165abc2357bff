"""Starts a warehouse for each dbt adapter, and runs dbt and SQL statements against it.

Except for DuckDB and PostgreSQL, which don't use the network, each warehouse and all of its clients run in a network
namespace that has only a loopback interface. All credentials are made up.

The servers import this package from their own environments, so it imports other support modules only in functions.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Client
from pathlib import Path
from typing import Any

from dbt_warehouses.serving import DATABASE, HOST, PORT, QUERY_LOG, READY, SNOWFLAKE_LOGIN, encode, fetch_rows

CI_ADAPTERS = ("duckdb", "postgres", "snowflake")
NEIGHBOUR_ADAPTERS = ("trino", "bigquery", "clickhouse", "spark")
"""The adapters for `scripts/test --neighbours`, because their engines are large or slow to start."""
COMMAND_TIMEOUT_S = 800
"""Shorter than pytest's timeout, so that a command that hangs is reported with its output."""

_PACKAGE = Path(__file__).parent
_ADAPTER_PACKAGES = {
    "trino": ["dbt-trino"],
    "bigquery": ["dbt-bigquery"],
    "clickhouse": ["dbt-clickhouse", "chdb"],
}
_BQEMULATOR_PACKAGES = (
    "bqemulator>=1.4,<1.5",
    "numpy",
    "duckdb==1.5.5",
    "duckdb-extensions",
    "duckdb-extension-spatial==1.5.5",
)
_SERVER_PROFILES = {
    "snowflake": SNOWFLAKE_LOGIN,
    "trino": {"method": "none", "user": "test", "host": HOST, "port": PORT, "database": DATABASE},
    "bigquery": {
        "method": "oauth-secrets",
        "token": "made-up",
        "project": DATABASE,
        "api_endpoint": f"http://{HOST}:{PORT}",
        "job_retries": 0,
    },
    "clickhouse": {"driver": "http", "host": HOST, "port": PORT},
    "spark": {"method": "session", "host": HOST},
}
_OFFLINE_VARIABLES = {
    "DBT_SEND_ANONYMOUS_USAGE_STATS": "false",
    "DAGSTER_DISABLE_TELEMETRY": "1",
    "DO_NOT_TRACK": "1",
    # Without these three settings, the drivers probe cloud metadata addresses.
    "SNOWFLAKE_DISABLE_PLATFORM_DETECTION": "true",
    "NO_GCE_CHECK": "true",
    "AWS_EC2_METADATA_DISABLED": "true",
}


class WarehouseError(Exception):
    """A warehouse's server failed to start, or rejected a statement."""


@dataclass
class DbtWarehouse:
    """A running warehouse. It can be pickled, and used by another process for as long as the warehouse runs.

    Attributes:
        python: An interpreter that has Comity, `dagster-dbt`, and the adapter.
        prefix: The arguments that run a command in the warehouse's network namespace.
        variables: The additional environment variables that the warehouse's clients need.
        socket: The Unix socket on which the server accepts the test's own statements.
    """

    adapter: str
    folder: Path
    profile: dict[str, Any]
    python: Path = Path(sys.executable)
    prefix: tuple[str, ...] = ()
    variables: dict[str, str] = field(default_factory=dict)
    socket: str = ""

    def target(self, schema: str) -> dict[str, Any]:
        """Return an output for `profiles.yml`."""
        return {"type": self.adapter, "schema": schema, "threads": 2, **self.profile}

    def build_environment(self) -> dict[str, str]:
        """Return the environment for a client, without the user's proxies and cloud settings."""
        inherited = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("AWS_", "AZURE_", "GOOGLE_", "SNOWFLAKE_", "SPARK_"))
            and not name.upper().endswith("_PROXY")
        }
        paths = {
            "PATH": f"{self.python.parent}{os.pathsep}{os.environ['PATH']}",
            "SNOWFLAKE_HOME": str(self.folder),
            "CLOUDSDK_CONFIG": str(self.folder),
        }
        return inherited | paths | _OFFLINE_VARIABLES | self.variables

    def run(self, command, cwd: Path, **env: str) -> subprocess.CompletedProcess[bytes]:
        """Run a command where it can reach the warehouse. Stderr goes to stdout."""
        return subprocess.run(
            [*self.prefix, *command],
            cwd=cwd,
            env=self.build_environment() | env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )

    def run_plain_dbt(self, *args: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[bytes]:
        return self._run_dbt([str(self.python.with_name("dbt")), *args], cwd, env)

    def run_comity_dbt(self, *args: str, cwd: Path, **env: str) -> subprocess.CompletedProcess[bytes]:
        return self._run_dbt([str(self.python.with_name("comity")), "dbt", *args], cwd, env)

    def run_governed_dbt(
        self, plan_path: Path, *args: str, cwd: Path, **env: str
    ) -> subprocess.CompletedProcess[bytes]:
        return self._run_dbt(
            [str(self.python), "-P", "-m", "comity.steps.dbt", str(plan_path), *args], cwd, env
        )

    def execute(self, *statements: str) -> list[list[Any]]:
        """Run statements, and return the last one's rows. Values that JSON lacks, such as dates, become strings."""
        return [self._query(statement)[1] for statement in statements][-1]

    def read_schema(self, schema: str) -> dict[str, list[dict[str, Any]]]:
        """Return the rows of every table and view in a schema. Relation and column names are in lowercase."""
        quote = "`" if self.adapter in {"bigquery", "spark"} else '"'
        relations = {}
        for name in self._list_relations(schema):
            columns, rows = self._query(f"select * from {schema}.{quote}{name}{quote}")
            relations[name.lower()] = [dict(zip(map(str.lower, columns), row, strict=True)) for row in rows]
        return relations

    def read_query_log(self) -> str:
        """Return the statements and bound values that the engine has received. DuckDB doesn't log bound values.

        The log only grows. It can include the test's own statements, so skip the part that precedes a dbt run.
        """
        if self.adapter == "trino":
            queries = self.execute(
                "select query from system.runtime.queries where source <> 'test' order by query_id"
            )
            return "".join(f"{query}\n" for (query,) in queries)
        return "".join(path.read_text(errors="replace") for path in sorted(self.folder.glob(f"{QUERY_LOG}*")))

    def _run_dbt(self, command, cwd, env):
        from dbt_processes import DbtProcess

        variables = {"DBT_PROFILES_DIR": str(cwd), **env}
        if self.adapter not in CI_ADAPTERS:
            return self.run(command, cwd, **variables)
        network = self.prefix[1].removeprefix("--net=") if self.prefix else None
        inherited = self.build_environment() if network else os.environ | _OFFLINE_VARIABLES
        return DbtProcess(command, env=inherited | variables, cwd=cwd, network=network).read_result()

    def _list_relations(self, schema):
        if self.adapter == "spark":
            return [
                name for _, name, is_temporary in self.execute(f"show tables in {schema}") if not is_temporary
            ]
        if self.adapter == "snowflake":
            return [row[1] for row in self.execute(f"show terse objects in schema {DATABASE}.{schema}")]
        tables = f"information_schema.tables where lower(table_schema) = '{schema.lower()}'"
        if self.adapter == "bigquery":
            tables = f"{schema}.INFORMATION_SCHEMA.TABLES"
        return [name for (name,) in self.execute(f"select table_name from {tables}")]

    def _query(self, statement):
        if not self.socket:
            with closing(self._connect()) as connection:
                return json.loads(encode(fetch_rows(connection, statement)))
        with Client(self.socket) as server:
            server.send_bytes(statement.encode())
            response = json.loads(server.recv_bytes())
        if isinstance(response, str):
            raise WarehouseError(response)
        return response

    def _connect(self):
        if self.adapter == "duckdb":
            import duckdb

            return duckdb.connect(self.profile["path"])
        import psycopg2

        connection = psycopg2.connect(**self.profile)
        connection.autocommit = True
        return connection


@contextmanager
def start_dbt_warehouse(adapter: str, folder: Path) -> Generator[DbtWarehouse]:
    """Run an empty warehouse for a dbt adapter type, such as `postgres`, and store its files in `folder`."""
    from postgresql_server import run_postgresql

    folder.mkdir(parents=True, exist_ok=True)
    if adapter == "duckdb":
        plugin = {"module": "dbt_warehouses.duckdb_logging", "config": {"log": str(folder / QUERY_LOG)}}
        profile = {
            "path": str(folder / f"{DATABASE}.duckdb"),
            "module_paths": [str(_PACKAGE.parent)],
            "plugins": [plugin],
        }
        yield DbtWarehouse(adapter, folder, profile)
    elif adapter == "postgres":
        with run_postgresql("UTC", "-c log_statement=all") as url:
            host = url.partition("host=")[2]
            (folder / QUERY_LOG).symlink_to(Path(host, "log"))
            profile = {"host": host, "port": 5432, "user": "comity", "password": "", "dbname": "postgres"}
            yield DbtWarehouse(adapter, folder, profile)
    else:
        with _run_server(adapter, folder) as warehouse:
            yield warehouse


def _install(adapter):
    """Install an adapter and its engine if necessary, and return dbt's interpreter and the server's command."""
    from third_party_environments import install_conda_environment, install_python_environment

    python = Path(sys.executable)
    if packages := _ADAPTER_PACKAGES.get(adapter):
        shared = ("-e", ".[node,dagster,duckdb]", "dagster-dbt", "dbt-core<1.12")
        python = install_python_environment(f"dbt-{adapter}", *shared, *packages) / "python"
    command = [python, "-P", "-m", f"dbt_warehouses.{adapter}_server"]
    if adapter == "bigquery":
        command[0] = install_python_environment("bqemulator", *_BQEMULATOR_PACKAGES) / "python"
    elif adapter == "trino":
        command.append(install_conda_environment("trino", "trino-server").parent)
    return python, command


@contextmanager
def _run_server(adapter, folder):
    from system_tools import require_tool, skip_or_fail_in_ci

    unshare, nsenter = (require_tool(name, "util-linux") for name in ("unshare", "nsenter"))
    if subprocess.run([unshare, "--net", "true"], check=False).returncode:
        skip_or_fail_in_ci("this user may not create network namespaces")
    isolate = [
        unshare,
        "--net",
        "sh",
        "-c",
        '"$0" link set lo up && exec "$@"',
        require_tool("ip", "iproute2"),
    ]
    python, command = _install(adapter)
    log = folder / "server.log"
    # The socket has its own directory, because `folder` may be too long for a socket's path.
    with tempfile.TemporaryDirectory() as scratch, log.open("w") as errors:
        warehouse = DbtWarehouse(adapter, folder, _SERVER_PROFILES[adapter], python, socket=f"{scratch}/sql")
        env = warehouse.build_environment() | {
            "PYTHONPATH": str(_PACKAGE.parent),
            "HOME": scratch,
            "TMPDIR": scratch,
        }
        with subprocess.Popen(
            [*isolate, *command, warehouse.socket],
            cwd=folder,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
        ) as server:
            ready = next((line for line in server.stdout if line.startswith(READY)), None)
            if ready is None:
                raise WarehouseError(f"The {adapter} server failed to start:\n{log.read_text()}")
            warehouse.variables = json.loads(ready.removeprefix(READY))
            warehouse.prefix = (nsenter, f"--net=/proc/{server.pid}/ns/net")
            yield warehouse
