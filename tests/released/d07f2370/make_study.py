"""Makes `study.tar.xz`: a study with logs, sealed versions and a waiting result, and an alliance with a voucher.

It uses the functions of the first release. It runs in the checkout of this release, with its environment, and makes
everything in /tmp/clinic:

    .venv/bin/python -P .../make_study.py
"""

from __future__ import annotations

import json
import runpy
import shutil
import sys
import tarfile
import time
from pathlib import Path

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE.parent / "b058463"))

from make_study import STUDY, comity, end, kept, start  # noqa: E402  found by the line above

PERMITS = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
"""
FILES = {
    "taxonomy.toml": """
classes = [{ name = "data-steward", weight = 600000 }, { name = "officer", weight = 800000 }]
""",
    "study.toml": """
rules = "study.cedar"
sealed = ["health"]
purposes = [{ name = "operations" }]
assets = [
    { pattern = "*/patients", data_class = "health" },
    { pattern = "*/released", data_class = "health" },
    { pattern = "*/pooled", data_class = "health" },
    { pattern = "*/counts", data_class = "counts" },
    { pattern = "*/totals", data_class = "counts" },
    { pattern = "*/enrolment", data_class = "open" },
    { pattern = "*/pool", data_class = "open" },
]
releases = [
    { data_class = "health", recipients = ["*"] },
    { data_class = "open", recipients = ["*"] },
    { data_class = "counts", recipients = ["*"], approvals = ["officer"], each_version = true },
]
""",
    "study.cedar": PERMITS,
    "alliance.toml": """
rules = "alliance.cedar"
purposes = [{ name = "operations" }]
assets = [{ pattern = "*/regional", data_class = "pooled" }, { pattern = "*/national", data_class = "pooled" }]
recognises = [{ roots = "study-roots.toml", tier = 1, classes = { open = "pooled" } }]
""",
    "alliance.cedar": PERMITS
    + """
@id("admitted") @mode("defer") @reason("not_admitted") @needs("voucher")
forbid(principal, action == Action::"materialize", resource in DataClass::"pooled") unless { context.input_vouched };
""",
}
TABLES = {
    "patients": {"name": ["Ada", "Bo", "Cy"], "days": [306, 455, 210]},
    "counts": {"ward": ["north", "south"], "patients": [17, 23]},
    "enrolment": {"month": ["2026-10"], "enrolled": [40]},
}
SHARED, ALLIANCE = ("--coalition", "study"), ("--coalition", "alliance")
LONG = ("--days", 3650)
LOOKED_AT = (
    "coalition list",
    "decision list --coalition study",
    "lineage show released --coalition study",
    "lineage show regional --coalition alliance",
    "release list --coalition study",
    "verify regional.bundle --roots alliance-roots.toml",
    "verify study-report --roots study-roots.toml",
    "verify alliance-report --roots alliance-roots.toml",
)
"""Commands that say the same to whoever looks later."""


def found(name: str, partner: str) -> str:
    """A coalition of the clinic and one partner. Returns its id."""
    cards = ("--card", "clinic/card.toml", "--card", f"{partner}/card.toml")
    rules = ("--taxonomy", "taxonomy.toml", "--policy", f"{name}.toml")
    file = f"{name}-founding.toml"
    comity("coalition", "new", "--name", name, *cards, *rules, "--out", file)
    comity("coalition", "sign", file, "--yes", *LONG, home=partner)
    comity("coalition", "join", file, home=partner)
    joined = comity("coalition", "join", file)
    comity("coalition", "roots", "--coalition", name, "--out", f"{name}-roots.toml")
    return str(joined["coalition"])


def give_authority(alliance: str) -> dict[str, str]:
    steps = ("--subject", "automation/steps", "--kind", "automation", "--node-key", "--class", "data-steward")
    for partner, coalition in (("institute", SHARED), ("ministry", ALLIANCE)):
        for home in ("clinic", partner):
            comity("node", "status", "--until", "all", *coalition, home=home)
            comity("credential", "issue", *steps, *LONG, *coalition, home=home)
    crossing = ("--type", "cross", "--to", alliance, "--asset", "*/regional")
    comity("transition", "publish", *crossing, *LONG, home="institute")
    comity("release", "approve", "clinic.example/regional", "--to", "*", *LONG, home="institute")
    comity("key", "new", "officer.pem")
    person = ("--subject", "operator/officer", "--kind", "person", "--public", "officer.pub.json")
    approves = ("--action", "approve", "--class", "officer", "--asset", "*/**")
    return {"officer": comity("credential", "issue", *person, *approves, *LONG, *SHARED)["credential"]}


def work() -> None:
    program = runpy.run_path(str(shutil.copy(HERE / "program.py", STUDY)))
    write, derive = program["write"], program["derive"]
    clinic, institute, ministry = (STUDY / home for home in ("clinic", "institute", "ministry"))
    write(clinic, "patients", TABLES["patients"])
    derive(clinic, "released", "patients")
    assert derive(institute, "pooled", "clinic.example/released") == TABLES["patients"]
    write(clinic, "counts", TABLES["counts"])
    write(institute, "enrolment", TABLES["enrolment"])
    derive(clinic, "pool", "institute.example/enrolment")
    program["carry"](clinic)
    assert derive(ministry, "national", "clinic.example/regional") == TABLES["enrolment"]


def main() -> None:
    shutil.rmtree(STUDY, ignore_errors=True)
    STUDY.mkdir()
    for name, text in FILES.items():
        (STUDY / name).write_text(text)
    homes = {"clinic": 14017, "institute": 14018, "ministry": 14019}
    for home, port in homes.items():
        listen = ("--listen", f"127.0.0.1:{port}")
        comity("node", "init", "--member", f"{home}.example", *listen, "--purpose", "operations", home)
    with (STUDY / "clinic/node.toml").open("a") as settings:
        settings.write('\n[agents]\ndata = ["../clinic-own"]\n')
    found("study", "institute")
    alliance = found("alliance", "ministry")
    nodes = [start(home) for home in homes]
    try:
        ids = give_authority(alliance)
        # The first backup makes the secret for sealing.
        for home in ("clinic", "institute"):
            comity("node", "backup", f"{home}.backup", home=home)
        work()
        comity("lineage", "export", "regional", *ALLIANCE, "--out", "regional.bundle")
        for name, coalition in (("study", SHARED), ("alliance", ALLIANCE)):
            comity("audit", *coalition, "--out", f"{name}-report")
        comity("node", "backup", "clinic.backup", "--force")
        looked = {words: comity(*words.split()) for words in LOOKED_AT}
    finally:
        end(*nodes)
    made = {"at": int(time.time()), "ids": ids, "steps": {}, "said": looked, "tables": TABLES}
    (STUDY / "made.json").write_text(json.dumps(made))
    with tarfile.open(HERE / "study.tar.xz", "w:xz", preset=9) as archive:
        archive.add(STUDY, ".", filter=kept)


if __name__ == "__main__":
    main()
