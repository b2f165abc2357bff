"""Create `study.tar.xz`: adopted tables, an opt-out list, a trusted workload, a share, a backup, and reports.

Run this script in a checkout of 0.6.0, with that checkout's environment. It works in /tmp/clinic:

    .venv/bin/python -P .../make_study.py
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import tarfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd

from comity.node.node_dir.config import read_config, write_config

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "b058463"))

from make_study import STUDY, Pipeline, comity, end, kept, start  # noqa: E402  found by the line above

from workload_issuer import run_workload_issuer  # noqa: E402  `make_study` adds its directory to the path

PORTS, WORKERS_PORT = {"clinic": 14017, "institute": 14018}, 14019
PROJECT, TABLES = STUDY / "project", STUDY / "clinic-tables"
ADOPTED = ("contacts", "ward_export", "tickets_export")
OWN_POLICY = """
name = "main"
rules = "policy.cedar"
purposes = [{ name = "operations" }]
closed = ["outgoing"]

[column_classes]
personal = ["email"]

[[assets]]
pattern = "*/registry_export"
data_class = "outgoing"
keep = ["patient_id", "ward", "days"]
without_listed = { patient_id = "opt_outs" }

[[assets]]
pattern = "*/partner_export"
data_class = "outgoing"
keep = ["ward", "days"]

[[assets]]
pattern = "*/ward_export"
data_class = "outgoing"
keep = ["ward", "days"]

[[assets]]
pattern = "*/tickets_export"
data_class = "outgoing"
keep = ["ward", "notes"]

[[assets]]
pattern = "*/**"
data_class = "internal"
"""
STUDY_POLICY = """
rules = "study.cedar"
purposes = [{ name = "operations" }]
closed = ["outgoing"]
assets = [
    { pattern = "*/partner_export", data_class = "outgoing", keep = ["ward", "days"] },
    { pattern = "*/survival", data_class = "internal" },
]
"""
STUDY_RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""
IN_STUDY, TEN_YEARS = ("--coalition", "study"), ("--days", 3650)
STABLE_COMMANDS = (
    "coalition list",
    "credential list --coalition study",
    "worker list",
    "lineage show registry_export",
    "lineage show contacts",
    "lineage show tickets_export",
    "lineage show partner_export --coalition study",
    "verify registry_export.bundle --roots own-roots.toml",
    "verify ward_export.bundle --roots own-roots.toml",
    "verify nightly_counts.bundle --roots own-roots.toml",
    "verify own-report --roots own-roots.toml",
    "verify study-report --roots study-roots.toml",
)
"""Commands whose output must be the same in later releases."""


def create_nodes() -> None:
    PROJECT.mkdir()
    shutil.copy(HERE / "definitions.py", PROJECT)
    clinic, institute = (("--listen", f"127.0.0.1:{port}") for port in PORTS.values())
    comity("init", "clinic.example", *clinic, "--dagster", PROJECT, "--closed")
    comity(
        "node", "init", "--member", "institute.example", *institute, "--purpose", "operations", "institute"
    )
    comity("coalition", "roots", "--out", "own-roots.toml")
    file = STUDY / "clinic/node.toml"
    write_config(file, replace(read_config(file), workers_listen=f"127.0.0.1:{WORKERS_PORT}"), replace=True)


def create_coalition() -> None:
    (STUDY / "study.toml").write_text(STUDY_POLICY)
    (STUDY / "study.cedar").write_text(STUDY_RULES)
    cards = [argument for home in PORTS for argument in ("--card", f"{home}/card.toml")]
    rules = ("--taxonomy", "project/comity/taxonomy.toml", "--policy", "study.toml")
    comity("coalition", "new", "--name", "study", *cards, *rules, "--out", "founding.toml")
    comity("coalition", "sign", "founding.toml", "--yes", *TEN_YEARS, home="institute")
    for home in PORTS:
        comity("coalition", "join", "founding.toml", home=home)
    comity("coalition", "roots", *IN_STUDY, "--out", "study-roots.toml")


def issue_credentials_and_publish_policy() -> None:
    steps = ("--subject", "automation/steps", "--kind", "automation", "--node-key", "--class", "data-steward")
    for home in PORTS:
        comity("node", "status", "--until", "all", *IN_STUDY, home=home)
        comity("credential", "issue", *steps, *TEN_YEARS, *IN_STUDY, home=home)
    (PROJECT / "comity/policy.toml").write_text(OWN_POLICY)
    comity("policy", "publish", "--policy", PROJECT / "comity/policy.toml", "--yes")


def export_and_share() -> dict[str, Any]:
    """Materialize the clinic's governed exports, and fetch its share at the institute. Return the tables' values."""
    comity("share", "partner_export", "--to", "institute.example")
    with contextlib.chdir(PROJECT):
        clinic = Pipeline(PROJECT / "definitions.py", STUDY)
        assert clinic.run("opt_outs", "patients", "registry_export", "partner_export").success
    shutil.copy(HERE / "definitions.py", STUDY)
    with contextlib.chdir(STUDY):
        institute = Pipeline(STUDY / "definitions.py", STUDY, "institute")
        assert institute.run("survival").success
    export = pd.read_parquet(TABLES / "registry_export.parquet").to_dict("list")
    assert len(export["patient_id"]) == 20
    return {"export": export, "fetched": institute.names["READ"]}


def adopt_tables() -> dict[str, Any]:
    """Write three derived tables without Comity, and adopt them. Return the values that a step then reads."""
    patients = pd.read_parquet(TABLES / "patients.parquet")
    tables = {
        "contacts": patients[["email", "ward"]],
        "ward_export": patients[["ward", "days"]],
        "tickets_export": patients[["ward"]].assign(notes="Please reply to " + patients["email"]),
    }
    for name in ADOPTED:
        tables[name].to_parquet(TABLES / f"{name}.parquet", index=False)
    report = comity(
        "adopt", " or ".join(f"key:{name}" for name in ADOPTED), "--file", PROJECT / "definitions.py"
    )
    assert len(report["adopted"]) == len(ADOPTED), report
    with contextlib.chdir(PROJECT):
        clinic = Pipeline(PROJECT / "definitions.py", STUDY)
        assert clinic.run("overview").success
    return {"adopted": clinic.names["READ"]}


def run_as_workload() -> None:
    """Trust a workload, and materialize an asset with its platform's token."""
    with run_workload_issuer() as issuer, contextlib.chdir(PROJECT):
        terms = (
            "--issuer",
            issuer.url,
            "--subject",
            "runs",
            "--launcher",
            "launcher",
            "--class",
            "production",
        )
        trusted = comity("worker", "trust", "prod", *terms, "--asset", "nightly_counts", *TEN_YEARS)
        token = STUDY / "workload.token"
        token.write_text(issuer.issue("runs", trusted["audience"]))
        variables = trusted["variables"] | {"COMITY_TOKEN": f"file:{token}", "COMITY_HOME": ""}
        assert Pipeline(PROJECT / "definitions.py", STUDY, **variables).run("nightly_counts").success
        token.unlink()


def main() -> None:
    shutil.rmtree(STUDY, ignore_errors=True)
    STUDY.mkdir()
    create_nodes()
    create_coalition()
    nodes = [start(home) for home in PORTS]
    try:
        issue_credentials_and_publish_policy()
        tables = export_and_share() | adopt_tables()
        run_as_workload()
        for asset in ("registry_export", "ward_export", "nightly_counts"):
            comity("lineage", "export", asset, "--out", f"{asset}.bundle")
        own = next(row["name"] for row in comity("coalition", "list") if row["name"] != "study")
        comity("audit", "--coalition", own, "--out", "own-report")
        comity("audit", *IN_STUDY, "--out", "study-report")
        comity("node", "backup", "clinic.backup")
        outputs = {command: comity(*command.split()) for command in STABLE_COMMANDS}
        assert outputs["verify nightly_counts.bundle --roots own-roots.toml"]["workloads"]
    finally:
        end(*nodes)
    made = {"at": int(time.time()), "ids": {}, "steps": {}, "said": outputs, "tables": tables}
    (STUDY / "made.json").write_text(json.dumps(made))
    # These files contain the path of the Python environment.
    shutil.rmtree(PROJECT / "__pycache__", ignore_errors=True)
    (STUDY / "clinic/comity-node.service").unlink(missing_ok=True)
    with tarfile.open(HERE / "study.tar.xz", "w:xz", preset=9) as archive:
        archive.add(STUDY, ".", filter=kept)


if __name__ == "__main__":
    main()
