"""Opens a read-only connection to the database that an export's `--from` option names.

No message repeats any part of a URL, because it may contain a password.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Generator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from comity.protocol.errors import ConfigError
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.connections import connect_engine
from comity.steps.engines.engine_base import Engine
from comity.steps.engines.postgresql_snapshots import connect_read_only
from comity.steps.storage.duckdb.connection import open_duckdb

SNOWFLAKE_PASSWORD_VARIABLE: Final = "SNOWFLAKE_PASSWORD"  # noqa: S105  # the name that Snowflake's CLI uses
_SUPPORTED: Final = "a postgresql:// or snowflake:// URL, or the path of a DuckDB file"


def get_duckdb_path(url: str) -> Path | None:
    """Return the file that a path or a `duckdb://` URL refers to, or `None` for any other URL."""
    path = url.removeprefix("duckdb://")
    return None if "://" in path else Path(path).expanduser().absolute()


@contextmanager
def open_engine(url: str) -> Generator[Engine]:
    """Connect to a database. A DuckDB database can't access other files, such as the job's credentials.

    Raises:
        `ConfigError`: if the database isn't supported, or its driver or file is missing.
        `FileError`: if the connection fails.
    """
    if (path := get_duckdb_path(url)) is not None:
        if not os.path.isfile(path):  # noqa: PTH113  # accepts any string
            raise ConfigError(f"With --table, --from must be {_SUPPORTED}. No such file exists.")
        with open_duckdb(path, writes=False) as connection:
            yield DuckDBEngine(connection)
        return
    scheme, _, rest = url.partition("://")
    # SQLAlchemy's URLs also name a driver.
    dialect = scheme.partition("+")[0].lower()
    if dialect in ("postgresql", "postgres"):
        connect = partial(connect_read_only, _import_driver("psycopg2", "postgresql"), f"postgresql://{rest}")
    elif dialect == "snowflake":
        connect = partial(_connect_to_snowflake, _import_driver("snowflake.connector", "snowflake"), url)
    else:
        raise ConfigError(f"With --table, --from must be {_SUPPORTED}.")
    with connect_engine(connect, "the --from URL") as engine:
        yield engine


def _import_driver(module: str, extra: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError:
        raise ConfigError(
            f"This source requires the `{extra}` extra. Install it from the same source as Comity:",
            command=f"pip install '/path/to/comity[{extra}]'",
        ) from None


def _connect_to_snowflake(driver: Any, url: str) -> AbstractContextManager[Any]:
    """Connect to `snowflake://USER@ACCOUNT/DATABASE/SCHEMA?OPTIONS`, where the options are the driver's."""
    parts = urlsplit(url)
    database, _, schema = parts.path.strip("/").partition("/")
    from_url = {
        "account": parts.hostname,
        "user": parts.username,
        "password": parts.password,
        "database": database,
        "schema": schema,
    }
    options: dict[str, Any] = {name: unquote(value) for name, value in from_url.items() if value}
    if password := os.environ.get(SNOWFLAKE_PASSWORD_VARIABLE):
        options.setdefault("password", password)
    for name, value in parse_qsl(parts.query):
        options[name] = {"true": True, "false": False}.get(value.lower(), value)
    # An account or a user can have a setting that silently cuts off every result.
    options["session_parameters"] = {"ROWS_PER_RESULTSET": 0}
    # By default, the driver probes the cloud providers' metadata addresses for its telemetry. Logins don't need that.
    options["platform_detection_timeout_seconds"] = 0.0
    return closing(driver.connect(**options))
