"""Measure the queries of an agent through `comity mcp`, by turns with the same statement in DuckDB alone.

A node of one member keeps a table in a Parquet file. Its policy withholds one column from agents. Each round has a new
agent, so its first query includes the start of a runner, the permit and the extract. The peak memory is read on Linux.

With `--postgresql`, the table is in a temporary PostgreSQL server instead, which the node reads with a read-only login.
Only the first query is measured, against a plain copy of the table to Parquet (`COPY` to CSV, streamed through Arrow).
As for a dbt model, a table of up to a million rows is hashed in memory, and a larger one in the database. CPU
time includes the database server, the node, its runner and sandbox, and `comity mcp`.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import duckdb
import pyarrow.csv
import pyarrow.parquet

from benches.figures import build_metric, describe_machine, format_metrics, read_process_trees_cpu_s
from comity.node.client import MaterializationRequest, NodeClient, OutputSpec, StartRequest, StepRequest
from comity.node.dev.processes import build_child_env, get_comity_command, start_process, stop_processes
from comity.node.node_dir.config import read_config, write_config
from comity.protocol.serialization.identifiers import sha256
from comity.steps.dbt.relation_content import measure_relation
from comity.steps.engines.connections import connect_engine
from comity.steps.storage.disk.asset_folder import AssetFolder
from command_line import run_comity
from demo_main.mcp_session import McpSession
from in_process_nodes import create_short_temp_dir
from organizations import CONTEXT, DIGEST, OrganizationProcess
from ports import find_free_ports
from postgresql_server import run_postgresql
from study_coalitions import BASE, TAXONOMY, build_policy_toml

COLUMNS = ["name", "ward", "age", "cost"]
TABLE = """SELECT 'patient-' || range AS name, 'ward-' || hash(range) % 20 AS ward,
(hash(range, 1) % 100)::INTEGER AS age, hash(range, 2) % 100000 / 100 AS cost FROM range({rows})"""
POSTGRESQL_TABLE = """CREATE TABLE visits AS SELECT 'patient-' || n AS name, 'ward-' || abs(hashint8(n) % 20) AS ward,
abs(hashint8(n + 1) % 100) AS age, (abs(hashint8(n + 2) % 100000) / 100.0)::numeric(8, 2) AS cost
FROM generate_series(1, {rows}) n; CREATE ROLE reader LOGIN; GRANT SELECT ON visits TO reader"""
SQL = "SELECT ward, count(*) AS visits, max(age) AS age, avg(cost) AS cost FROM visits GROUP BY ward ORDER BY ward"
CLASSES = 'columns = { name = "identifier", ward = "plain", age = "plain", cost = "plain" }'
RULE = """
@id("no-names-for-agents") @mode("restrict") @reason("names")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "identifier" };
"""
FOLLOW_UP_QUERIES = 5
"""The number of queries that follow the first query in each round."""


def create_coalition(member: OrganizationProcess, data: str = "data") -> None:
    """Create a single-member coalition and start its node, which serves agent queries on the worker port."""
    site = member.home.parent
    config = member.home / "node.toml"
    peers, workers = (f"127.0.0.1:{port}" for port in find_free_ports(2))
    run_comity("node", "init", "--member", member.member, "--listen", peers, member.home)
    settings = replace(
        read_config(config), workers_listen=workers, agents_data=(data,), agents_results="results"
    )
    write_config(config, settings, replace=True)
    (site / "taxonomy.toml").write_text(TAXONOMY)
    (site / "policy.toml").write_text(
        build_policy_toml({"*/visits": f"health\n{CLASSES}", "*/drafts/**": "draft"})
    )
    (site / "policy.cedar").write_text(BASE + RULE)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", "--out", site / "own")
    member.run_command("coalition", "new", "--name", "own", "--card", member.home / "card.toml", *files)
    member.run_command("coalition", "join", site / "own")
    member.start()
    member.wait_until_ready()
    member.run_command("node", "status", "--until", "all")
    automation = ("--subject", "automation/steps", "--kind", "automation", "--node-key")
    member.run_command("credential", "issue", *automation, "--class", "data-steward")


def start_visits_step(client: NodeClient) -> tuple[str, str]:
    """Start a step that writes the `visits` asset, and return the IDs of its intent and its start."""
    step = StepRequest("dagster", "run", "step", "job", DIGEST, [OutputSpec("visits", "", COLUMNS)], [])
    intent = client.submit_step(replace(step, purpose="study", context=CONTEXT, wait_s=10.0)).intent
    return intent, client.start_output(StartRequest(intent, "visits")).start


def materialize_visits_table(member: OrganizationProcess, rows: int) -> Path:
    """Materialize the `visits` asset, store it as Comity's IO manager would, and return the file's path."""
    client = NodeClient.from_directory(member.home)
    intent, start = start_visits_step(client)
    path = AssetFolder(member.home / "data", shared=False).resolve_path(["visits"], "", "parquet")
    path.parent.mkdir(parents=True, exist_ok=True)
    duckdb.sql(TABLE.format(rows=rows)).write_parquet(str(path))
    data = path.read_bytes()
    request = MaterializationRequest(intent, start, "visits", sha256(data).hex(), len(data), "parquet")
    response = client.record_materialization(replace(request, rows=rows, columns=COLUMNS))
    path.with_name(f"{path.name}.comity").write_bytes(base64.b64decode(response.sidecar))
    return path


def connect_postgresql(url: str) -> Any:
    import psycopg2

    return closing(psycopg2.connect(url))


def materialize_postgresql_table(member: OrganizationProcess, url: str, rows: int) -> None:
    """Create the `visits` table in PostgreSQL, and record it with the digest that a dbt model would get."""
    client = NodeClient.from_directory(member.home)
    intent, start = start_visits_step(client)
    with connect_engine(connect_postgresql(url), "visits") as engine:
        engine.connection.autocommit = True
        engine.run(POSTGRESQL_TABLE.format(rows=rows))
        engine.run("VACUUM ANALYZE visits")
        with engine.open_read_transaction("Cannot hash visits"):
            content = measure_relation(engine, "visits", should_hash=True)
    request = MaterializationRequest(
        intent, start, "visits", content.digest, content.size, content.media_type
    )
    client.record_materialization(replace(request, rows=rows, columns=COLUMNS, bound_by=content.bound_by))


def copy_to_parquet(url: str, file: Path) -> None:
    """Copy the `visits` table to a Parquet file without Comity."""
    source, sink = os.pipe()

    def send_rows() -> None:
        with os.fdopen(sink, "wb") as pipe, connect_postgresql(url) as connection:
            connection.cursor().copy_expert("COPY visits TO STDOUT (FORMAT csv, HEADER)", pipe)

    threading.Thread(target=send_rows).start()
    with os.fdopen(source, "rb") as pipe:
        reader = pyarrow.csv.open_csv(pipe)
        with pyarrow.parquet.ParquetWriter(file, reader.schema, compression="zstd") as writer:
            for batch in reader:
                writer.write_batch(batch)


def create_agent(member: OrganizationProcess, name: str) -> Path:
    """Issue a credential to a new agent and return the path of its key. Its token file is next to the key."""
    key = member.home.parent / f"{name}.pem"
    run_comity("key", "new", key)
    subject_options = (
        "--subject",
        f"agent/{name}",
        "--kind",
        "agent",
        "--public",
        key.with_suffix(".pub.json"),
    )
    member.run_command(
        "credential",
        "issue",
        *subject_options,
        "--class",
        "data-steward",
        "--read",
        "visits",
        "--asset",
        "drafts/**",
    )
    member.run_command("worker", "issue", name, "--agent", "--out", key.with_suffix(".env"))
    return key


def read_peak_memory_mb(member: OrganizationProcess, program: str) -> float:
    """Return the peak resident memory of a node's running `runner` or `sandbox` process, or 0 without /proc."""
    peaks = [0.0]
    for process in Path("/proc").glob("[0-9]*"):
        try:
            cmdline, status = (process / "cmdline").read_bytes(), (process / "status").read_text()
        except OSError:
            continue
        if f"queries.{program}\0".encode() in cmdline and bytes(member.home) in cmdline:
            peaks.append(int(status.partition("VmHWM:")[2].split()[0]) * 1_024 / 1e6)
    return max(peaks)


def measure_round(member: OrganizationProcess, name: str, file: Path, taken: dict[str, list[float]]) -> None:
    """Time the tool calls of a new agent. Before each call, time the same statement in plain DuckDB."""
    key = create_agent(member, name)
    argv = [*get_comity_command(), "mcp", "--key", str(key)]
    server = start_process("comity mcp", argv, key.with_suffix(".log"), build_child_env(), speaks=True)

    def time_call(what: str, work: Callable[[], Any]) -> Any:
        began = time.perf_counter()
        result = work()
        taken[what].append(time.perf_counter() - began)
        return result

    try:
        session = McpSession(server)
        with duckdb.connect() as connection:
            connection.read_parquet(str(file)).create_view("visits")
            for what in ("first", *["further"] * FOLLOW_UP_QUERIES):
                rows = time_call(f"{what}_alone", lambda: connection.execute(SQL).fetchall())
                response = time_call(what, partial(session.call_tool, "query", sql=SQL))
                if response["outcome"] != "restrict" or [r[1] for r in response["rows"]] != [
                    r[1] for r in rows
                ]:
                    raise SystemExit(f"query: {response}")
            taken["sandbox_mb"].append(read_peak_memory_mb(member, "sandbox"))
            time_call(
                "make_alone", lambda: connection.sql(SQL).write_parquet(str(key.with_suffix(".parquet")))
            )
            response = time_call("make", partial(session.call_tool, "make", sql=SQL, asset=f"drafts/{name}"))
            if response["rows_made"] != len(rows):
                raise SystemExit(f"make: {response}")
            # The `make` tool stops the sandbox, so the next call has to restart it.
            time_call("after_make_alone", lambda: connection.execute(SQL).fetchall())
            if not time_call("after_make", partial(session.call_tool, "query", sql=SQL))["rows"]:
                raise SystemExit("the query after `make` has got no rows")
            taken["runner_mb"].append(read_peak_memory_mb(member, "runner"))
    finally:
        stop_processes([server])


def measure_postgresql_round(
    member: OrganizationProcess, name: str, url: str, taken: dict[str, list[float]]
) -> None:
    """Time a plain copy of the PostgreSQL table, and then the first query of a new agent."""
    key = create_agent(member, name)
    file = key.with_suffix(".parquet")
    assert member.process is not None
    database_pid = int(Path(url.partition("host=")[2], "data/postmaster.pid").read_text().split()[0])
    cpu_before = read_process_trees_cpu_s(database_pid) + time.process_time()
    began = time.perf_counter()
    copy_to_parquet(url, file)
    taken["first_alone"].append(time.perf_counter() - began)
    taken["first_cpu_alone"].append(time.process_time() + read_process_trees_cpu_s(database_pid) - cpu_before)
    argv = [*get_comity_command(), "mcp", "--key", str(key)]
    server = start_process("comity mcp", argv, key.with_suffix(".log"), build_child_env(), speaks=True)
    try:
        session = McpSession(server)
        pids = (database_pid, member.process.pid, server.pid)
        cpu_before = read_process_trees_cpu_s(*pids)
        began = time.perf_counter()
        response = session.call_tool("query", sql=SQL)
        taken["first"].append(time.perf_counter() - began)
        taken["first_cpu"].append(read_process_trees_cpu_s(*pids) - cpu_before)
        expected = duckdb.read_parquet(str(file)).query("visits", SQL).fetchall()
        if response["outcome"] != "restrict" or [r[1] for r in response["rows"]] != [r[1] for r in expected]:
            raise SystemExit(f"query: {response}")
        for program in ("runner", "sandbox"):
            taken[f"{program}_mb"].append(read_peak_memory_mb(member, program))
    finally:
        stop_processes([server])


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench agent", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=7, help="agents, one after the other")
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the table")
    parser.add_argument("--postgresql", action="store_true", help="keep the table in PostgreSQL")
    options = parser.parse_args()
    if min(options.rounds, options.rows) < 1:
        parser.error("--rounds and --rows must be at least 1")
    load = os.getloadavg()[0]
    samples = defaultdict[str, list[float]](list)
    with create_short_temp_dir() as folder, ExitStack() as stack:
        member = OrganizationProcess("clinic.example", folder / "clinic")
        stack.callback(member.kill)
        if options.postgresql:
            url = stack.enter_context(run_postgresql("UTC")).replace("+psycopg2", "")
            create_coalition(member, url.replace("comity@", "reader@"))
            materialize_postgresql_table(member, url, options.rows)
            for number in range(options.rounds):
                measure_postgresql_round(member, f"a{number}", url, samples)
            size = (folder / "a0.parquet").stat().st_size
        else:
            create_coalition(member)
            file = materialize_visits_table(member, options.rows)
            size = file.stat().st_size
            for number in range(options.rounds):
                measure_round(member, f"a{number}", file, samples)
    median = {name: statistics.median(values) for name, values in samples.items()}
    metrics = [
        *(
            build_metric(f"{what}_p50", median[what], "s", median[f"{what}_alone"])
            for what in ("first", "first_cpu", "further", "make", "after_make")
            if what in median
        ),
        *(
            build_metric(f"{what}_peak", max(samples[f"{what}_mb"]), "MB", None)
            for what in ("runner", "sandbox")
        ),
        build_metric("file", size / 1e6, "MB", None),
    ]
    machine_info = describe_machine(load, options.rounds, samples) | {"duckdb": duckdb.__version__}
    if not options.json:
        print(format_metrics(metrics))
    print(json.dumps({"bench": "agent", "rows": options.rows, "machine": machine_info, "figures": metrics}))


if __name__ == "__main__":
    main()
