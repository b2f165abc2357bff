"""Measure the queries of an agent through `comity mcp`, by turns with the same statement in DuckDB alone.

A node of one member keeps a table in a Parquet file. Its policy withholds one column from agents. Each round has a new
agent, so its first query includes the start of a runner, the permit and the extract. The peak memory is read on Linux.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import duckdb

from benches.figures import figure, lines, machine
from comity.node.client import MaterializationRequest, NodeClient, OutputSpec, StartRequest, StepRequest
from comity.node.dev.processes import build_child_env, get_comity_command, start_process, stop_processes
from comity.node.node_dir.config import read_config, write_config
from comity.protocol.serialization.identifiers import sha256
from comity.steps.storage.disk.asset_folder import AssetFolder
from command_line import comity
from demo_main.mcp_session import Session
from houses import short_folder
from organizations import CONTEXT, DIGEST, Organization
from ports import free_ports
from studies import BASE, TAXONOMY, policy

COLUMNS = ["name", "ward", "age", "cost"]
TABLE = """SELECT 'patient-' || range AS name, 'ward-' || hash(range) % 20 AS ward,
(hash(range, 1) % 100)::INTEGER AS age, hash(range, 2) % 100000 / 100 AS cost FROM range({rows})"""
SQL = "SELECT ward, count(*) AS visits, max(age) AS age, avg(cost) AS cost FROM visits GROUP BY ward ORDER BY ward"
CLASSES = 'columns = { name = "identifier", ward = "plain", age = "plain", cost = "plain" }'
RULE = """
@id("no-names-for-agents") @mode("restrict") @reason("names")
forbid(principal, action == Action::"include", resource is Column)
when { principal.kind == "agent" && resource.column_class == "identifier" };
"""
FURTHER = 5
"""Further queries in each round."""


def found_coalition(member: Organization) -> None:
    """Start the node of a coalition of one. It runs queries, and serves agents at the workers' port."""
    site, config = member.home.parent, member.home / "node.toml"
    peers, workers = (f"127.0.0.1:{port}" for port in free_ports(2))
    comity("node", "init", "--member", member.member, "--listen", peers, member.home)
    settings = replace(
        read_config(config), workers_listen=workers, agents_data=("data",), agents_results="results"
    )
    write_config(config, settings, replace=True)
    (site / "taxonomy.toml").write_text(TAXONOMY)
    (site / "policy.toml").write_text(policy({"*/visits": f"health\n{CLASSES}", "*/drafts/**": "draft"}))
    (site / "policy.cedar").write_text(BASE + RULE)
    files = ("--taxonomy", site / "taxonomy.toml", "--policy", site / "policy.toml", "--out", site / "own")
    member.comity("coalition", "new", "--name", "own", "--card", member.home / "card.toml", *files)
    member.comity("coalition", "join", site / "own")
    member.start()
    member.ready()
    member.comity("node", "status", "--until", "all")
    automation = ("--subject", "automation/steps", "--kind", "automation", "--node-key")
    member.comity("credential", "issue", *automation, "--class", "data-steward")


def make_table(member: Organization, rows: int) -> Path:
    """Make a version of `visits`, in a file as Comity's IO manager keeps it."""
    client = NodeClient.from_directory(member.home)
    step = StepRequest("dagster", "run", "step", "job", DIGEST, [OutputSpec("visits", "", COLUMNS)], [])
    intent = client.submit_step(replace(step, purpose="study", context=CONTEXT, wait_s=10.0)).intent
    start = client.start_output(StartRequest(intent, "visits")).start
    path = AssetFolder(member.home / "data", shared=False).resolve_path(["visits"], "", "parquet")
    path.parent.mkdir(parents=True, exist_ok=True)
    duckdb.sql(TABLE.format(rows=rows)).write_parquet(str(path))
    data = path.read_bytes()
    form = MaterializationRequest(intent, start, "visits", sha256(data).hex(), len(data), "parquet")
    actuation = client.record_materialization(replace(form, rows=rows, columns=COLUMNS))
    path.with_name(f"{path.name}.comity").write_bytes(base64.b64decode(actuation.sidecar))
    return path


def new_agent(member: Organization, name: str) -> Path:
    """Delegate to a new agent. Returns its key, beside which is the file with its token."""
    key = member.home.parent / f"{name}.pem"
    comity("key", "new", key)
    whose = ("--subject", f"agent/{name}", "--kind", "agent", "--public", key.with_suffix(".pub.json"))
    member.comity(
        "credential", "issue", *whose, "--class", "data-steward", "--read", "visits", "--asset", "drafts/**"
    )
    member.comity("worker", "issue", name, "--agent", "--out", key.with_suffix(".env"))
    return key


def peak_mb(member: Organization, program: str) -> float:
    """The greatest resident memory that a node's running `runner` or `sandbox` has had. 0 without /proc."""
    peaks = [0.0]
    for process in Path("/proc").glob("[0-9]*"):
        try:
            words, status = (process / "cmdline").read_bytes(), (process / "status").read_text()
        except OSError:
            continue
        if f"queries.{program}\0".encode() in words and bytes(member.home) in words:
            peaks.append(int(status.partition("VmHWM:")[2].split()[0]) * 1_024 / 1e6)
    return max(peaks)


def one_round(member: Organization, name: str, file: Path, taken: dict[str, list[float]]) -> None:
    """Measure the calls of one new agent. DuckDB alone runs the statement before each call."""
    key = new_agent(member, name)
    words = [*get_comity_command(), "mcp", "--key", str(key)]
    server = start_process("comity mcp", words, key.with_suffix(".log"), build_child_env(), speaks=True)

    def timed(what: str, work: Callable[[], Any]) -> Any:
        began = time.perf_counter()
        result = work()
        taken[what].append(time.perf_counter() - began)
        return result

    try:
        session = Session(server)
        with duckdb.connect() as alone:
            alone.read_parquet(str(file)).create_view("visits")
            for what in ("first", *["further"] * FURTHER):
                rows = timed(f"{what}_alone", lambda: alone.execute(SQL).fetchall())
                answer = timed(what, partial(session.call, "query", sql=SQL))
                if answer["outcome"] != "restrict" or [r[1] for r in answer["rows"]] != [r[1] for r in rows]:
                    raise SystemExit(f"query: {answer}")
            taken["sandbox_mb"].append(peak_mb(member, "sandbox"))
            timed("make_alone", lambda: alone.sql(SQL).write_parquet(str(key.with_suffix(".parquet"))))
            answer = timed("make", partial(session.call, "make", sql=SQL, asset=f"drafts/{name}"))
            if answer["rows_made"] != len(rows):
                raise SystemExit(f"make: {answer}")
            # `make` ends the sandbox, so the next call starts it again.
            timed("after_make_alone", lambda: alone.execute(SQL).fetchall())
            if not timed("after_make", partial(session.call, "query", sql=SQL))["rows"]:
                raise SystemExit("the query after `make` has got no rows")
            taken["runner_mb"].append(peak_mb(member, "runner"))
    finally:
        stop_processes([server])


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench agent", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--rounds", type=int, default=7, help="agents, one after the other")
    parser.add_argument("--rows", type=int, default=1_000_000, help="rows of the table")
    options = parser.parse_args()
    if min(options.rounds, options.rows) < 1:
        parser.error("--rounds and --rows must be at least 1")
    load, taken = os.getloadavg()[0], defaultdict[str, list[float]](list)
    with short_folder() as place:
        member = Organization("clinic.example", place / "clinic")
        try:
            found_coalition(member)
            file = make_table(member, options.rows)
            size = file.stat().st_size
            for number in range(options.rounds):
                one_round(member, f"a{number}", file, taken)
        finally:
            member.kill()
    median = {name: statistics.median(values) for name, values in taken.items()}
    figures = [
        *(
            figure(f"{what}_p50", median[what], "s", median[f"{what}_alone"])
            for what in ("first", "further", "make", "after_make")
        ),
        *(figure(f"{what}_peak", max(taken[f"{what}_mb"]), "MB", None) for what in ("runner", "sandbox")),
        figure("file", size / 1e6, "MB", None),
    ]
    described = machine(load, options.rounds, taken) | {"duckdb": duckdb.__version__}
    if not options.json:
        print(lines(figures))
    print(json.dumps({"bench": "agent", "rows": options.rows, "machine": described, "figures": figures}))


if __name__ == "__main__":
    main()
