"""Measures whole exports of several PostgreSQL tables, by Comity and by its peers, including the server's CPU time."""

from __future__ import annotations

import importlib
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from benches.export_commands import PROGRAM, measure_command, run_export_node
from benches.export_peers import build_peer_commands
from postgresql_server import run_postgresql

URL: Final = "postgresql://comity@127.0.0.1:5432/postgres"
"""The address of the benchmark's own server. Nothing else listens in its network namespace."""
SERVER_SETTINGS: Final = "-c listen_addresses=127.0.0.1 -c autovacuum=off -c max_wal_size=4GB"
MOMENT: Final = "timestamp '2024-01-01' + n * interval '7.654321 seconds'"
NOTE: Final = "'Parcel ' || n * 7919 % 10000000 || ' came late, so we sent a refund of ' || n % 97"
SHAPES: Final[Mapping[str, Mapping[str, str]]] = {
    "orders": {
        "ward": "(array['north', 'south', 'east'])[1 + n % 3]",
        "days": "(n % 400)::integer",
        "amount": "(n * 7919 % 100000 / 100.0)::numeric(12, 2)",
        "ordered_on": "date '2020-01-01' + (n % 1500)::integer",
        "updated_at": f"({MOMENT})::timestamptz",
    },
    "events": {
        "event": "md5(n::text)::uuid",
        "seen_at": MOMENT,
        "closed_at": f"case when n % 3 = 0 then ({MOMENT})::timestamptz end",
        "score": "case when n % 5 > 0 then (n * 7919 % 100000 / 7.0)::double precision end",
        "rate": "case when n % 2 = 0 then round(n % 1000 / 7.0, 4) end",
        "is_open": "n % 7 = 0",
    },
    "notes": {"note": f"case when n % 10 > 0 then repeat({NOTE} || '. ', 1 + (n % 8)::integer) end"},
}
"""The SQL for the exported columns of each table. All tables also have a distinct `id` and a withheld `email`."""
PEERS: Final = ("dlt", "sling")
"""The tools that Comity's ratio refers to. `psql` is measured only for reference."""


@dataclass(frozen=True, slots=True)
class Server:
    pid: int

    def read_cpu_seconds(self) -> float:
        """Return the CPU time of all finished sessions, which the server's main process learns when they exit."""
        time.sleep(0.1)
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


@contextmanager
def run_server(shapes: Sequence[str], rows: int) -> Generator[Server]:
    """Run PostgreSQL with one table for each shape."""
    driver: Any = importlib.import_module("psycopg2")
    with run_postgresql("UTC", SERVER_SETTINGS) as socket_url:
        with closing(driver.connect(URL)) as connection:
            connection.autocommit = True
            for shape in shapes:
                columns = ", ".join(f"{sql} as {name}" for name, sql in SHAPES[shape].items())
                connection.cursor().execute(
                    f"create unlogged table {shape} as select 'C' || 100000000 + n * 7 as id,"  # noqa: S608  # fixed names
                    f" 'person' || n || '@mail.example' as email, {columns} from generate_series(1::bigint, {rows}) n"
                )
            connection.cursor().execute("vacuum (freeze, analyze)")
        folder = Path(urlsplit(socket_url).query.removeprefix("host="))
        yield Server(int((folder / "data" / "postmaster.pid").read_text().split()[0]))


def measure_postgresql_exports(
    peers: Path, tools: Sequence[str], shapes: Sequence[str], rows: int, rounds: int, formats: Sequence[str]
) -> dict[str, list[float]]:
    """Return the samples of each measure, under keys such as `orders_csv cpu s` and `orders_csv_dlt cpu s`."""
    samples = defaultdict[str, list[float]](list)
    exports = {f"{shape}_{kind}": (shape, kind) for shape in shapes for kind in formats}
    kept = {name: list(SHAPES[shape]) for name, (shape, _) in exports.items()}
    with run_server(shapes, rows) as server, run_export_node(kept) as node:
        for name in list(exports) * rounds:
            shape, file_format = exports[name]
            with tempfile.TemporaryDirectory() as temporary:
                folder = Path(temporary)
                export = [PROGRAM, "export", f"exports/{name}", "--from", URL, "--table", shape]
                export += [
                    "--to",
                    folder / f"vendor.{file_format}",
                    "--home",
                    node.home,
                    "--purpose",
                    "study",
                ]
                commands: dict[str, Sequence[object]] = {name: export}
                for peer, command in build_peer_commands(
                    peers, URL, shape, kept[name], file_format, folder
                ).items():
                    if peer in tools:
                        commands[f"{name}_{peer}"] = command
                for label, each in commands.items():
                    before = server.read_cpu_seconds()
                    results = measure_command(each, folder, node.pid if label == name else None)
                    results["server s"] = server.read_cpu_seconds() - before
                    results["cpu s"] += results["server s"]
                    progress = {measure: round(value, 1) for measure, value in results.items()}
                    print(f"{label}: {progress}, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
                    for measure, value in results.items():
                        samples[f"{label} {measure}"].append(value)
    return samples
