"""Sets up an institute and two clinics with running nodes, for end-to-end tests of pooled queries."""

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
    """Return the text of a policy that defines each of `tables` identically for pooled queries.

    `more` contains additional TOML lines to append to each table's definition.
    """
    return build_policy_toml({}, more="".join(TERMS.format(table) + more for table in tables))


def build_visits_table(**wards: int) -> pd.DataFrame:
    """Build a table with two visits per patient. Each keyword argument sets the number of patients in a ward."""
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
    harness: StudyHarness, text: str, home_policy: str = HOME_POLICY, home_rules: str = ""
) -> list[StudyMember]:
    """Create a study coalition and return its members: the institute, the north clinic, and the south clinic.

    The institute and the north clinic also have single-member coalitions of their own. The south clinic does not.
    """
    members = [harness.member(name) for name in (INSTITUTE, NORTH, SOUTH)]
    harness.create_coalition("home", members[:1], HOME_POLICY)
    harness.create_coalition("home", members[1:2], home_policy, home_rules)
    harness.create_coalition("study", members, text)
    return members


def offer_table(
    site: StudyMember, requester: StudyMember, table: str, source: pd.DataFrame | Path | str, *options: object
) -> Path:
    """Offer a table for pooled queries at `site`, and wait until the requester `requester` sees the offer."""
    if isinstance(source, pd.DataFrame):
        source.to_csv(source := site.home.parent / f"{next(_FILES)}.csv", index=False)
    record = site.comity("offer", source, "--as", table, "--yes", *options)["entry"]["offer"]
    wait_until_truthy(lambda: record in str(requester.comity("pool", "--tables")))
    return source


def create_officer_options(
    site: StudyMember, role: str = "officer", action: str = "approve"
) -> tuple[object, ...]:
    """Issue a credential to a new person at `site`, and return the CLI options for signing as that person."""
    key = site.home.parent / f"officer-{next(_FILES)}"
    run_comity("key", "new", key)
    person = ("--subject", f"person/{key.name}", "--kind", "person", "--public", f"{key}.pub.json")
    issued = site.comity(
        "credential", "issue", *person, "--class", role, "--action", action, "--coalition", "study"
    )
    return "--key", key, "--credential", issued["record"], "--coalition", "study"


def get_latest_query(site: StudyMember, table: str) -> dict:
    """Return the most recent pooled query on `table`, as listed by `comity offer` at `site`."""
    return next(question for question in site.comity("offer")["questions"] if question["table"] == table)


def get_roots_path(member: StudyMember) -> Path:
    return NodeDirectory(member.home).list_coalitions()[-1].roots
