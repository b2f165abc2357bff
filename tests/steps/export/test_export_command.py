"""Tests what `comity export` sends and refuses, with a real node."""

import gzip
import hashlib
import re
import shlex
import tempfile
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from agents import CredentialHolder
from comity import Asset, StepError
from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR, ExportRoute
from command_line import run_comity
from export_shop import CUSTOMERS, VENDOR, build_export_policy, read_sent_rows
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    REFUSED,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
)

pytestmark = pytest.mark.slow
SENT = {"id": ["007", "8", "9"], "region": ["north", "south", "south"]}
FILTERED = f'{VENDOR}\nwithout_listed = {{ id = "lists/opt_outs" }}'
LIST = ("--list", "lists/opt_outs=opt_outs.csv", "--id-column", "person")


@pytest.mark.parametrize("name", ["vendor.csv", "vendor.csv.gz", "vendor.parquet"])
def test_only_the_file_is_delivered_and_the_printed_command_verifies_it(shop, name, tmp_path, monkeypatch):
    shop.start()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    Path("out").mkdir()
    shop.export(to=f"out/{name}")
    report = shop.export("--bundle", "vendor.bundle", to=f"out/{name}")

    (file,) = Path("out").iterdir()
    rows = pd.read_parquet(file).to_dict("list") if name.endswith("parquet") else read_sent_rows(file)
    assert rows == SENT
    assert (report["outcome"], report["sha256"]) == (
        "delivered",
        hashlib.sha256(file.read_bytes()).hexdigest(),
    )
    assert list(tmp_path.iterdir()) == []
    assert run_comity(*shlex.split(report["verify"])[1:], "--json").json["verified"]
    if name.endswith(".gz"):
        assert gzip.decompress(file.read_bytes()).startswith(b"id,region")


def test_refusal_of_a_bundle_for_feeds_leads_to_a_command_that_the_recipient_can_run(shop):
    shop.start()
    shop.export(to="vendor.csv")
    message = shop.node.comity("export", "--all", "--bundle", "b", status=2)["error"]["message"]
    command = message.split("`")[1].replace("EXPORT", "exports/vendor").replace("FILE", "b")
    output = shop.node.run_for_output(*shlex.split(command)[1:])
    verify = output.partition("To verify it: comity ")[2].splitlines()[0]
    assert "--roots" not in verify
    result = run_comity(*shlex.split(verify.replace("FILE", "vendor.csv")), "--json").json
    assert "sha256" in result["data"]["checked"]


@pytest.mark.parametrize("is_closed", [True, False])
@pytest.mark.parametrize("asset", ["exports/new", "exprots/vendor"])
def test_first_run_reports_the_columns_for_the_review_under_any_policy(shop, asset, is_closed):
    policy = build_export_policy().removeprefix("" if is_closed else 'closed = ["outgoing"]')
    shop.harness.create_coalition("home", [shop.node], policy)

    assert shop.list_refusal_codes(asset=asset) == ["export_unlisted"]
    (export,) = (
        export for export in shop.node.reader().list_exports().exports if export.asset.endswith(asset)
    )
    assert [(column.name, bool(column.shape)) for column in export.columns] == [
        ("id", True),
        ("email", True),
        ("region", True),
    ]


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ({"vendor": "internal"}, "export_unlisted"),
        ({"vendor": 'outgoing\nkeep = ["*"]'}, "export_not_sendable"),
        ({"vendor": 'outgoing\nkeep = ["id", "email"]'}, "personal_kept"),
        ({"header": 'sealed = ["outgoing"]'}, "export_not_sendable"),
        ({"rules": build_asset_rule("exports/vendor", REFUSED)}, "not_wanted"),
        (
            {
                "more": '[[releases]]\ndata_class = "outgoing"\nrecipients = ["*"]\napprovals = ["officer"]\n'
                "each_version = true\n"
            },
            "export_not_sendable",
        ),
    ],
    ids=["internal", "any-column", "pii", "sealed", "rule", "each-version"],
)
def test_refused_export_leaves_the_previous_file(shop, settings, code):
    shop.start(**settings)
    back_up_node(shop.node)
    Path("vendor.csv").write_text("previous")

    assert code in shop.list_refusal_codes()


def test_csv_destination_keeps_the_nanoseconds_of_a_time(shop):
    shop.start()
    pq.write_table(pa.table({"id": pa.array([123_456_789], pa.time64("ns"))}), "times.parquet")
    shop.export("--allow-missing-columns", source="times.parquet")

    assert read_sent_rows() == {"id": ["00:00:00.123456789"]}


def test_asset_without_a_policy_is_refused(shop):
    shop.harness.create_coalition("home", [shop.node], build_policy_toml({"*/other": "internal"}))

    assert shop.list_refusal_codes() == ["export_not_sendable"]


def test_audit_mode_is_refused_until_it_ends(shop):
    shop.start()
    shop.node.comity("audit-mode", "start", "*/exports/**")
    assert shop.list_refusal_codes() == ["export_not_sendable"]

    shop.node.comity("audit-mode", "end", "*/exports/**")
    shop.export()
    assert read_sent_rows() == SENT


@pytest.mark.parametrize("mode", ["dry_run", "sampled", "isolated"])
def test_purpose_that_is_kept_out_of_production_sends_nothing(shop, mode):
    shop.start(more=f'[[purposes]]\nname = "trial"\nways = ["{mode}"]\n')

    assert shop.list_refusal_codes("--purpose", "trial")


def test_preview_sends_nothing(shop, monkeypatch):
    shop.start()
    shop.node.comity("preview", "start", "pr-1", "--class", "data-steward")
    monkeypatch.setenv("COMITY_PREVIEW", "pr-1")

    assert shop.list_refusal_codes() == ["export_not_sendable"]


def test_policy_change_applies_to_the_next_run(shop):
    shop.start()
    shop.export()
    policy = build_export_policy('outgoing\nkeep = ["region"]\nmask = { email = "hidden" }')
    shop.harness.change_policy("home", [shop.node], policy)
    shop.export()

    assert read_sent_rows() == {"email": ["hidden"] * 3, "region": SENT["region"]}


def test_every_coalition_restricts_the_export(shop):
    shop.start()
    policy = build_policy_toml({f"{NORTH}/exports/vendor": 'outgoing\nkeep = ["region"]'})
    shop.harness.create_coalition("study", [shop.node, shop.harness.member(INSTITUTE)], policy)
    shop.export("--wait", 10)

    assert read_sent_rows() == {"region": SENT["region"]}


def test_list_is_imported_before_each_export_and_after_a_restore(shop):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person,reason\n")
    shop.export(*LIST)
    assert read_sent_rows() == SENT

    backup = back_up_node(shop.node)
    Path("opt_outs.csv").write_text("person,reason\n007,moved away\n")
    (imported_list,) = shop.export(*LIST)["lists"]
    assert (imported_list["rows"], imported_list["columns"]) == (1, ["person"])
    assert read_sent_rows()["id"] == ["8", "9"]

    restore_node(shop.harness, shop.node, backup)
    assert shop.list_refusal_codes(*LIST) == ["restore_unconfirmed"]
    shop.node.comity("node", "restore", "--confirm")
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["8", "9"]


@pytest.mark.parametrize(("content", "status"), [("archer\nbaker\n", 2), ("007\n8\n", 1), ("", 1), (None, 1)])
def test_unusable_list_stops_the_export(shop, content, status):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person\n9\n")
    shop.export(*LIST, to="earlier.csv")
    Path("opt_outs.csv").unlink()
    if content is not None:
        Path("opt_outs.csv").write_text(content)

    assert not re.search("007|archer", shop.export(*LIST, status=status)["error"]["message"])
    assert not Path("vendor.csv").exists()


def test_list_that_the_policy_does_not_use_stops_the_export(shop):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person\n9\n")
    shop.export(*LIST)
    Path("opt_outs.csv").write_text("person\n8\n9\n")

    misspelled_options = [option.replace("lists/opt_outs", "lists/optouts") for option in LIST]
    assert shop.list_refusal_codes(*misspelled_options) == ["input_without_lineage"]
    assert shop.list_refusal_codes(*misspelled_options, *LIST) == ["export_not_sendable"]


@pytest.mark.parametrize("listed", ["7", "08", "7.0"])
def test_opt_out_with_other_leading_zeros_stops_the_export_until_both_forms_are_listed(shop, listed):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text(f"person\n{listed}\n")
    # The second run finds the list unchanged, and doesn't import it.
    for _ in range(2):
        assert shop.list_refusal_codes(*LIST) == ["obligation_column_invalid"]

    Path("customers.csv").write_text(f"{CUSTOMERS}{listed},d@example.org,north\n")
    assert shop.list_refusal_codes(*LIST) == ["obligation_column_invalid"]

    Path("opt_outs.csv").write_text(f"person\n{listed}\n007\n8\n")
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["9"]


@pytest.mark.parametrize(
    ("row", "code"),
    [
        (",by phone", "input_without_lineage"),
        ("N/A,by phone", "obligation_column_invalid"),
        ("C7,by phone", "obligation_column_invalid"),
        ("a@example.org,by mail", "obligation_column_invalid"),
    ],
)
def test_opt_out_without_a_usable_id_stops_the_export_until_it_is_corrected(shop, row, code):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text(f"person,note\n8,online\n{row}\n")
    assert shop.list_refusal_codes(*LIST) == [code]

    # A spreadsheet's empty rows are about nobody.
    Path("opt_outs.csv").write_text("person,note\n8,online\n,\n007,by phone\n,\n")
    shop.export(*LIST)
    assert read_sent_rows()["id"] == ["9"]


def test_truncated_opt_out_list_stops_the_export_by_default(shop):
    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person\n" + "".join(f"{number}\n" for number in range(8, 30)))
    shop.export(*LIST)
    Path("opt_outs.csv").write_text("person\n")

    assert shop.list_refusal_codes(*LIST) == ["list_loss_unconfirmed"]


@pytest.mark.parametrize("values", [[b"\x00"], [[1, None]]], ids=["binary", "list"])
def test_type_that_csv_cannot_represent_requires_parquet(shop, values):
    shop.start('outgoing\nkeep = ["id"]')
    pq.write_table(pa.table({"id": values}), "source.parquet")
    assert shop.list_refusal_codes(source="source.parquet") == ["column_not_writable"]

    shop.export(source="source.parquet", to="a.parquet")
    assert pq.read_table("a.parquet").to_pydict() == {"id": values}


def test_advice_in_a_csv_error_can_be_pasted(shop):
    shop.start()
    Path("customers.csv").write_bytes(CUSTOMERS.replace("north", "Köln").encode("cp1252"))
    *_, option = re.findall(r"`(--.*?)`", shop.export(status=1)["error"]["message"])
    shop.export(*shlex.split(option))

    assert read_sent_rows()["region"][0] == "Köln"


@pytest.mark.parametrize("has_two_lists", [False, True])
def test_advice_in_a_lists_csv_errors_can_be_pasted(shop, has_two_lists):
    consents = ("--list", "lists/consents=consents.csv") if has_two_lists else ()
    shop.start(FILTERED + '\nonly_listed = { id = "lists/consents" }' * has_two_lists)
    Path("customers.csv").write_text(CUSTOMERS.replace("north", "Köln"))
    Path("consents.csv").write_text("person,city\n007,Köln\n8,Köln\n")
    Path("opt_outs.csv").write_bytes("2024\n\nperson;city\n8;Köln\n9;Bonn\n".encode("cp1252"))
    options = [*LIST, *consents]
    for _ in ("encoding", "header"):
        *_, advice = re.findall(r"`(--.*?)`", shop.export(*options, status=1)["error"]["message"])
        options += shlex.split(advice)
    shop.export(*options)

    assert read_sent_rows() == {"id": ["007"], "region": ["Köln"]}


def test_csv_options_can_be_passed_once_for_each_list(shop):
    shop.start(FILTERED + '\nonly_listed = { id = "lists/consents" }')
    Path("opt_outs.csv").write_text("person\tnote\nID\ttext\n8\ta\n")
    Path("consents.csv").write_text("person:note\n007:a\n8:b\n")
    separators = ("--list-separator", "\\t", "--list-separator", ":")
    units = ("--list-units", "true", "--list-units", "")
    report = shop.export(*LIST, "--list", "lists/consents=consents.csv", *separators, *units)

    assert ([each["rows"] for each in report["lists"]], read_sent_rows()["id"]) == ([1, 2], ["007"])


def test_failed_export_leaves_no_outdated_list_for_other_steps(shop):
    def write_export():
        shop.record(
            Asset("exports/vendor", file="step.csv"), pa.table({"id": ["8", "9"], "region": ["a", "b"]})
        )
        return Path("step.csv").read_text().split()[1:]

    shop.start(FILTERED)
    Path("opt_outs.csv").write_text("person\n9\n")
    shop.export(*LIST)

    # The list is recorded although the source is missing.
    Path("opt_outs.csv").write_text("person\n8\n9\n")
    shop.export(*LIST, source="late.csv", status=1)
    assert write_export() == []

    # A list that is missing is no longer trusted, until it is imported again.
    Path("opt_outs.csv").rename("moved.csv")
    shop.export(*LIST, status=1)
    with pytest.raises(StepError) as caught:
        write_export()
    assert caught.value.codes == ["input_without_lineage"]
    Path("moved.csv").rename("opt_outs.csv")
    shop.export(*LIST, "--allow-empty")
    assert write_export() == []


def test_list_that_was_imported_must_be_imported_by_every_run(shop):
    shop.start(FILTERED)
    assert "--list lists/opt_outs=" in shop.export(status=1)["error"]["message"]
    Path("opt_outs.csv").write_text("person\n9\n")
    shop.export(*LIST, to="earlier.csv")
    assert shop.list_refusal_codes() == ["input_without_lineage"]
    assert "--list lists/opt_outs=" in shop.export(status=1)["error"]["message"]

    # A 0.8.0 worker doesn't report its lists.
    route = ExportRoute("/customers.csv", "/vendor.csv")
    assert shop.node.step("exports/vendor", orchestrator=EXPORT_ORCHESTRATOR, route=route).outputs

    shop.record(Asset("lists/opt_outs", subject="person"), pa.table({"person": ["8", "9"]}))
    shop.export()
    assert read_sent_rows()["id"] == ["007"]


def test_approval_serves_a_rerun_with_the_same_list_and_route_only(shop):
    shop.start(FILTERED, build_asset_rule("exports/vendor", DEFERRED, APPROVED))
    officer = CredentialHolder.create(shop.node, "person").issue_credential(
        "--class", "officer", "--action", "approve", "--asset", "*/**"
    )
    Path("opt_outs.csv").write_text("person\n9\n")
    Path("other.csv").write_text(CUSTOMERS)
    waiting = shop.export(*LIST, status=75)
    shop.node.comity(
        "approve", waiting["intent"], "--key", officer.key, "--credential", officer.credential, "--yes"
    )

    shop.export(*LIST, to="elsewhere.csv", status=75)
    shop.export(*LIST, source="other.csv", status=75)
    assert not Path("vendor.csv").exists()
    shop.export(*LIST, "--wait", 10)
    assert read_sent_rows()["id"] == ["007", "8"]


@pytest.mark.parametrize(
    "options",
    [
        ("--to", "customers.csv"),
        ("--to", "vendor.parquet.gz"),
        ("--to", "missing/vendor.csv"),
        ("--bundle", "customers.csv"),
        ("--bundle", "../north/node.toml"),
        ("--to", "sftp//reader:hunter2@127.0.0.1/vendor.csv"),
        ("--to", "list.csv", "--list", "lists/opt_outs=./list.csv", "--id-column", "id"),
        ("--list", "lists/opt_outs=opt_outs.csv"),
        ("--list", "opt_outs.csv", "--id-column", "id"),
        (*LIST, "--list", "lists/opt_outs=more.csv"),
        ("--list-encoding", "cp1252"),
        (*LIST, "--list-encoding", "lists/optouts=cp1252"),
        (*LIST, "--list-encoding", "klingon"),
        (*LIST, "--list-header", "-1"),
        (*LIST, "--list-units", "kg"),
        ("--source-asset", "misspelled"),
        ("--from", "postgresql://reader:hunter2@db/warehouse"),
        ("--from", "mysql://reader:hunter2@db/warehouse", "--table", "customers"),
        ("--from", "host=db password=hunter2", "--table", "customers"),
    ],
)
def test_invalid_option_changes_nothing_and_shows_no_password(shop, options):
    shop.start()

    assert "hunter2" not in str(shop.export(*options, status=2))
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"customers.csv": CUSTOMERS}
