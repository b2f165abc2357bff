"""Create `study.tar.xz`: a checked share, inspections, a blocked step, dbt relations, a backup, and reports.

The clinic and its partner use the Dagster projects of the study for 0.6.0. Run this script in a checkout of 0.7.0, with
that checkout's environment and dbt-duckdb. It works in /tmp/clinic:

    .venv/bin/python -P .../make_study.py
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import time
from dataclasses import replace
from pathlib import Path

import pandas as pd

from comity.node.node_dir.config import read_config, write_config

HERE = Path(__file__).parent
PREVIOUS = runpy.run_path(str(HERE.parent / "a5fcb494/make_study.py"))

from make_study import STUDY, Pipeline, comity, end, kept, start  # noqa: E402  found by the line above

PROJECT, TABLES, DBT_PROJECT = PREVIOUS["PROJECT"], PREVIOUS["TABLES"], STUDY / "shop-project"
DBT_RULES = 'keep = ["id", "region", "orders"]\nmask = { email = "hidden" }\n'
STABLE_COMMANDS = (
    "coalition list",
    "lineage show registry_export",
    "lineage show ward_export",
    "lineage show partner_export --coalition study",
    "verify registry_export.bundle --roots own-roots.toml",
    "verify own-report --roots own-roots.toml",
    "verify study-report --roots study-roots.toml",
)
"""Commands whose output must be the same in later releases."""


def require_full_share_check() -> None:
    file = STUDY / "clinic/node.toml"
    write_config(file, replace(read_config(file), check_shares="required", workers_listen=""), replace=True)


def inspect_and_block() -> None:
    """Adopt and inspect an export, and run a step that fails its PII scan."""
    patients = pd.read_parquet(TABLES / "patients.parquet")
    patients[["ward", "days"]].to_parquet(TABLES / "ward_export.parquet", index=False)
    definitions = ("--file", PROJECT / "definitions.py")
    comity("adopt", "key:ward_export", *definitions)
    comity("inspect", "key:ward_export", *definitions)
    with contextlib.chdir(PROJECT):
        assert not Pipeline(PROJECT / "definitions.py", STUDY).run("tickets_export").success


def run_in_dbt_project(*arguments: str) -> None:
    program = str(Path(sys.executable).with_name("comity"))
    environment = os.environ | {"COMITY_HOME": str(STUDY / "shop")}
    subprocess.run([program, *arguments], cwd=DBT_PROJECT, env=environment, check=True)


def build_dbt_export() -> None:
    """Build the masked export of `examples/dbt-command`, on a node of its own."""
    shutil.copytree("examples/dbt-command", DBT_PROJECT, ignore=shutil.ignore_patterns("run.sh"))
    run_in_dbt_project("init", "shop.example", "--closed", "--address", "none")
    policy, entry = DBT_PROJECT / "comity/policy.toml", 'pattern = "*/repeat_buyers"\n'
    policy.write_text(policy.read_text().replace(entry, entry + DBT_RULES))
    node = start("shop")
    try:
        run_in_dbt_project("policy", "publish", "--yes")
        run_in_dbt_project("dbt", "build")
    finally:
        end(node)


def main() -> None:
    shutil.rmtree(STUDY, ignore_errors=True)
    STUDY.mkdir()
    build_dbt_export()
    PREVIOUS["create_nodes"]()
    require_full_share_check()
    PREVIOUS["create_coalition"]()
    nodes = [start(home) for home in PREVIOUS["PORTS"]]
    try:
        PREVIOUS["issue_credentials_and_publish_policy"]()
        tables = PREVIOUS["export_and_share"]()
        inspect_and_block()
        comity("lineage", "export", "registry_export", "--out", "registry_export.bundle")
        comity("audit", "--coalition", "clinic.example", "--out", "own-report")
        comity("audit", "--coalition", "study", "--out", "study-report")
        comity("node", "backup", "clinic.backup")
        outputs = {command: comity(*command.split()) for command in STABLE_COMMANDS}
    finally:
        end(*nodes)
    made = {"at": int(time.time()), "ids": {}, "steps": {}, "said": outputs, "tables": tables}
    (STUDY / "made.json").write_text(json.dumps(made))
    # These files contain the path of the Python environment.
    for folder in (PROJECT / "__pycache__", DBT_PROJECT / "target", DBT_PROJECT / "logs"):
        shutil.rmtree(folder, ignore_errors=True)
    for unit in STUDY.glob("*/comity-node.service"):
        unit.unlink()
    with tarfile.open(HERE / "study.tar.xz", "w:xz", preset=9) as archive:
        archive.add(STUDY, ".", filter=kept)


if __name__ == "__main__":
    main()
