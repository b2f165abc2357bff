"""An institute and two clinics that pool answers about their visits."""

import itertools
from pathlib import Path

import pandas as pd

from comity.node.node_dir.node_directory import NodeDirectory
from command_line import comity
from studies import INSTITUTE, NORTH, SOUTH, Member, Studies, eventually, policy

TERMS = """
[[tables]]
name = "{}"
person = "patient_id"
keys = {{ ward = "text", sex = ["female", "male"], age = "integer" }}
measures = {{ days = {{ type = "integer", bins = [3, 6, 9] }} }}
"""
WARDS = "SELECT ward, count(DISTINCT patient_id) AS patients, avg(days) AS days FROM {} GROUP BY ALL"
TOTAL = "SELECT count(DISTINCT patient_id) AS patients, sum(days) AS days FROM {}"
AT_HOME = policy({"*/**": "internal"})
_FILES = itertools.count()


def terms(*tables: str, more: str = "") -> str:
    """A policy with equal terms for some tables. `more` are further lines of each."""
    return policy({}, more="".join(TERMS.format(table) + more for table in tables))


def visits(**wards: int) -> pd.DataFrame:
    """Two visits of each patient, with so many patients in each ward."""
    rows = [
        (
            f"zq-{ward}-{number}",
            ward,
            ("female", "male")[number % 2],
            20 + number,
            1 + (number + visit) % 10,
            "zq",
        )
        for ward, patients in wards.items()
        for number in range(patients)
        for visit in range(2)
    ]
    return pd.DataFrame(rows, columns=["patient_id", "ward", "sex", "age", "days", "secret_note"])


def study(here: Studies, text: str, at_home: str = AT_HOME, home_rules: str = "") -> list[Member]:
    """The institute, the north and the south. The south has no coalition of its own."""
    members = [here.member(name) for name in (INSTITUTE, NORTH, SOUTH)]
    here.found("home", members[:1], AT_HOME)
    here.found("home", members[1:2], at_home, home_rules)
    here.found("study", members, text)
    return members


def offer(
    site: Member, asker: Member, table: str, source: pd.DataFrame | Path | str, *options: object
) -> Path:
    """Offer a table, and wait until the asker knows of it."""
    if isinstance(source, pd.DataFrame):
        source.to_csv(source := site.home.parent / f"{next(_FILES)}.csv", index=False)
    record = site.comity("offer", source, "--as", table, *options)["entry"]["offer"]
    eventually(lambda: record in str(asker.comity("pool", "--tables")))
    return source


def officer(site: Member, role: str = "officer", action: str = "approve") -> tuple[object, ...]:
    """The options with which a person of a site signs."""
    key = site.home.parent / f"officer-{next(_FILES)}"
    comity("key", "new", key)
    person = ("--subject", f"person/{key.name}", "--kind", "person", "--public", f"{key}.pub.json")
    issued = site.comity(
        "credential", "issue", *person, "--class", role, "--action", action, "--coalition", "study"
    )
    return "--key", key, "--credential", issued["record"], "--coalition", "study"


def asked(site: Member, table: str) -> dict:
    """The newest question about a table, as a site lists it."""
    return next(question for question in site.comity("offer")["questions"] if question["table"] == table)


def roots(member: Member) -> Path:
    return NodeDirectory(member.home).list_coalitions()[-1].roots
