"""Measure the CPU time that Comity adds to a large dbt project. Governed and plain commands alternate.

Both projects have small DuckDB tables, each with its own SQL and documented columns. In the `simple` project, twenty
rules withhold nothing. In the `personal` project, a personal column passes through three layers of 20-column models,
under the policy that `comity init --closed` proposes, and is withheld from three exports.

`build` is the whole command `dagster asset materialize`, including the step's process and dbt. `load` is
`dagster asset list`, which only loads the definitions. `command` compares `comity dbt build` with `dbt build`, without
Dagster, and derives a fixed cost and a cost per model. Governed times include the CPU time of the node. The plain
project does not import Comity. The first round creates the tables, and is not counted.

Nothing uses the network. `dagster-dbt` normally runs `dbt --version`, which checks online for updates, so the benchmark
supplies the version instead. This favors the plain build, because a governed step never runs that command.
"""

# ruff: noqa: S608  # the SQL is generated from constants
from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from importlib.metadata import version
from itertools import product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import dagster as dg
import duckdb

from benches.bridge import Coalition, build_overhead_metrics
from benches.bridge_job import COLUMNS, PURPOSE
from benches.cost import create_code_location, format_results_table
from benches.dbt_layers import DERIVED_COLUMN, EXPORTS, MODELS_MIN, add_allowlists, iter_layered_models
from benches.figures import describe_machine
from benches.grow import read_process_cpu_s
from comity.dagster_bridge.gate.governed_step import BOUND, CONTENT
from comity.node.client.version_responses import DbtReport
from in_process_nodes import create_short_temp_dir

ROWS: Final = 100
"""The number of rows in each model. Small tables are the worst case for the overhead that every model pays."""
DEPENDENTS_PER_MODEL: Final = 5
"""The number of downstream models that read each model."""
DEFAULT_SIZES: Final = {"simple": (1, 100, 1_000), "personal": (300,)}
COMMANDS: Final = {
    "load": ("dagster", "asset", "list", "-f", "definitions.py"),
    "build": ("dagster", "asset", "materialize", "-f", "definitions.py", "--select", "*"),
    "command": ("dbt", "build", "--project-dir", "study", "--profiles-dir", "study"),
}
DBT_PROJECT: Final = """\
name: study
profile: study
flags: {send_anonymous_usage_stats: false}
models: {study: {+schema: plain, +materialized: table}}
"""
DEFINITIONS: Final = f"""\
from pathlib import Path

import dagster as dg
from dagster_dbt import DbtCliResource, dbt_assets
from packaging.version import Version

DbtCliResource._cli_version = property(lambda _: Version("{version("dbt-core")}"))
project = Path(__file__).parent / "study"


@dbt_assets(manifest=project / "target" / "manifest.json")
def study(context: dg.AssetExecutionContext, dbt: DbtCliResource):
    yield from dbt.cli(["build"], context=context).stream()


defs = dg.Definitions(assets=[study], resources={{"dbt": DbtCliResource(project, dbt_executable="dbt")}})
"""
GOVERN_CALL: Final = """
from comity.dagster_bridge import govern

defs = govern(defs, {options})
"""


class RunningNode(NamedTuple):
    pid: int
    home: Path
    purpose: str


def _iter_simple_models(models: int, rows: int) -> Iterator[tuple[str, str, list[str]]]:
    columns = ", ".join(f"range as {name}" for name in COLUMNS)
    yield "small_0", f"select {columns} from range({rows})", list(COLUMNS)
    first, *others = COLUMNS
    for number in range(1, models):
        parent = f"{{{{ ref('small_{(number - 1) // DEPENDENTS_PER_MODEL}') }}}}"
        sql = f"select {first} + {number} as {first}, {', '.join(others)} from {parent}"
        yield f"small_{number}", sql, list(COLUMNS)


def _iter_project_files(database: Path, shape: str, models: int) -> Iterator[tuple[str, str]]:
    target = {"type": "duckdb", "path": str(database), "threads": 2}
    is_simple = shape == "simple"
    # A custom schema would become part of each asset's name.
    yield "dbt_project.yml", DBT_PROJECT if is_simple else DBT_PROJECT.replace("+schema: plain, ", "")
    yield "profiles.yml", json.dumps({"study": {"target": "dev", "outputs": {"dev": target}}})
    schema = ["models:\n"]
    for model, sql, columns in (_iter_simple_models if is_simple else iter_layered_models)(models, ROWS):
        yield f"models/{model}.sql", sql
        schema.append(f"  - name: {model}\n    columns:\n")
        schema += (f"      - name: {name}\n        description: The {name}.\n" for name in columns)
    yield "models/schema.yml", "".join(schema)


def create_project(folder: Path, shape: str, models: int) -> Path:
    """Create a Dagster code location with a dbt project, and parse it so that builds can reuse the partial parse."""
    project = create_code_location(folder, DEFINITIONS) / "study"
    (project / "models").mkdir(parents=True)
    for name, text in _iter_project_files(project / "study.duckdb", shape, models):
        (project / name).write_text(text)
    run_command(folder, ("dbt", "parse", "--project-dir", str(project), "--profiles-dir", str(project)))
    return folder


def run_command(folder: Path, command: Sequence[str]) -> str:
    """Run a command in a code location, and return its output."""
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith(("COMITY_", "DBT_"))},
        "DAGSTER_HOME": str(folder / "dagster_home"),
        "DBT_SEND_ANONYMOUS_USAGE_STATS": "false",
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "PYTHONPATH": "",
    }
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        output = result.stdout[-4000:] + result.stderr[-4000:]
        raise SystemExit(f"`{' '.join(command)}` failed in the {folder.name} project:\n{output}")
    return result.stdout


def run_comity(folder: Path, *arguments: str) -> str:
    """Run a `comity` command in a code location, using the node directory next to that location."""
    return run_command(folder, ("comity", *arguments, "--home", str(folder.with_name("node"))))


def measure_command(folder: Path, command: Sequence[str]) -> tuple[float, float, str]:
    """Run a command, and return its elapsed seconds, the CPU seconds of all its processes, and its output."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    began = time.perf_counter()
    output = run_command(folder, command)
    elapsed_s = time.perf_counter() - began
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return elapsed_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime, output


def require_hashed_records(folder: Path, models: int) -> None:
    """Exit unless the latest run recorded every model with a content hash, so that skipped work can't look fast."""
    with dg.DagsterInstance.from_config(str(folder / "dagster_home")) as instance:
        run_id = instance.get_runs(limit=1)[0].run_id
        events = instance.all_logs(run_id, of_type=dg.DagsterEventType.ASSET_MATERIALIZATION)
    built = [event.asset_materialization for event in events if event.asset_materialization]
    hashed = sum(model.metadata.get(CONTENT) == dg.MetadataValue.text(BOUND) for model in built)
    if hashed != models:
        raise SystemExit(f"Only {hashed} of {models} models were recorded with a content hash.")


def require_recorded_models(report: DbtReport, models: int) -> None:
    if (recorded := sum(bool(model["record"]) for model in report["models"].values())) != models:
        raise SystemExit(f"Only {recorded} of {models} models were recorded.")


def estimate_command_costs(times: dict[str, list[float]], sizes: Sequence[int]) -> dict[str, float]:
    """Return the CPU time that `comity dbt` adds per command and per model, from the smallest and largest project."""
    small = min(sizes)
    large = max(sizes)
    if small == large or f"command_{small}_cpu_plain" not in times:
        return {}
    added = {
        size: median(times[f"command_{size}_cpu_governed"]) - median(times[f"command_{size}_cpu_plain"])
        for size in (small, large)
    }
    per_model = (added[large] - added[small]) / (large - small)
    return {
        "fixed_s": round(added[small] - small * per_model, 2),
        "per_model_ms": round(1_000 * per_model, 1),
    }


def require_withheld_class(folder: Path) -> None:
    """Exit unless the renamed column is recorded as personal in the exports' marts, and is absent from the exports."""
    with duckdb.connect(folder / "study" / "study.duckdb", read_only=True) as database:
        for number, export in enumerate(EXPORTS):
            mart = f"mart_{number}"
            explanation = run_comity(folder, "why", f"{mart}.{DERIVED_COLUMN}")
            if "has the class personal, inherited from" not in explanation:
                raise SystemExit(f"{mart}.{DERIVED_COLUMN} was recorded without the class personal.")
            expected = database.sql(f"select * exclude ({DERIVED_COLUMN}) from {mart} order by id").fetchall()
            if database.sql(f"from {export} order by id").fetchall() != expected:
                raise SystemExit(f"{export} should contain all of {mart} except the column {DERIVED_COLUMN}.")


@contextmanager
def govern_with_fixed_rules(folder: Path) -> Generator[RunningNode]:
    """Govern a code location with twenty rules that withhold nothing, and yield its node."""
    with closing(Coalition(folder.parent, 1)) as coalition:
        coalition.start()
        coalition.issue_automation_credential(home := coalition.homes[0])
        options = f"home={str(home.path)!r}, purpose={PURPOSE!r}"
        (folder / "definitions.py").write_text(DEFINITIONS + GOVERN_CALL.format(options=options))
        yield RunningNode(coalition.pids[0], home.path, PURPOSE)


@contextmanager
def govern_with_proposed_policy(folder: Path) -> Generator[RunningNode]:
    """Govern a code location as docs/dbt.md describes, and yield its node."""
    run_comity(folder, "init", "clinic.example", "--closed", "--address", "none")
    add_allowlists(folder / "comity" / "policy.toml")
    started = run_comity(folder, "node", "start", "--detach", "--json")
    try:
        run_comity(folder, "policy", "publish", "--yes")
        options = f"home={str(folder.with_name('node'))!r}"
        (folder / "definitions.py").write_text(DEFINITIONS + GOVERN_CALL.format(options=options))
        yield RunningNode(json.loads(started)["pid"], folder.with_name("node"), "")
    finally:
        run_comity(folder, "node", "stop")


def measure_project(shape: str, models: int, rows: Sequence[str], rounds: int) -> dict[str, list[float]]:
    """Alternate between governed and plain commands on a new project and node, and return the seconds of each."""
    times = defaultdict[str, list[float]](list)
    is_simple = shape == "simple"
    govern = govern_with_fixed_rules if is_simple else govern_with_proposed_policy
    label = str(models) if is_simple else f"{shape}_{models}"
    with (
        create_short_temp_dir() as folder,
        govern(create_project(folder / "governed", shape, models)) as node,
    ):
        create_project(folder / "plain", shape, models)
        for row, number in product(rows, range(rounds + 1)):
            # Reverse the order in every other round, so that neither variant always runs first.
            for kind in sorted(("governed", "plain"), reverse=number % 2 == 1):
                node_before = read_process_cpu_s(node.pid)
                command = COMMANDS[row]
                if (row, kind) == ("command", "governed"):
                    command = (
                        "comity",
                        "dbt",
                        "--json",
                        f"--home={node.home}",
                        f"--purpose={node.purpose}",
                        *command[1:],
                    )
                elapsed_s, cpu, output = measure_command(folder / kind, command)
                if kind == "governed":
                    if row == "build":
                        require_hashed_records(folder / kind, models)
                    elif row == "command":
                        require_recorded_models(json.loads(output), models)
                    cpu += read_process_cpu_s(node.pid) - node_before
                print(
                    f"  {row} {shape}, {models} models, {kind}, {number} of {rounds}: {cpu:.1f} s",
                    file=sys.stderr,
                )
                if number:
                    times[f"{row}_{label}_cpu_{kind}"].append(cpu)
                    times[f"{row}_{label}_{kind}"].append(elapsed_s)
        if not is_simple and set(rows) != {"load"}:
            require_withheld_class(folder / "governed")
    return times


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench dbt", description=__doc__)
    parser.add_argument("--json", action="store_true", help="only the JSON line")
    parser.add_argument("--projects", nargs="+", choices=DEFAULT_SIZES, default=list(DEFAULT_SIZES))
    parser.add_argument("--models", nargs="+", type=int, help=f"the project sizes (default: {DEFAULT_SIZES})")
    parser.add_argument("--rows", nargs="+", choices=COMMANDS, default=list(COMMANDS), help="what to measure")
    parser.add_argument("--rounds", type=int, default=5, help="whole commands of each kind")
    options = parser.parse_args(arguments)
    if "personal" in options.projects and options.models and min(options.models) < MODELS_MIN:
        parser.error(f"The personal project needs at least {MODELS_MIN} models.")
    load = os.getloadavg()[0]
    times: dict[str, list[float]] = {}
    for shape in options.projects:
        for models in options.models or DEFAULT_SIZES[shape]:
            times |= measure_project(shape, models, options.rows, options.rounds)
    metrics = build_overhead_metrics(times)
    machine_info = describe_machine(load, options.rounds, times)
    costs = estimate_command_costs(times, options.models or DEFAULT_SIZES["simple"])
    if not options.json:
        print(format_results_table(metrics, times))
        if costs:
            print("comity dbt adds {fixed_s} s of CPU time, and {per_model_ms} ms per model".format(**costs))
        print(f"load: {machine_info['load_before']} before, {machine_info['load_after']} after")
    print(json.dumps({"bench": "dbt", "machine": machine_info, "figures": metrics, "command": costs}))


if __name__ == "__main__":
    main()
