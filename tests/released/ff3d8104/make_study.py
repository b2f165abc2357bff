"""Create `study.tar.xz`: closed exports, shares, a renewed credential, data cuts, pooled proofs, and reports.

Run this script in a checkout of 0.5.0, with that checkout's environment. It works in /tmp/clinic:

    .venv/bin/python -P .../make_study.py
"""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import pandas as pd

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "b058463"))

from make_study import STUDY, Pipeline, comity, end, kept, start  # noqa: E402  found by the line above

PORTS = {"clinic": 14017, "practice": 14018, "institute": 14019}
PROJECT = STUDY / "project"
ALLOWLISTS = {
    "registry_export": 'keep = ["ward", "days"]\nmask = { email = "hidden" }\nwithhold = ["notes"]',
    "partner_export": 'keep = ["ward", "days"]',
    "daily_export": 'keep = ["ward", "days"]',
}
STUDY_POLICY = """
rules = "study.cedar"
purposes = [{ name = "operations" }]
closed = ["outgoing"]
assets = [
    { pattern = "*/partner_export", data_class = "outgoing", keep = ["ward", "days"] },
    { pattern = "*/daily_export", data_class = "outgoing", keep = ["ward", "days"] },
    { pattern = "*/survival", data_class = "internal" },
    { pattern = "*/all_days", data_class = "internal" },
]

[[tables]]
name = "visits"
person = "patient_id"
keys = { ward = "text", sex = ["female", "male"] }
measures = { days = { type = "integer", bins = [3, 6, 9] } }
"""
STUDY_RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""
TOTAL = "SELECT count(DISTINCT patient_id) AS patients FROM visits"
TABLE_ONE = ("--describe", "visits", "--by", "sex", "--columns", "ward,days")
IN_STUDY, TEN_YEARS = ("--coalition", "study"), ("--days", 3650)
BACKDATED_CLI = """
import runpy
from comity.node.signing import hand
hand.BEFORE_S = 70 * 86_400
runpy.run_module("comity.node.cli", run_name="__main__")
"""
"""Makes a new credential valid since 70 days ago, because `comity renew` skips the first half of a lifetime."""
STABLE_COMMANDS = (
    "coalition list",
    "credential list --coalition study",
    "lineage show registry_export",
    "lineage show partner_export --coalition study",
    "verify export.bundle --roots own-roots.toml",
    "verify table-one.proof --roots study-roots.toml",
    "verify total.proof --roots study-roots.toml",
    "verify partial.proof --roots study-roots.toml",
    "verify own-report --roots own-roots.toml",
    "verify study-report --roots study-roots.toml",
)
"""Commands whose output must be the same in later releases."""


def create_nodes() -> None:
    PROJECT.mkdir()
    shutil.copy(HERE / "definitions.py", PROJECT)
    for home, port in PORTS.items():
        listen = ("--listen", f"127.0.0.1:{port}")
        if home == "clinic":
            comity("init", "clinic.example", *listen, "--dagster", PROJECT, "--closed")
        else:
            comity("node", "init", "--member", f"{home}.example", *listen, "--purpose", "operations", home)
    comity("coalition", "roots", "--out", "own-roots.toml")


def create_coalition() -> None:
    (STUDY / "study.toml").write_text(STUDY_POLICY)
    (STUDY / "study.cedar").write_text(STUDY_RULES)
    cards = [argument for home in PORTS for argument in ("--card", f"{home}/card.toml")]
    rules = ("--taxonomy", "project/comity/taxonomy.toml", "--policy", "study.toml")
    comity("coalition", "new", "--name", "study", *cards, *rules, "--out", "founding.toml")
    for home in ("practice", "institute"):
        comity("coalition", "sign", "founding.toml", "--yes", *TEN_YEARS, home=home)
    for home in PORTS:
        comity("coalition", "join", "founding.toml", home=home)
    comity("coalition", "roots", *IN_STUDY, "--out", "study-roots.toml")


def issue_credentials() -> dict[str, str]:
    """Issue each node's credential, and renew the clinic's. Return the ID of the clinic's original one."""
    steps = ("--subject", "automation/steps", "--kind", "automation", "--node-key", "--class", "data-steward")
    for home in PORTS:
        comity("node", "status", "--until", "all", *IN_STUDY, home=home)
    for home in ("practice", "institute"):
        comity("credential", "issue", *steps, *TEN_YEARS, *IN_STUDY, home=home)
    issue = ("credential", "issue", *steps, "--days", "20", *IN_STUDY, "--home", "clinic", "--json")
    issued = subprocess.check_output([sys.executable, "-P", "-c", BACKDATED_CLI, *issue], cwd=STUDY)
    comity("renew", "--yes")
    assert len(comity("credential", "list", *IN_STUDY, "--member", "clinic.example")) == 2
    return {"original_credential": json.loads(issued)["record"]}


def publish_allowlists() -> None:
    file = PROJECT / "comity/policy.toml"
    text = file.read_text()
    for asset, lines in ALLOWLISTS.items():
        entry = f'pattern = "*/{asset}"\ndata_class = "outgoing"'
        assert entry in text
        text = text.replace(entry, f"{entry}\n{lines}")
    file.write_text(text)
    comity("policy", "publish", "--policy", file, "--yes")


def export_and_share() -> dict[str, Any]:
    """Materialize the clinic's assets, and fetch its shares at the institute. Return the tables' values."""
    comity("share", "partner_export", "--to", "institute.example")
    comity("share", "daily_export")
    with contextlib.chdir(PROJECT):
        clinic = Pipeline(PROJECT / "definitions.py", STUDY)
        assert clinic.run("patients", "registry_export", "partner_export").success
        for day in ("2026-10-01", "2026-10-02"):
            assert clinic.run("daily_export", partition=day).success
    shutil.copy(HERE / "definitions.py", STUDY)
    with contextlib.chdir(STUDY):
        institute = Pipeline(STUDY / "definitions.py", STUDY, "institute")
        assert institute.run("survival", "all_days").success
    export = pd.read_parquet(STUDY / "clinic-tables/registry_export.parquet").to_dict("list")
    return {"export": export, "fetched": institute.names["READ"]}


def offer_data_cuts() -> None:
    """Offer 80 patients at each site, and then add 20 that are not part of the cut."""
    for home in ("clinic", "practice"):
        rows = [
            f"{home}-{n},{('north', 'south')[n % 2]},{('female', 'male')[n // 2 % 2]},{1 + n % 11}\n"
            for n in range(100)
        ]
        file = STUDY / f"{home}-visits.csv"
        file.write_text("".join(["patient_id,ward,sex,days\n", *rows[:80]]))
        comity("offer", file.name, "--as", "visits", "--cut", *TEN_YEARS, home=home)
        file.write_text(file.read_text() + "".join(rows[80:]))


def write_proofs() -> None:
    def pool(*arguments: str, wait_s: int = 60) -> Any:
        return comity("pool", *arguments, "--wait", wait_s, home="institute")

    pool(*TABLE_ONE, "--proof", "table-one.proof")
    total = pool(TOTAL, "--proof", "total.proof")
    assert total["rows"][0]["patients"] == 160
    # This release reuses the question for both sites, and does not list the practice as missing.
    one_site = pool(TOTAL, "--sites", "clinic.example", "--proof", "one-site.proof")
    assert one_site["question"] == total["question"]
    # The institute declines questions about the column that it does not offer.
    comity("offer", "practice-visits.csv", "--as", "visits", "--without", "days", home="institute")
    pool("SELECT count(*), avg(days) FROM visits", "--partial", "--proof", "partial.proof", wait_s=0)
    comity("offer", "--withdraw", "visits", home="institute")


def main() -> None:
    shutil.rmtree(STUDY, ignore_errors=True)
    STUDY.mkdir()
    create_nodes()
    create_coalition()
    nodes = [start(home) for home in PORTS]
    try:
        ids = issue_credentials()
        publish_allowlists()
        offer_data_cuts()
        tables = export_and_share()
        write_proofs()
        comity("lineage", "export", "registry_export", "--out", "export.bundle")
        own = next(row["name"] for row in comity("coalition", "list") if row["name"] != "study")
        comity("audit", "--coalition", own, "--out", "own-report")
        comity("audit", *IN_STUDY, "--out", "study-report")
        outputs = {command: comity(*command.split()) for command in STABLE_COMMANDS}
    finally:
        end(*nodes)
    made = {"at": int(time.time()), "ids": ids, "steps": {}, "said": outputs, "tables": tables}
    (STUDY / "made.json").write_text(json.dumps(made))
    # These files contain the path of the Python environment.
    shutil.rmtree(PROJECT / "__pycache__", ignore_errors=True)
    (STUDY / "clinic/comity-node.service").unlink()
    with tarfile.open(HERE / "study.tar.xz", "w:xz", preset=9) as archive:
        archive.add(STUDY, ".", filter=kept)


if __name__ == "__main__":
    main()
