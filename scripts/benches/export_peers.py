"""Installs dlt and Sling in their own environment, isolates them from the network, and builds their commands.

Sling contacts the internet, so the whole benchmark moves to a network namespace that has only loopback.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

PACKAGES: Final = (
    "dlt[parquet,sql_database]",
    "connectorx",
    "sling-linux-amd64",
    "psycopg2-binary",
    "pandas",
)
ISOLATED_VARIABLE: Final = "COMITY_BENCH_ISOLATED"
SETTINGS: Final = (
    "RUNTIME__DLTHUB_TELEMETRY=false",
    "SLING_DISABLE_TELEMETRY=true",
    # Otherwise, dlt would also compress its CSV files.
    "DATA_WRITER__DISABLE_COMPRESSION=true",
)
PSEUDONYM_SQL: Final = (
    f"'p_' || left(encode(sha256('{'o' * 64}'::bytea"
    f" || sha256('{'i' * 64}'::bytea || convert_to(id::text, 'UTF8'))), 'hex'), 32) as id"
)
"""The work of an HMAC-SHA256, for the tools that can compute one only in the server."""


def install_peers(environment: Path) -> None:
    if find_sling(environment) is None:
        subprocess.run([sys.executable, "-m", "venv", environment], check=True)
        subprocess.run([environment / "bin" / "pip", "install", "--quiet", *PACKAGES], check=True)


def find_sling(environment: Path) -> Path | None:
    return next(environment.glob("lib/*/site-packages/sling_linux_amd64/bin/sling-linux-amd64"), None)


def has_only_loopback() -> bool:
    return [name for _, name in socket.if_nameindex()] == ["lo"]


def isolate_network() -> None:
    """Restart this program in a new network namespace that has only loopback, unless that has been done."""
    if os.environ.get(ISOLATED_VARIABLE):
        return
    os.environ[ISOLATED_VARIABLE] = "1"
    as_user = ["--map-current-user", "--keep-caps"] if os.getuid() else []
    start = ["sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, *sys.orig_argv[1:]]
    os.execvp("unshare", ["unshare", "--net", *as_user, *start])  # noqa: S606  # the arguments are fixed


def build_peer_commands(
    environment: Path, url: str, table: str, columns: Sequence[str], file_format: str, folder: Path
) -> dict[str, list[object]]:
    """Return each tool's command that exports `id` as a pseudonym, and `columns` unchanged, into `folder`."""
    if not has_only_loopback():
        raise SystemExit("The peers run only in a network namespace that has nothing but loopback.")
    prefix: list[object] = ["env", "-i", f"PATH={os.environ['PATH']}", f"HOME={folder}", *SETTINGS]
    job = Path(__file__).with_name("export_dlt_job.py")
    dlt = [
        environment / "bin" / "python",
        "-P",
        job,
        url,
        table,
        ",".join(["id", *columns]),
        file_format,
        folder,
    ]
    commands = {"dlt": [*prefix, *dlt]}
    if file_format == "csv":
        query = f"select {PSEUDONYM_SQL}, {', '.join(columns)} from {table}"  # noqa: S608  # fixed names
        sling = [
            find_sling(environment),
            "run",
            "--src-conn",
            f"{url}?sslmode=disable",
            "--src-stream",
            query,
        ]
        commands["sling"] = [*prefix, *sling, "--tgt-object", f"file://{folder}/sling.csv"]
        copy = f"copy ({query}) to stdout (format csv, header)"
        commands["psql"] = [*prefix, "psql", "--no-psqlrc", "-o", folder / "psql.csv", "-c", copy, url]
    return commands
