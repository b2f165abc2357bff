"""Tests that no runner exports JSON text with a classified key, or a Social Security number."""

import json
import re

import duckdb
import pandas as pd
import pyarrow as pa
import pytest

from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.contact_search import scan_rows_for_pii
from comity.steps.tables.contact_values import PiiScanner
from export_shop import build_export_policy, open_export_shop, read_sent_rows

CLASSES = '[column_classes]\npersonal = ["*last_name", "größe"]\n'
KEEP = 'outgoing\nkeep = ["id", "props"]'
NESTED = json.dumps({"user": [{"last_name": "Zorb"}]})
PROTECTED = [
    NESTED,
    json.dumps({"body": json.dumps({"body": NESTED})}),
    json.dumps({"page": "home", "last_name": "Zorb"}, indent=2),
    json.dumps({"größe": 180}),
    r'{"last\u005fname": "Zorb"}',
    'POST /track {"page":"home","last_name":"Zo',
    str({"last_name": "Zorb"}),
]
HARMLESS = ['{"page": "last_name"}', '{"last_name": null}', '["last_name"]', 'a, "last_name": b', "{}"]


@pytest.mark.parametrize("text", PROTECTED + HARMLESS)
def test_keys_are_found_in_memory_and_in_sql(text):
    def filter_keys(keys):
        return keys & {"last_name", "größe"}

    expected = {"protected JSON keys": 1} if text in PROTECTED else {}
    rows = pa.table({"props": ['{"page": 1}', None, text]})
    scanner = PiiScanner((), filter_keys)
    scanner.add(rows["props"])
    assert scanner.count_findings() == expected
    with duckdb.connect() as connection:
        connection.register("events", rows)
        findings = scan_rows_for_pii(DuckDBEngine(connection), "events", ["props"], (), filter_keys)
    assert findings.get("props", {}) == expected


@pytest.mark.slow
@pytest.mark.parametrize("text", [NESTED.replace("last_name", "billingLastName"), "Zorb, 536-22-8726"])
def test_export_command_refuses_the_column_until_the_printed_edit(text):
    with open_export_shop() as shop:
        shop.start(KEEP, more=CLASSES)
        pd.DataFrame({"id": [1], "props": ['{"page": "home"}']}).to_csv("customers.csv", index=False)
        shop.export()
        assert read_sent_rows()["props"] == ['{"page": "home"}']
        pd.DataFrame({"id": [1], "props": [text]}).to_csv("customers.csv", index=False)
        assert shop.list_refusal_codes() == ["personal_kept"]
        message = shop.export(status=1)["error"]["message"]
        assert "Zorb" not in message

        edit = re.search("`(keep_personal = .*?)`", message)[1]
        policy = build_export_policy(f"{KEEP}\n{edit}", CLASSES)
        file = shop.harness.write_policy_files("home", policy) / "policy.toml"
        shop.node.comity("policy", "publish", "--policy", file, "--accept-loss")
        shop.export()
        assert read_sent_rows()["props"] == [text]


@pytest.mark.slow
@pytest.mark.parametrize("text", [NESTED, "Zorb, 536-22-8726"])
def test_audit_mode_predicts_the_refusal_of_a_step(text):
    with open_export_shop() as shop:
        shop.start(KEEP, more=CLASSES)
        shop.node.comity("audit-mode", "start", "*/**")
        shop.record("exports/vendor", pd.DataFrame({"id": [1], "props": [text]}))
        observations = shop.node.comity("audit-mode", "report")["observations"]
        assert [entry["code"] for entry in observations if entry["outcome"] == "refuse"] == ["personal_kept"]
