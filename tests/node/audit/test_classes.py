"""Tests the classes and declared recipients in report rows under a policy that classifies columns by wildcard."""

from hashlib import sha256

import pandas as pd
import pytest

from audit_scenario import read_decision_rows
from comity.node.client import MaterializationRequest, StartRequest
from comity.node.coalition.entry_settings import PERSONAL_RULE
from command_line import run_comity
from study_coalitions import NORTH, build_policy_toml
from warehouse_clinic import open_step, run_warehouse_clinic

pytestmark = pytest.mark.xdist_group("report_classes")
PEOPLE = pd.DataFrame({"email": [f"p{n}@mail.example" for n in range(60)], "city": ["Ulm", "Bonn"] * 30})
ENTRIES = {
    "*/dropped": 'outgoing\nkeep = ["city"]',
    "*/daily": 'outgoing\nkeep = ["city"]\npseudonymize = ["email"]\ndeclared_recipient = "Metrics"',
    "*/upload": "outgoing",
    "*/archive": 'outgoing\ndeclared_recipient = "Archive"',
    "*/**": "internal",
}
POLICY = 'closed = ["outgoing"]\n' + build_policy_toml(
    ENTRIES, more='[column_classes]\npersonal = ["*email"]\n'
)


@pytest.fixture(scope="module")
def node():
    steps = [
        ("people", [], PEOPLE),
        ("revenue", ["people"], PEOPLE[["city"]]),
        ("summary", ["revenue"], PEOPLE[["city"]]),
        ("opaque", [], None),
        ("dropped", ["people"], PEOPLE),
        ("daily", ["people"], PEOPLE),
        ("upload", ["daily", "dropped"], None),
        ("archive", ["daily"], None),
    ]
    with run_warehouse_clinic(POLICY, PERSONAL_RULE) as north:
        for name, inputs, table in steps:
            if table is None:
                record_without_table(north, name, inputs)
                continue
            with open_step(north, inputs=inputs, outputs=[name], store=north.home / "data") as step:
                for source in inputs:
                    step.read(source)
                step.write(name, table)
        yield north


def record_without_table(node, name, inputs):
    intent = node.step(name, *inputs).intent
    start = node.bridge.start_output(StartRequest(intent, name)).start
    node.bridge.record_materialization(
        MaterializationRequest(intent, start, name, sha256(b"").hexdigest(), 0, "", bound_by="nothing")
    )


def read_verified_rows(node, folder, *options):
    node.run_for_output("audit", "--out", folder, *options)
    run_comity("verify", folder)
    return {row["asset"].partition("/")[2]: row for row in read_decision_rows(folder) if row["versions"]}


def test_class_filter_finds_read_dropped_pseudonymized_and_unknown_columns(node, tmp_path):
    rows = read_verified_rows(node, tmp_path / "report", "--class", "personal")
    fields = ("input_classes", "classes", "classes_left")
    assert {
        name: tuple(field for field in fields if "personal" in row[field]) for name, row in rows.items()
    } == {
        "people": ("classes",),
        "revenue": ("input_classes",),
        "opaque": ("classes",),
        "dropped": ("input_classes", "classes"),
        "daily": fields,
        "upload": fields,
        "archive": fields,
    }


def test_upload_inherits_recipient_unless_it_declares_one(node, tmp_path):
    rows = read_verified_rows(node, tmp_path / "report", "--template", "gdpr-30")
    assert [rows[name]["declared_recipient"] for name in ("upload", "archive")] == ["Metrics", "Archive"]
    assert f"no recipient: {NORTH}/dropped." in rows["upload"]["text"]
    assert f"not observed)</td><td>{NORTH}/upload<" in (tmp_path / "report/report.html").read_text()
