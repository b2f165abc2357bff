"""An institute and two clinics that pool answers about their visits."""

import itertools
from pathlib import Path

import pandas as pd

from comity.node.node_dir.node_directory import NodeDirectory
from command_line import run_comity
from study_coalitions import (
    INSTITUTE,
    NORTH,
    SOUTH,
    StudyHarness,
    StudyMember,
    build_policy_toml,
    wait_until_truthy,
)

TERMS = """
[[tables]]
name = "{}"
person = "patient_id"
keys = {{ ward = "text", sex = ["female", "male"], age = "integer" }}
measures = {{ days = {{ type = "integer", bins = [3, 6, 9] }} }}
"""
WARDS_SQL = "SELECT ward, count(DISTINCT patient_id) AS patients, avg(days) AS days FROM {} GROUP BY ALL"
TOTAL_SQL = "SELECT count(DISTINCT patient_id) AS patients, sum(days) AS days FROM {}"
HOME_POLICY = build_policy_toml({"*/**": "internal"})
_FILES = itertools.count()


def build_pooling_policy(*tables: str, more: str = "") -> str:
    """A policy with equal terms for some tables. `more` are further lines of each."""
    return build_policy_toml({}, more="".join(TERMS.format(table) + more for table in tables))


def build_visits_table(**wards: int) -> pd.DataFrame:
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


def create_pooling_study(
    here: StudyHarness, text: str, at_home: str = HOME_POLICY, home_rules: str = ""
) -> list[StudyMember]:
    """The institute, the north and the south. The south has no coalition of its own."""
    members = [here.member(name) for name in (INSTITUTE, NORTH, SOUTH)]
    here.create_coalition("home", members[:1], HOME_POLICY)
    here.create_coalition("home", members[1:2], at_home, home_rules)
    here.create_coalition("study", members, text)
    return members


def offer_table(
    site: StudyMember, asker: StudyMember, table: str, source: pd.DataFrame | Path | str, *options: object
) -> Path:
    """Offer a table, and wait until the asker knows of it."""
    if isinstance(source, pd.DataFrame):
        source.to_csv(source := site.home.parent / f"{next(_FILES)}.csv", index=False)
    record = site.comity("offer", source, "--as", table, *options)["entry"]["offer"]
    wait_until_truthy(lambda: record in str(asker.comity("pool", "--tables")))
    return source


def create_officer_options(
    site: StudyMember, role: str = "officer", action: str = "approve"
) -> tuple[object, ...]:
    """The options with which a person of a site signs."""
    key = site.home.parent / f"officer-{next(_FILES)}"
    run_comity("key", "new", key)
    person = ("--subject", f"person/{key.name}", "--kind", "person", "--public", f"{key}.pub.json")
    issued = site.comity(
        "credential", "issue", *person, "--class", role, "--action", action, "--coalition", "study"
    )
    return "--key", key, "--credential", issued["record"], "--coalition", "study"


def get_latest_question(site: StudyMember, table: str) -> dict:
    """The newest question about a table, as a site lists it."""
    return next(question for question in site.comity("offer")["questions"] if question["table"] == table)


def get_roots_path(member: StudyMember) -> Path:
    return NodeDirectory(member.home).list_coalitions()[-1].roots
