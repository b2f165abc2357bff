"""Tests closed exports on a real node: policy entry keys, steps that send data, and related features.

`tests/test_output_contract.py` tests the three checks on an export (allowlist, column class, and values) with every
kind of step and store.
"""

from __future__ import annotations

import json
import logging
import re
import subprocess

import dagster as dg
import pandas as pd
import pytest

import comity
import dbt_locations
from comity.dagster_bridge import govern
from comity.node.client import MaterializationRequest, NodeError, NotFoundError, OutputSpec, StartRequest
from comity.node.client.export_schemas import ExportTerms
from comity.node.client.step_schemas import PermittedOutput
from comity.node.coalition.entry_settings import BASE_RULES, PERSONAL_RULE
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.serialization.identifiers import sha256
from comity.steps.enforcement.export_checks import find_undecided_columns
from command_line import run_comity as command
from dagster_runs import get_step_failure
from study_coalitions import (
    BASE,
    INSTITUTE,
    NORTH,
    back_up_node,
    build_policy_toml,
    restore_node,
    run_study_harness,
    use_founding_edition,
    wait_until_truthy,
)
from warehouse_clinic import CODE, materialize_governed, open_step, run_warehouse_clinic

pytestmark = pytest.mark.xdist_group("closed_exports")
NUMBERS = range(60)
PEOPLE = pd.DataFrame(
    {
        "id": NUMBERS,
        "email": [f"zorb{number}q@mail.example" for number in NUMBERS],
        "holder": [f"Zorb{number * 7919}" for number in NUMBERS],
        "ward": ["north", "south"] * 30,
    }
)
CLASSES = '[column_classes]\npersonal = ["*email", "holder"]\n'
FOR_AGENTS = """
@id("low-tier") @mode("restrict") @reason("low_tier")
forbid(principal, action == Action::"include", resource is Column)
when { resource.column_class == "personal" && context.tier < 3 && resource.asset.name like "*/conditional" };
"""


def build_closed_policy(entries, more=CLASSES):
    return 'closed = ["outgoing"]\n' + build_policy_toml(
        {f"*/{name}": lines for name, lines in entries.items()}, more=more
    )


def build_keep_entry(*columns, more=""):
    return f"outgoing\nkeep = {list(columns)}\n{more}"


MANY_COLUMNS = [f"measure_{number}" for number in range(40)]
ENTRIES = {
    "long_list": build_keep_entry(*MANY_COLUMNS),
    "wards": build_keep_entry("id", "ward", more='withhold = ["holder"]'),
    "taken": build_keep_entry("id"),
    "narrow": build_keep_entry("id", "ward"),
    "wide": build_keep_entry("id", "ward"),
    "open": "outgoing\nkeep = ['*']",
    "renamed": build_keep_entry("id", "login"),
    "masked": build_keep_entry("id", more='mask = { login = "hidden" }'),
    "copy_masked": build_keep_entry("id", "contact", more='mask = { holder = "hidden" }'),
    "by_class": build_keep_entry("id", "login", more='pseudonymize = ["class:personal"]'),
    "personal": build_keep_entry("id", more='keep_personal = ["login"]'),
    "conditional": build_keep_entry("id", more='keep_personal = ["holder"]'),
    "plain": build_keep_entry("id", "login", more='plain = ["login"]'),
    "only_personal": build_keep_entry("holder"),
    "remarks": build_keep_entry("id", "remark"),
    "pivot": build_keep_entry("*", more='mask = { login = "hidden" }'),
    "shipped/**": "outgoing",
    "old_export": "internal",
    "**": "internal",
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with run_warehouse_clinic(build_closed_policy(ENTRIES), PERSONAL_RULE + FOR_AGENTS) as north:
        write(north, "people", PEOPLE)
        derive_asset(north, "staged", "people", lambda people: people.rename(columns={"holder": "login"}))
        yield north


def write(node, name, table, inputs=(), **options):
    with open_step(node, inputs=list(inputs), outputs=[name], store=node.home / "data", **options) as block:
        tables = [block.read(source) for source in inputs]
        block.write(name, table(*tables) if callable(table) else table)
    return pd.read_parquet(node.home / "data" / f"{name}.parquet")


def derive_asset(node, name, source, change=lambda table: table):
    return write(node, name, change, [source])


def capture_refusal(node, name, source, change=lambda table: table):
    with pytest.raises(comity.StepRefused) as caught:
        derive_asset(node, name, source, change)
    assert "zorb" not in str(caught.value).lower()
    return str(caught.value)


def list_classes(node, asset, column):
    origins = node.reader().get_explanation(asset, column)["intents"][0]["column_classes"]
    return sorted({origin["data_class"] for origin in origins})


def get_column_states(node, asset, coalition=""):
    (export,) = (
        export
        for export in node.reader(coalition).list_exports().exports
        if export.asset.endswith(f"/{asset}")
    )
    return export.kind, {column.name: column.state for column in export.columns}


def test_column_on_every_allowlist_is_not_undecided():
    terms = ExportTerms("listed", decided={"home": ["Amount", "zip"], "study": ["amount"]})
    permitted = PermittedOutput("north.example/report", "", "restrict", [], all_columns=False, export=terms)
    assert find_undecided_columns(["amount", "zip", "note"], permitted) == ["zip", "note"]


def test_unlisted_column_is_withheld_and_logged_if_undecided(node, caplog):
    with caplog.at_level(logging.WARNING):
        assert list(derive_asset(node, "wards", "people")) == ["id", "ward"]
    assert "not in its `keep` allowlist: email. To review them, run `comity policy review`" in caplog.text
    assert get_column_states(node, "wards") == (
        "listed",
        {"id": "kept", "email": "undecided", "holder": "withheld", "ward": "kept"},
    )


def read_report_rows(node, folder, *options):
    node.run_for_output("audit", "--out", folder, *options)
    assert command("verify", folder).status == 0
    rows = map(json.loads, (folder / "decisions.jsonl").read_text().splitlines())
    return {row["asset"].partition("/")[2]: row for row in rows if row["versions"]}


@pytest.mark.slow
def test_column_is_reported_withheld_only_if_table_contained_it(node, tmp_path):
    derive_asset(node, "narrow", "people", lambda people: people[["id", "ward"]])
    derive_asset(node, "open", "people", lambda people: people[["id", "holder"]])
    assert "email" not in node.run_for_output("why", "narrow") + node.run_for_output("why", "open")
    assert node.run_for_output("why", "open").startswith(
        f"{NORTH}/open was written without the column holder"
    )
    assert "this applies only to the table that the step returned" in node.run_for_output("why", "open")
    assert f"holder of {NORTH}/open was withheld" in node.run_for_output("why", "open.holder")
    assert "has no column named email, because the step did not return it" in node.run_for_output(
        "why", "open.email"
    )
    version = node.get_latest_version("open")
    assert (version["columns_withheld"], version["columns_not_allowed"]) == (["holder"], ["email"])
    rows = read_report_rows(node, tmp_path / "report")
    assert [rows[name]["columns_withheld"] for name in ("narrow", "open")] == [[], ["holder"]]
    assert "Columns withheld from the table that the step returned: holder." in rows["open"]["text"]
    assert ("personal" in rows["open"]["classes"], rows["open"]["classes_left"]) == (True, ["outgoing"])
    assert "ithheld" not in rows["narrow"]["text"]


def test_record_counts_unknown_withheld_columns_without_naming_them(node, tmp_path):
    derive_asset(node, "wide", "people", lambda people: people.assign(Zorbina=1, **{"zorb@mail.example": 2}))
    assert (
        "without the columns email, holder and without 2 columns not named in any record"
        in node.run_for_output("why", "wide")
    )
    node.comity("lineage", "export", "wide", "--out", tmp_path / "bundle")
    node.comity("coalition", "roots", "--out", tmp_path / "roots")
    assert b"zorb" not in (tmp_path / "bundle").read_bytes().lower()
    verified = " ".join(command("verify", tmp_path / "bundle", "--roots", tmp_path / "roots").output.split())
    assert (
        "email, holder and 2 more columns (not named in any record) from the table that the step returned"
        in verified
    )


@pytest.mark.slow
def test_gdpr_processing_record_lists_exported_classes(node, tmp_path):
    for name in ("personal", "masked"):
        derive_asset(node, name, "staged")
    rows = read_report_rows(node, tmp_path / "report", "--template", "gdpr-30")
    left = {name: rows[name]["classes_left"] for name in ("personal", "masked", "staged")}
    assert left == {"personal": ["outgoing", "personal"], "masked": ["outgoing"], "staged": []}
    assert "The export contains personal data." in rows["personal"]["text"]
    recipients = (tmp_path / "report/report.html").read_text().split("30(1)(d)")[1].split("30(1)(e)")[0]
    assert f"<td>{NORTH}/masked</td><td>outgoing</td>" in recipients
    assert "staged" not in recipients
    assert "<td>not recorded</td>" in recipients


@pytest.mark.slow
def test_withheld_columns_report_excludes_refused_steps(node, tmp_path):
    derive_asset(node, "masked", "staged")
    capture_refusal(node, "shipped/none", "people")
    read_report_rows(node, tmp_path / "report", "--template", "ai-act-10")
    tables = (tmp_path / "report/report.html").read_text().split("<table")
    (withheld,) = (table.split("</table>")[0] for table in tables if "Obligations</th>" in table)
    assert f"{NORTH}/masked" in withheld
    assert "shipped/none" not in withheld


def test_approver_sees_full_allowlist_or_that_step_can_add_columns(node):
    def read_fact(asset, label="Data written"):
        facts = node.reader().get_intent(node.step(asset, "people").intent)["facts"]
        return str(next(fact["lines"] for fact in facts if fact["label"] == label))

    assert "only these columns" in read_fact("long_list")
    assert all(name in read_fact("long_list") for name in MANY_COLUMNS)
    assert "drop every column that is not on the export's" in read_fact("long_list", "Withheld or masked")
    assert "the step can add columns with any name" in read_fact("open")
    assert "Comity does not store any columns" in read_fact("shipped/none")


def test_doctor_reports_undecided_exports_and_unread_personal_columns(node):
    derive_asset(node, "wards", "people")
    derive_asset(node, "old_export", "people")
    findings = json.loads(command("node", "doctor", "--home", node.home, "--json", status=None).output)[
        "checks"
    ]
    # Depending on which tests have used this node, a finding about unclassified assets comes in between.
    undecided, *_, unread = (finding for finding in findings if finding["check"] == "exports")
    assert (undecided["verdict"], undecided["command"]) == (
        "warning",
        f"comity policy review --home {node.home}",
    )
    assert "old_export" in unread["sentence"]


def test_export_profile_has_shapes_sources_and_classes_but_no_values(node):
    capture_refusal(node, "shipped/noted", "staged")
    (export,) = (export for export in node.reader().list_exports().exports if export.asset.endswith("/noted"))
    columns = {column.name: column for column in export.columns}
    assert [name for name, column in columns.items() if column.is_personal] == ["email", "login"]
    assert columns["login"].sources == ["staged.login"]
    assert columns["login"].shape.describe() == "text, nearly all distinct"
    assert "orb" not in repr(export)


def test_personal_column_renamed_upstream_is_refused_and_flagged_for_review(node):
    assert "`login` inherits the class `personal` from north.example/" in capture_refusal(
        node, "renamed", "staged"
    )
    assert get_column_states(node, "renamed")[1]["login"] == "undecided"


def test_personal_column_renamed_in_export_step_is_refused(node):
    text = capture_refusal(
        node, "renamed", "people", lambda people: people.rename(columns={"holder": "login"})
    )
    assert '`keep_personal = ["login"]`' in text


def test_allowlisted_personal_column_may_be_absent(node):
    assert list(derive_asset(node, "renamed", "staged", lambda staged: staged[["id"]])) == ["id"]
    assert node.get_latest_version("renamed")["columns_withheld"] == []


def test_export_of_only_personal_columns_is_refused_with_suggested_keys(node):
    assert "`mask`, `keep_personal`, or `plain`" in capture_refusal(node, "only_personal", "people")


@pytest.mark.parametrize(
    ("asset", "value", "classed"),
    [
        ("masked", "hidden", []),
        ("by_class", "p_[0-9a-f]{32}", []),
        ("personal", "Zorb0", ["personal"]),
        ("plain", "Zorb0", []),
    ],
)
def test_entry_rule_applies_to_column_regardless_of_inherited_class(node, asset, value, classed):
    assert re.fullmatch(value, derive_asset(node, asset, "staged").login[0])
    assert list_classes(node, asset, "login") == classed


def test_copy_of_masked_column_is_masked(node):
    stored = derive_asset(
        node, "copy_masked", "people", lambda people: people.rename(columns={"holder": "contact"})
    )
    assert set(stored.contact) == {"hidden"}


def test_entry_does_not_override_conditional_rule(node):
    assert list(derive_asset(node, "conditional", "people")) == ["id"]


def test_wildcard_allowlist_blocks_personal_columns_and_emails_in_names(node):
    stored = derive_asset(node, "pivot", "staged")
    assert (list(stored), set(stored.login)) == (["id", "login", "ward"], {"hidden"})
    with pytest.raises(comity.WriteRefused, match="column names contain email addresses"):
        write(node, "pivot", pd.DataFrame({"login": ["a"], "ada@mail.example": [1]}))


def test_harmless_list_exempts_only_listed_values_without_publishing(node, tmp_path):
    remarks = pd.DataFrame({"id": [1, 2], "remark": ["ask Help@shop.example", "paid"]})
    with pytest.raises(comity.WriteRefused, match=r"`remark` contains 1 email address\."):
        write(node, "remarks", remarks)
    assert get_column_states(node, "remarks")[1]["remark"] == "undecided"
    entries = ENTRIES | {"remarks": build_keep_entry("id", "remark", more='harmless = ["help@shop.example"]')}
    (tmp_path / "comity").mkdir()
    (tmp_path / "comity/policy.toml").write_text(build_closed_policy(entries))
    (tmp_path / "comity/policy.cedar").write_text(BASE + PERSONAL_RULE + FOR_AGENTS)
    (tmp_path / "work.py").write_text("")
    options = {"home": node.home, "code_root": tmp_path, "purpose": "study", "store": node.home / "data"}
    with comity.step(outputs=["remarks"], **options) as block:
        block.write("remarks", remarks)
    assert get_column_states(node, "remarks")[1]["remark"] == "kept"
    with (
        pytest.raises(comity.WriteRefused, match="contains 1 email address"),
        comity.step(outputs=["remarks"], **options) as block,
    ):
        block.write("remarks", remarks.assign(remark=["help@shop.example", "ada@shop.example"]))


def test_email_in_last_batch_of_large_table_is_refused(node, monkeypatch):
    import pyarrow as pa

    from comity.steps.tables import batches

    monkeypatch.setattr(batches, "LARGE_TABLE_BYTES", 1_000)
    table = pa.table({"id": range(5_000), "remark": ["paid"] * 4_999 + ["to ada@mail.example"]})
    with pytest.raises(comity.WriteRefused, match="contains 1 email address"):
        write(node, "remarks", table.to_reader(max_chunksize=100))


def test_node_rejects_materialization_with_column_outside_allowlist(node):
    response = node.step([OutputSpec("wards")])
    (output,) = response.outputs
    started = node.bridge.start_output(StartRequest(response.intent, output.asset))
    request = MaterializationRequest(
        response.intent, started.start, output.asset, sha256(b"").hex(), 0, "text/csv", columns=["x"]
    )
    with pytest.raises(NodeError, match="does not allow the column x"):
        node.bridge.record_materialization(request)


def test_suspected_export_requires_its_own_policy_entry(node):
    assert "no policy entry says whether it is one. It has the columns id" in capture_refusal(
        node, "new_export", "people"
    )
    assert get_column_states(node, "new_export")[0] == "unplaced"
    assert len(derive_asset(node, "old_export", "people")) == len(PEOPLE)


def test_unread_asset_with_personal_columns_is_listed(node):
    derive_asset(node, "forgotten", "people")
    unread = node.reader().list_exports().unread
    assert unread[f"{NORTH}/forgotten"] == ["email", "holder"]
    assert f"{NORTH}/people" not in unread


def test_export_that_writes_file_directly_is_refused(node, tmp_path):
    with (
        pytest.raises(comity.WriteRefused, match=r"to_csv in test_closed_exports.py:\d+"),
        open_step(node, outputs=["wards"], store=node.home / "data"),
    ):
        PEOPLE.to_csv(tmp_path / "all.csv")
    assert not (tmp_path / "all.csv").exists()


def run_upload(node, source, sent, *, annotated=True, name="upload", **options):
    """Materialize a source, and an asset that sends it. Returns the failure of that asset, if any."""

    @dg.asset(name=source)
    def table() -> pd.DataFrame:
        return PEOPLE

    def upload(given):
        return sent.append(given)

    upload.__annotations__ = {"return": None} if annotated else {}
    prefix = {} if "group_name" in options else {"key_prefix": "shipped"}
    upload_asset = dg.asset(name=name, ins={"given": dg.AssetIn(source)}, **prefix, **options)(upload)
    result = materialize_governed(node, [table, upload_asset])
    return "" if result.success else get_step_failure(result, upload_asset.op.name)[0]


@pytest.mark.parametrize("annotated", [True, False])
def test_step_may_send_closed_export_without_returning_table(node, annotated, tmp_path):
    sent = []
    assert not run_upload(node, "wards", sent, annotated=annotated)
    assert list(sent[0]) == ["id", "ward"]
    assert node.get_latest_version("shipped/upload")["columns"] == []
    assert "shipped/upload: no table" in node.run_for_output("why", "shipped/upload")
    node.run_for_output("lineage", "export", "shipped/upload", "--out", tmp_path / "bundle")
    verified = command("verify", tmp_path / "bundle", "--roots", node.home / "roots.toml").output
    assert "Comity did not observe what it sent" in verified


@pytest.mark.parametrize("source", ["internal_table", "pivot"])
def test_step_sending_non_closed_input_is_refused_before_start_with_fix(node, source, monkeypatch):
    monkeypatch.setitem(globals(), "PEOPLE", PEOPLE.assign(login="x"))
    sent = []
    text = run_upload(node, source, sent, name=f"of_{source}")
    assert f"may read only closed exports, but this one reads {source}." in text
    assert not sent


def test_unannotated_step_returning_none_gets_no_record(node):
    assert "The function ran" in run_upload(node, "internal_table", [], annotated=False, name="late")
    with pytest.raises(NotFoundError):
        node.get_latest_version("shipped/late")


class S3Files(dg.ConfigurableIOManager):
    """Its receiver takes each file away."""

    def handle_output(self, context, obj):
        pass

    def load_input(self, context):
        if context.asset_key.path == ["copied"]:
            return PEOPLE
        raise FileNotFoundError


def test_export_reruns_after_receiver_removes_file(node):
    with dg.DagsterInstance.ephemeral() as instance:
        for _ in range(2):
            asset = dg.asset(name="taken", io_manager_key="bucket")(lambda: PEOPLE)
            resources = {"bucket": S3Files()}
            govern(
                dg.Definitions(assets=[asset], resources=resources),
                home=node.home,
                code_root=CODE,
                purpose="study",
            )
            assert dg.materialize([asset], resources=resources, instance=instance).success


def test_asset_group_name_marks_asset_as_suspected_export(node):
    sent = []
    assert "but no policy entry" in run_upload(node, "wards", sent, name="grouped", group_name="exports")
    assert not sent


@pytest.mark.slow
def test_open_export_warns_and_narrower_allowlist_outdates_its_version(caplog):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition(
            "home", [north], build_policy_toml({"*/out": "outgoing", "*/**": "internal"}), PERSONAL_RULE
        )
        assert list(write(north, "out", PEOPLE.assign(email="none"))) == list(PEOPLE)
        assert "out is an open export, so every column is exported unless a rule matches it" in caplog.text
        assert "run `comity policy review`" in caplog.text
        harness.change_policy(
            "home",
            [north],
            build_closed_policy({"out": build_keep_entry("id"), "**": "internal"}, ""),
            PERSONAL_RULE,
        )
        with pytest.raises(comity.InputMissing, match="Affected columns: email, holder, ward"):
            derive_asset(north, "reader", "out")
        caplog.clear()
        assert list(write(north, "out", PEOPLE)) == ["id"]
        assert "open export" not in caplog.text
        restore_node(harness, north, back_up_node(north))
        assert get_column_states(north, "out")[1]["ward"] == "undecided"


@pytest.mark.slow
def test_exports_are_refused_until_restore_is_confirmed():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition(
            "home",
            [north],
            build_closed_policy({"wards": build_keep_entry("ward"), "**": "internal"}),
            PERSONAL_RULE,
        )
        restore_node(harness, north, back_up_node(north))
        write(north, "people", PEOPLE)
        with pytest.raises(comity.StepRefused, match="confirm the restore") as raised:
            derive_asset(north, "wards", "people")
        assert raised.value.retryable
        north.comity("node", "restore", "--confirm")
        assert list(derive_asset(north, "wards", "people")) == ["ward"]


@pytest.mark.slow
def test_wildcard_allowlist_without_classes_still_refuses_emails():
    with run_warehouse_clinic(
        build_closed_policy({"out": build_keep_entry("*")}, more=""), PERSONAL_RULE
    ) as north:
        assert list(write(north, "out", PEOPLE.drop(columns="email"))) == ["id", "holder", "ward"]
        with pytest.raises(comity.WriteRefused, match="`email` contains 60 email addresses"):
            write(north, "out", PEOPLE)


@pytest.mark.slow
def test_suspected_export_matching_no_pattern_is_refused():
    with run_warehouse_clinic(build_closed_policy({"people": "internal"}), PERSONAL_RULE) as north:
        with pytest.raises(comity.StepRefused, match=r"to_partner looks like an export \(the word"):
            write(north, "to_partner", PEOPLE)
        assert get_column_states(north, "to_partner") == ("unplaced", {})
        assert len(write(north, "other", PEOPLE)) == len(PEOPLE)


@pytest.mark.slow
def test_audit_mode_records_columns_and_withholds_nothing():
    with run_warehouse_clinic(
        build_closed_policy({"out": "outgoing", "**": "internal"}), PERSONAL_RULE
    ) as north:
        north.comity("audit-mode", "start", "*/**")

        @dg.asset
        def out() -> pd.DataFrame:
            return PEOPLE

        assert materialize_governed(north, [out]).output_for_node("out").equals(PEOPLE)
        (export,) = north.reader().list_exports().exports
        assert [column.shape.contact for column in export.columns] == ["", "e-mail addresses", "", ""]


@pytest.mark.slow
def test_allowlists_of_two_coalitions_intersect_and_owner_rule_still_applies(tmp_path, caplog):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        home_entries = {
            "narrower": build_keep_entry("id", more='keep_personal = ["holder"]'),
            "shared": build_keep_entry("ID", "ward", "email", more='keep_personal = ["holder"]'),
            "only_in_study": build_keep_entry("id"),
            "allowed_at_home": build_keep_entry("ward", more='keep_personal = ["id"]'),
            "allowed_in_study": build_keep_entry("id"),
            "**": "internal",
        }
        harness.create_coalition("home", [north], build_closed_policy(home_entries), PERSONAL_RULE)
        lines = 'keep_personal = ["holder"]'
        study_entries = {
            "narrower": build_keep_entry("id"),
            "shared": build_keep_entry("id", more=lines),
            "only_in_study": build_keep_entry("id", "ward"),
            "allowed_at_home": build_keep_entry("id"),
            "allowed_in_study": build_keep_entry("ward", more='keep_personal = ["id"]'),
            "internal_at_home": build_keep_entry("id"),
            "result": build_keep_entry("id", "holder", more='plain = ["holder"]'),
        }
        harness.create_coalition(
            "study", [north, institute], build_closed_policy(study_entries), PERSONAL_RULE
        )
        write(north, "people", PEOPLE.drop(columns="email"))
        assert list(derive_asset(north, "shared", "people")) == ["id", "holder"]
        assert list(derive_asset(north, "narrower", "people")) == ["id"]
        caplog.clear()
        derive_asset(north, "only_in_study", "people", lambda people: people[["id", "ward"]])
        assert "To review them, run `comity policy review`." in caplog.text
        for asset, options in {
            "narrower": ["", " --coalition study"],
            "allowed_at_home": [" --coalition study"],
            "allowed_in_study": [""],
            "internal_at_home": [" --coalition study"],
        }.items():
            stop = capture_refusal(
                north, asset, "people", lambda people: people.assign(id="zorb@mail.example")
            )
            assert re.findall("`comity policy publish(.*?)`", stop) == options, asset
        assert institute.step("result", f"{NORTH}/shared").outputs[0].columns == ["id", "holder"]
        (tmp_path / "own.cedar").write_text(BASE_RULES + PERSONAL_RULE)
        north.comity(
            "owner-policy",
            "publish",
            "--consent",
            "*=live",
            "--rules",
            tmp_path / "own.cedar",
            "--coalition",
            "study",
        )
        wait_until_truthy(lambda: institute.reader().list_owner_policies())
        assert institute.step("result", f"{NORTH}/shared").outputs[0].columns == ["id"]


@pytest.mark.slow
def test_review_of_shared_policy_retains_masked_column_in_export():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        institute = harness.member(INSTITUTE)
        home_entries = {
            "shared": build_keep_entry("id", more='mask = { email = "hidden" }'),
            "**": "internal",
        }
        harness.create_coalition("home", [north], build_closed_policy(home_entries), PERSONAL_RULE)
        harness.create_coalition(
            "study",
            [north, institute],
            study_policy := build_closed_policy({"shared": "outgoing"}),
            PERSONAL_RULE,
        )
        write(north, "people", PEOPLE)
        capture_refusal(north, "shared", "people")
        file = harness.write_policy_files("study", study_policy, PERSONAL_RULE) / "policy.toml"
        review = ("policy", "review", "--check", "--policy", file, "--coalition", "study")
        (export,) = north.comity(*review, status=1)["undecided"]
        assert {column["name"]: column["decision"] for column in export["columns"]}["email"] == "mask"
        harness.change_policy(
            "study",
            [north, institute],
            build_closed_policy({"shared": build_keep_entry("id", more='mask = ["email"]')}),
            PERSONAL_RULE,
        )
        table = derive_asset(north, "shared", "people")
        assert list(table) == [name for name in PEOPLE if name in ("id", "email")]
        assert not set(table.email) & set(PEOPLE.email)


@pytest.mark.slow
def test_closed_policy_in_older_coalition_prompts_upgrade():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        with use_founding_edition(Edition.FIFTH):
            harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}), PERSONAL_RULE)
        site = harness.write_policy_files(
            "home", build_closed_policy({"out": build_keep_entry("id")}), PERSONAL_RULE
        )
        text = north.run_for_output("policy", "publish", "--policy", site / "policy.toml", status=2)
        assert re.search(
            r"requires a coalition upgrade: it uses `keep` or `closed`.*comity\s+coalition\s+upgrade",
            text,
            re.DOTALL,
        )


MODELS = {
    "models/given.sql": "select range as id, 'Zorb' || range as holder, 'north' as ward from range(60)",
    "models/only_personal.sql": "select * from {{ ref('given') }}",
    "models/below.sql": "select 1 as one from {{ ref('only_personal') }}",
    "models/wards.sql": "select * from {{ ref('given') }}",
}


@pytest.mark.slow
def test_dbt_records_columns_in_audit_mode_and_refuses_all_personal_export(tmp_path, monkeypatch):
    dbt_locations.use_forked_dbt(monkeypatch)
    # A step in audit mode asks dbt for its version, as it does without Comity.
    monkeypatch.setattr(dbt_locations.resource, "check_output", subprocess.check_output, raising=False)
    manifest = dbt_locations.write_project(tmp_path, MODELS)

    def run(north):
        project = dbt_locations.build_dbt_definitions(manifest)
        return materialize_governed(north, list(project.assets), resources=project.resources)

    with run_warehouse_clinic(build_closed_policy(ENTRIES), PERSONAL_RULE) as north:
        north.comity("audit-mode", "start", "*/**")
        assert run(north).success
        assert get_column_states(north, "wards") == (
            "listed",
            {"id": "kept", "holder": "withheld", "ward": "kept"},
        )
        north.comity("audit-mode", "end", "*/**")
        result = run(north)
        materialized_names = {event.asset_key.path[-1] for event in result.get_asset_materialization_events()}
        assert (result.success, materialized_names) == (False, {"given", "wards"})
        assert "`mask`, `keep_personal`, or `plain`" in north.run_for_output("why", "only_personal")
        assert "only at build time" in north.run_for_output("why", "wards")
        assert "only at build time" not in north.run_for_output("why", "given")
