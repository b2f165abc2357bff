"""Makes `study.tar.xz`: a clinic with rule lines, a practice with the proposed rules, and an institute that pools.

It uses the functions of the first release. It runs in the checkout of this release, with its environment, and makes
everything in /tmp/clinic:

    .venv/bin/python -P .../make_study.py
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import tarfile
import time
from pathlib import Path
from typing import Any

import pandas as pd

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "b058463"))

from make_study import STUDY, Pipeline, comity, end, kept, start  # noqa: E402  found by the line above

HOMES = {"clinic": 14017, "practice": 14018, "institute": 14019}
SITES, EXPORTS = ("clinic", "practice"), ("partner_export", "registry_export")
LINES = {
    "partner_export": """
mask = { email = "hidden" }
pseudonymize = ["patient_id"]
generalize = { born = "year" }
without_listed = { patient_id = "withdrawals" }
without_flagged = ["refused"]
drop = ["refused"]""",
    "registry_export": """
columns = { email = "personal", ward = "plain", days = "plain" }
mask = { email = "hidden" }""",
}
"""The lines that the clinic adds to the proposed entries."""
STUDY_POLICY = """
rules = "study.cedar"
purposes = [{ name = "operations" }]

[[tables]]
name = "visits"
person = "patient_id"
keys = { ward = "text", age = "integer" }
measures = { days = { type = "integer", bins = [3, 6, 9] } }
"""
STUDY_RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""
FIGURES = "count(DISTINCT patient_id) AS patients, avg(days) AS days"
QUESTIONS = (
    f"SELECT ward, {FIGURES} FROM visits GROUP BY ALL",
    f"SELECT ward, {FIGURES} FROM visits WHERE age < 90 GROUP BY ALL",
)
"""Each site has one patient over 90. So its memory of the first answer holds back a part of the second."""
SHARED, LONG = ("--coalition", "study"), ("--days", 3650)
LOOKED_AT = (
    "coalition list",
    "lineage show partner_export",
    "lineage show registry_export",
    "verify export.bundle --roots own-roots.toml",
    "verify wards.proof --roots study-roots.toml",
    "verify first-report --roots study-roots.toml",
    "verify short-report --roots study-roots.toml",
    "verify short-report --after first-report --roots study-roots.toml",
)
"""Commands that say the same to whoever looks later."""


def make_homes() -> None:
    """Without a terminal, `comity init` proposes rules for each project."""
    for home, port in HOMES.items():
        project, listen = STUDY / f"{home}-project", ("--listen", f"127.0.0.1:{port}")
        if home in SITES:
            project.mkdir()
            shutil.copy(HERE / "definitions.py", project)
            comity("init", f"{home}.example", *listen, "--dagster", project, home=home)
        else:
            comity("node", "init", "--member", f"{home}.example", *listen, "--purpose", "operations", home)
    comity("coalition", "roots", "--out", "own-roots.toml")


def add_lines() -> None:
    file = STUDY / "clinic-project/comity/policy.toml"
    text = file.read_text()
    for asset, lines in LINES.items():
        entry = f'pattern = "*/{asset}"\ndata_class = "outgoing"'
        assert entry in text
        text = text.replace(entry, entry + lines)
    file.write_text(text)
    comity("policy", "publish", "--policy", file, "--yes")


def export(home: str) -> dict[str, Any]:
    """Run a site's project. Returns the values of its exports."""
    project = STUDY / f"{home}-project"
    with contextlib.chdir(project):
        pipeline = Pipeline(project / "definitions.py", STUDY, home)
        assert pipeline.run("withdrawals", "patients", *EXPORTS).success
    return {name: pd.read_parquet(project / f"tables/{name}.parquet").to_dict("list") for name in EXPORTS}


def found_study() -> None:
    (STUDY / "study.toml").write_text(STUDY_POLICY)
    (STUDY / "study.cedar").write_text(STUDY_RULES)
    cards = [word for home in HOMES for word in ("--card", f"{home}/card.toml")]
    rules = ("--taxonomy", "clinic-project/comity/taxonomy.toml", "--policy", "study.toml")
    comity("coalition", "new", "--name", "study", *cards, *rules, "--out", "founding.toml")
    for home in ("practice", "institute"):
        comity("coalition", "sign", "founding.toml", "--yes", *LONG, home=home)
    for home in HOMES:
        comity("coalition", "join", "founding.toml", home=home)
    comity("coalition", "roots", *SHARED, "--out", "study-roots.toml")


def offer() -> None:
    steps = ("--subject", "automation/steps", "--kind", "automation", "--node-key", "--class", "data-steward")
    for home in HOMES:
        comity("node", "status", "--until", "all", *SHARED, home=home)
        comity("credential", "issue", *steps, *LONG, *SHARED, home=home)
    for home in SITES:
        rows = [
            f"{home}-{number},{('north', 'south')[number % 2]},{30 + number if number else 95},{1 + number % 11}"
            for number in range(40)
        ]
        (STUDY / f"{home}-visits.csv").write_text("\n".join(["patient_id,ward,age,days", *rows, ""]))
        comity("offer", f"{home}-visits.csv", "--as", "visits", *LONG, home=home)


def ask(sql: str, *options: str) -> Any:
    return comity("pool", sql, "--wait", 60, *options, home="institute")


def main() -> None:
    shutil.rmtree(STUDY, ignore_errors=True)
    STUDY.mkdir()
    make_homes()
    found_study()
    nodes = [start(home) for home in HOMES]
    try:
        add_lines()
        tables = {home: export(home) for home in SITES}
        comity("lineage", "export", "partner_export", "--out", "export.bundle")
        offer()
        answers = {QUESTIONS[0]: ask(QUESTIONS[0], "--proof", "wards.proof")}
        comity("audit", *SHARED, "--out", "first-report")
        answers[QUESTIONS[1]] = ask(QUESTIONS[1])
        comity("audit", *SHARED, "--after", "first-report", "--out", "short-report")
        looked = {words: comity(*words.split()) for words in LOOKED_AT}
    finally:
        end(*nodes)
    made = {"at": int(time.time()), "ids": {}, "steps": {}, "said": looked}
    (STUDY / "made.json").write_text(json.dumps(made | {"tables": tables, "answers": answers}))
    for home in SITES:
        # These files name the folder of the environment.
        shutil.rmtree(STUDY / f"{home}-project/__pycache__", ignore_errors=True)
        (STUDY / home / "comity-node.service").unlink()
    with tarfile.open(HERE / "study.tar.xz", "w:xz", preset=9) as archive:
        archive.add(STUDY, ".", filter=kept)


if __name__ == "__main__":
    main()
