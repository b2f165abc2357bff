"""Tests copies of classified columns in each kind of step, with real nodes.

The tests cover the class that a copy inherits, the restrictions that apply to it, and the second intent that it
triggers.
"""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import dagster as dg
import duckdb
import pandas as pd
import pyarrow as pa
import pytest

import comity
import command_line
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.node.client import CodedReason, NodeError, PermittedOutput
from comity.protocol.decision_inputs.editions import Edition
from comity.steps.lifecycle.second_intent import is_less_restrictive
from script_clinic import _CODE, NO_NAMES, read_all_files, run_copy_step, run_source_step
from study_coalitions import (
    APPROVED,
    DEFERRED,
    INSTITUTE,
    NORTH,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_approver,
    run_study_harness,
    use_founding_edition,
)

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.xdist_group("copied_columns"),
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning"),
]
PEOPLE = pd.DataFrame(
    {"email": [f"p{n}@mail.example" for n in range(40)], "days": [n % 7 for n in range(40)]}
)
COPY_MESSAGE = "`contact` contains the values from `email`"
CLASSED = {"*/patients": 'health\ncolumn_classes = { identifier = ["email"] }'}
ENTRIES = {
    **CLASSED,
    "*/out/exempt": 'released\ncolumn_classes = { plain = ["contact"] }',
    "*/out/listed": 'released\ncolumns = { contact = "plain", days = "plain" }',
    "*/out/other_class": 'released\ncolumns = { contact = "channel", days = "plain" }',
    "*/out/wildcard": 'released\ncolumn_classes = { identifier = ["*email"] }',
    "*/out/**": "released",
    "*/own/listed": 'internal\ncolumns = { contact = "plain", days = "plain" }',
    "*/own/**": "internal",
}
MASKED = '@mode("restrict") @reason("masked") @obliges("{}")'
RULES = (
    NO_NAMES
    + build_asset_rule("own/by_name", MASKED.format("fixed(columns=email, value=hidden)"))
    + build_asset_rule("own/by_class", MASKED.format("pseudonym(class=identifier)"))
    + build_asset_rule("own/open*", MASKED.format("fixed(class=identifier, text=not_x0020_shown)"))
    + build_asset_rule("own/hashed*", MASKED.format("pseudonym(class=identifier)"))
    + build_asset_rule("own/pairs", MASKED.format("min_group_rows(columns=days|sex, rows=3)"))
    + build_asset_rule("own/listed", MASKED.format("pseudonym(columns=email)"))
    + build_asset_rule("out/approved", DEFERRED, APPROVED)
)


@pytest.fixture(scope="module")
def running_member():
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml(ENTRIES), RULES)
        yield north


@pytest.fixture
def north(running_member, tmp_path, monkeypatch):
    return enter_project(running_member, tmp_path, monkeypatch)


def enter_project(member, folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.setenv("COMITY_HOME", str(member.home))
    run_source_step("patients", PEOPLE)
    return member


def rename_email(table):
    return table[table.days > 0].rename(columns={"email": "contact"}).reset_index(drop=True)


def with_copy(table):
    return table.assign(contact=table.email)


def build_lake_asset(name, **options):
    deltalake = pytest.importorskip("deltalake")
    append = partial(deltalake.write_deltalake, "lake", mode="append")
    return comity.Asset(name, load=lambda: deltalake.DeltaTable("lake"), save=append, **options)


def export(asset, change=rename_email, source="patients", **options):
    with comity.step(inputs=[source], outputs=[asset], **_CODE | options) as step:
        step.write(getattr(asset, "name", asset), change(step.read(source)))
    return step


def read_stored(name):
    return pd.read_parquet(f"data/{name}.parquet")


def verify_bundle(member, asset, *coalition):
    member.run_for_output("lineage", "export", asset, "--out", "proof.bundle", "--force", *coalition)
    member.run_for_output("coalition", "roots", "--out", "roots.toml", "--force", *coalition)
    command_line.run_comity("verify", "proof.bundle", "--roots", "roots.toml")


def test_renamed_column_is_withheld_and_node_stores_no_values(north, caplog):
    step = export("out/a", run="renaming")
    assert (list(read_stored("out/a")), step.versions[0].columns_withheld) == (["days"], ("contact",))
    assert COPY_MESSAGE in caplog.text
    for question in ("out/a", "out/a.contact", "renaming"):
        assert COPY_MESSAGE in north.run_for_output("why", question).splitlines()[0]
    assert "was withheld" in north.run_for_output("why", "out/a.contact")
    assert not any(b"@mail.example" in data for data in read_all_files(north.home).values())
    verify_bundle(north, "out/a")


@pytest.mark.usefixtures("north")
def test_copy_retains_class_in_downstream_steps():
    export("own/cleaned", lambda table: table.assign(login=table.pop("email").str.upper()))
    assert list(read_stored("own/cleaned")) == ["days", "login"]
    assert run_copy_step("own/cleaned", "out/b").versions[0].columns_withheld == ("login",)


@pytest.mark.usefixtures("north")
def test_class_assigned_only_by_output_entry_applies_to_copy():
    run_source_step("own/raw", PEOPLE)
    assert export("out/wildcard", source="own/raw").versions[0].columns == ("days",)
    assert export("out/c", source="own/raw").versions[0].columns == ("contact", "days")


@pytest.mark.usefixtures("north")
@pytest.mark.parametrize(("name", "is_kept"), [("exempt", True), ("listed", True), ("other_class", False)])
def test_copy_is_exempt_only_if_policy_declares_it_plain(name, is_kept):
    assert ("contact" in export(f"out/{name}").versions[0].columns) == is_kept


def test_declared_source_and_aggregate_need_no_second_intent(north, caplog):
    export(comity.Asset("own/declared", sources={"contact": ["email"]}), run="once")
    export(
        "out/counts",
        lambda table: table.groupby("days", as_index=False).agg(n=("email", "count")),
        run="once",
    )
    assert len(north.comity("why", "once")["intents"]) == 2
    assert "values from" not in caplog.text


@pytest.mark.usefixtures("north")
@pytest.mark.parametrize("asset", ["out/daily", "own/by_name"])
def test_empty_table_reuses_copies_detected_in_previous_run(asset):
    columns = export(asset).versions[0].columns
    assert export(asset, lambda table: rename_email(table[:0])).versions[0].columns == columns
    assert "contact" in export(asset, lambda table: table.assign(contact="desk")).versions[0].columns
    assert set(read_stored(asset).contact) == {"desk"}


@pytest.mark.quick
@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(("name", "columns"), [("out/lake", None), ("out/pond", ["contact", "days"])])
def test_existing_copy_in_lake_fails_empty_append_and_pruning(north, name, columns):
    asset = build_lake_asset(name, columns=columns)
    run_source_step(asset, rename_email(PEOPLE))
    for rows in (40, 0):
        with pytest.raises(comity.StepRefused, match="contact"):
            export(asset, lambda table, rows=rows: rename_email(table[:rows]))
    assert "contact" in north.run_for_output(
        "node", "prune", "--snapshots", "lake", "--asset", name, status=1
    )


@pytest.mark.usefixtures("north")
def test_known_copy_stays_withheld_with_single_short_or_null_value():
    export("out/small")
    for value in ("ada", None):
        run_source_step("patients", pd.DataFrame({"email": pd.array([value], "string"), "days": [1]}))
        assert export("out/small").versions[0].columns == ("days",)


@pytest.mark.usefixtures("north")
@pytest.mark.parametrize("columns", [None, ["days"]])
def test_copy_in_unnamed_index_is_refused(columns):
    saved_tables = []
    asset = comity.Asset(
        "out/indexed", columns=columns, load=lambda: saved_tables[-1], save=saved_tables.append
    )
    with pytest.raises(comity.StepRefused, match="index contains the values of `email`"):
        export(asset, lambda table: table.set_index("email").rename_axis(None))
    assert not saved_tables


@pytest.mark.quick
def test_second_permit_with_lower_threshold_counts_as_wider():
    def build_permit(least):
        terms = [CodedReason("min_count", {"column": "n", "at_least": least})]
        return PermittedOutput("a/b", "", "restrict", [], all_columns=True, obligations=terms)

    assert [is_less_restrictive(build_permit(least), build_permit(5)) for least in (5, 2)] == [False, True]


def test_why_warns_column_may_have_been_renamed_before_classification(north):
    run_source_step("own/raw", rename_email(PEOPLE))
    run_copy_step("own/raw", "out/wildcard")
    assert "may still be present under another name" in north.run_for_output("why", "out/wildcard.email")
    export("out/wildcard")
    assert "may still be present" not in north.run_for_output("why", "out/wildcard.email")


@pytest.mark.quick
def test_listed_copy_that_bypasses_mask_logs_warning(north, caplog):
    export("own/listed")
    assert "with no column named email to mask" in north.run_for_output("why", "own/listed")
    assert "is NOT masked" in caplog.text


def test_copy_is_masked_or_pseudonymized_like_its_source(north):
    for change in (rename_email, with_copy):
        export("own/by_name", change)
        assert set(read_stored("own/by_name").contact) == {"hidden"}
    assert "was masked" in north.run_for_output("why", "own/by_name.contact")
    export("own/by_name")
    assert f"has no column named email. {COPY_MESSAGE}" in north.run_for_output("why", "own/by_name.email")
    verify_bundle(north, "own/by_name")
    export(comity.Asset("own/by_class", columns=["email", "contact"]), with_copy)
    table = read_stored("own/by_class")
    assert table.contact.equals(table.email)
    assert table.contact.str.startswith("p_").all()


@pytest.mark.usefixtures("north")
@pytest.mark.parametrize("columns", [None, ["remark"]])
def test_partial_copy_is_refused_in_export_and_classified_internally(columns):
    def build_remarks(table):
        return pd.DataFrame({"remark": [table.email[3], *(f"note {n}" for n in range(30))], "days": 1})

    for _ in range(2):
        with pytest.raises(comity.StepRefused, match="`remark` contains some values from `email`") as refusal:
            export(comity.Asset("out/remarks", columns=columns and [*columns, "days"]), build_remarks)
    assert refusal.value.codes == ["column_copied"]
    assert not read_all_files("data/out")
    export("own/remarks", build_remarks)
    assert run_copy_step("own/remarks", "out/d").versions[0].columns == ("days",)


@pytest.mark.usefixtures("north")
def test_copies_are_detected_in_every_output_and_store_of_step():
    saved_tables = []
    outputs = [
        "out/first",
        comity.Asset("out/saved", load=lambda: saved_tables[-1], save=saved_tables.append),
        comity.Asset("out/db", store="a.duckdb"),
    ]
    with comity.step(inputs=["patients"], outputs=outputs, **_CODE) as step:
        table = step.read("patients")
        step.write("out/first", table[["days"]])
        step.write("out/saved", rename_email(table))
        step.write("out/db", pa.table(rename_email(table)).to_reader())
    assert [(version.columns, version.rows) for version in step.versions] == [
        (("days",), rows) for rows in (34, 40, 34)
    ]


@pytest.mark.usefixtures("north")
@pytest.mark.parametrize("rows_max", [9, 99])
def test_directly_written_table_containing_copy_is_refused(rows_max, monkeypatch):
    monkeypatch.setattr("comity.steps.tables.column_values.ENGINE_ROWS", rows_max)
    with duckdb.connect("engine.duckdb") as engine:
        asset = comity.Asset("out/table", table=comity.Table("rows", engine), writes_itself=True)
        with (
            pytest.raises(comity.StepRefused, match="contact") as refusal,
            comity.step(inputs=["patients"], outputs=[asset], **_CODE) as step,
        ):
            engine.from_df(rename_email(step.read("patients"))).create("rows")
    assert COPY_MESSAGE in str(refusal.value)


def test_record_references_input_version_read_despite_newer_version(north):
    read = north.get_latest_version("patients")["actuation"]
    export("out/late", lambda table: run_source_step("patients", PEOPLE[:5]) and rename_email(table))
    assert north.get_latest_version("out/late")["inputs"] == [read]


def test_why_includes_latest_of_intents_submitted_in_same_second(north):
    for _ in range(8):
        step = export("out/often")
        newest = north.bridge.submit_step(north.build_step_request("out/often", "patients")).intent
        explained_intents = {
            row["intent"]["intent"] for row in north.reader().get_explanation("out/often")["intents"]
        }
        assert {step.intent, newest} <= explained_intents


@pytest.mark.quick
def test_follow_up_intent_must_have_same_run_and_outputs(north):
    request = north.build_step_request("out/mine", "patients")
    first = north.bridge.submit_step(request).intent
    for other in (
        replace(request, run="another"),
        north.build_step_request("out/others", "patients", run=request.run),
    ):
        with pytest.raises(NodeError, match="follows"):
            north.bridge.submit_step(replace(other, follows=first))


def test_rerun_resumes_deferred_second_intent(north):
    approve = create_approver(north, "home")
    works = []
    errors = []
    for _ in range(3):
        with pytest.raises(comity.StepDeferred) as deferral:
            export("out/approved", lambda table: works.append(1) or rename_email(table), wait_max_s=0.3)
        errors.append(deferral.value)
        if len(errors) != 2:
            approve(deferral.value.intent)
            assert north.bridge.get_step(deferral.value.intent, 30).permit
    assert errors[0].intent != errors[1].intent == errors[2].intent
    assert (works, read_all_files("data/out")) == ([1], {})
    assert COPY_MESSAGE in str(errors[1])
    step = export("out/approved")
    assert (step.intent, step.versions[0].columns) == (errors[1].intent, ("days",))


@pytest.mark.quick
def test_exec_output_is_checked_for_copies_from_input_file(north):
    Path("copy.sh").write_text('sed 1s/email/contact/ "$COMITY_INPUT_A" > "$COMITY_OUTPUT_B"')
    Path("rows.txt").write_text(PEOPLE.to_csv(index=False))
    table = '[{}]\nasset = "{}"\nfile = "{}.csv"\n'.format
    Path("first.toml").write_text(f'step = "first"\n{table("outputs.a", "patients", "a")}format = "csv"')
    plan = f'step = "next"\n{table("inputs.a", "patients", "a")}{table("outputs.b", "out/command", "b")}format = "csv"'
    Path("next.toml").write_text(plan)
    run = partial(command_line.run_comity, "exec", "--home", north.home, "--intent")
    run("first.toml", "--", "sh", "-c", 'cp rows.txt "$COMITY_OUTPUT_A"')
    run("next.toml", "--", "sh", "copy.sh")
    assert list(pd.read_csv("b.csv")) == ["days"]
    assert COPY_MESSAGE in north.run_for_output("why", "out/command")
    Path("copy.sh").write_text(
        '(echo contact; seq -f "note %g" 30; echo p1@mail.example) > "$COMITY_OUTPUT_B"'
    )
    refusal = run("next.toml", "--", "sh", "copy.sh", status=1)
    assert "contains some values" in refusal.output + refusal.errors
    assert "not started" not in refusal.output + refusal.errors


def materialize_assets(manager, *assets):
    @dg.asset
    def patients() -> pd.DataFrame:
        return PEOPLE

    defs = govern(dg.Definitions([patients, *assets], resources={"io_manager": manager}), **_CODE)
    return defs.resolve_implicit_global_asset_job_def().execute_in_process()


@pytest.mark.parametrize("is_own", [True, False])
def test_copies_are_withheld_in_dagster_assets_graphs_and_multi_assets(north, is_own):
    schema = dg.TableSchema.from_name_type_dict({"contact": "string", "days": "int"})

    @dg.asset(key=["out", "declared"], metadata={"dagster/column_schema": schema})
    def declared(patients: pd.DataFrame):
        return dg.Output(rename_email(patients), metadata={"preview": patients.to_csv()})

    @dg.graph_asset(key=["out", "graph"])
    def graph(patients):
        return dg.op(name="passed")(lambda table: table)(dg.op(rename_email)(patients))

    outs = {name: dg.AssetOut(key=["out", name]) for name in ("parent", "child")}
    deps = {"parent": {dg.AssetKey("patients")}, "child": {dg.AssetKey(["out", "parent"])}}

    @dg.multi_asset(outs=outs, internal_asset_deps=deps)
    def both(patients: pd.DataFrame):
        return patients[["days"]], rename_email(patients)

    manager = GovernedFilesIOManager(base="data") if is_own else dg.FilesystemIOManager(base_dir="data")
    result = materialize_assets(manager, declared, graph, both)
    for name in ("declared", "graph", "child"):
        assert list(read_stored(f"out/{name}") if is_own else pd.read_pickle(f"data/out/{name}")) == ["days"]  # noqa: S301
    assert "@mail.example" not in str(result.all_events)
    assert (
        north.get_latest_version("out/parent")["actuation"] in north.get_latest_version("out/child")["inputs"]
    )
    verify_bundle(north, "out/child")


def test_class_is_masked_in_output_without_declared_columns(north):
    export("own/open", lambda table: table.assign(contact=table.email, email_x="other"))
    assert set(read_stored("own/open").drop(columns="days").to_numpy().flat) == {"not shown"}
    for column in ("contact", "email_x", "days"):
        assert ("was masked" in north.run_for_output("why", f"own/open.{column}")) == (column != "days")
    verify_bundle(north, "own/open")
    export("own/open", lambda table: table[["days"]])
    assert "with no column in the class identifier to mask" in north.run_for_output("why", "own/open")


@pytest.mark.usefixtures("north")
@pytest.mark.parametrize("is_own", [True, False])
def test_pseudonymized_class_is_not_hashed_again_downstream(is_own):
    @dg.asset(key_prefix="own")
    def hashed(patients: pd.DataFrame) -> pd.DataFrame:
        return patients

    @dg.asset(key_prefix="own")
    def hashed_again(hashed: pd.DataFrame) -> pd.DataFrame:
        return hashed

    manager = GovernedFilesIOManager(base="data") if is_own else dg.FilesystemIOManager(base_dir="data")
    materialize_assets(manager, hashed, hashed_again)
    read = read_stored if is_own else lambda name: pd.read_pickle(f"data/{name}")  # noqa: S301
    assert read("own/hashed").email.str.startswith("p_").all()
    assert read("own/hashed").equals(read("own/hashed_again"))


@pytest.mark.quick
def test_class_is_masked_in_lake_table(north):
    for _ in range(2):
        export(build_lake_asset("own/open_lake"))
    assert set(pd.read_parquet("lake").contact) == {"not shown"}
    north.run_for_output("node", "prune", "--snapshots", "lake", "--asset", "own/open_lake")


@pytest.mark.quick
@pytest.mark.usefixtures("north")
def test_class_is_masked_in_sql_query():
    with duckdb.connect("engine.duckdb") as engine:
        engine.from_df(PEOPLE).create("people")
        asset = comity.Asset("own/open_sql", table=comity.Table("masked", engine))
        export(asset, lambda _: comity.Query("select * from people"))
        with pytest.raises(comity.StepRefused, match="contact"):
            export(asset, lambda _: comity.Query("select upper(email) as contact from people"))
        assert engine.sql("select distinct email from masked").fetchall() == [("not shown",)]


def test_each_coalition_masks_its_own_class(tmp_path, monkeypatch):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        for name, column, code in (("home", "email", "pseudonym"), ("study", "days", "fixed")):
            entries = {
                "*/patients": f'health\ncolumn_classes = {{ {name} = ["{column}"] }}',
                "*/own/**": "internal",
            }
            rules = '@id("all") permit(principal, action, resource);' + build_asset_rule(
                "own/*", MASKED.format(f"{code}(class={name})")
            )
            harness.create_coalition(name, [north], build_policy_toml(entries), rules)
        enter_project(north, tmp_path, monkeypatch)
        run_copy_step("patients", "own/a")
        run_copy_step("own/a", "own/b")
        assert read_stored("own/a").email.str.startswith("p_").all()
        assert read_stored("own/a").days.isna().all()
        assert read_stored("own/a").email.equals(read_stored("own/b").email)
        verify_bundle(north, "own/b", "--coalition", "study")


@pytest.mark.quick
def test_withheld_small_groups_over_two_columns_are_reported(north):
    export("own/pairs", lambda table: table.assign(sex=[*"fm"] * 20))
    assert len(read_stored("own/pairs")) == 36
    assert "fewer than 3 rows, grouped by days and sex" in north.run_for_output("why", "own/pairs")
    assert "days, sex  4     5 / f, 6 / m" in north.run_for_output("withheld", "own/pairs")


@pytest.mark.quick
def test_copy_in_directly_written_file_inherits_class(north):
    @dg.asset(key=["own", "placed"], metadata={"comity/data": "placed.parquet"})
    def placed(patients: pd.DataFrame) -> None:
        rename_email(patients).to_parquet("placed.parquet")

    materialize_assets(GovernedFilesIOManager(base="data"), placed)
    assert "class identifier" in north.run_for_output("why", "own/placed.contact")


def test_sealed_output_with_filter_list_gets_keys_for_second_intent(tmp_path, monkeypatch):
    rules = NO_NAMES + build_asset_rule(
        "out/sealed", MASKED.format("without_listed(column=days, list=own/list)")
    )
    entries = {"*/own/opened": ENTRIES["*/own/**"], **ENTRIES}
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition(
            "home", [north], 'sealed = ["health", "released"]\n' + build_policy_toml(entries), rules
        )
        back_up_node(north)
        enter_project(north, tmp_path, monkeypatch)
        run_source_step(comity.Asset("own/list", subject="days"), pd.DataFrame({"days": [1, 2, 3, 4, 5]}))
        export("out/sealed", lambda table: harness.restart(north) or rename_email(table))
        run_copy_step("out/sealed", "own/opened")
        assert read_stored("own/opened").to_dict("list") == {"days": [6] * 5}
        north.run_for_output("audit", "--out", "report")
        for phrase in ("the step returned: contact.", "contact is a copy of email"):
            assert phrase in Path("report/decisions.jsonl").read_text()
        command_line.run_comity("verify", "report", "--roots", "report/roots.toml")


@pytest.mark.quick
def test_audit_mode_flags_unclassified_columns_by_their_values(north):
    @dg.asset(key=["own", "audit", "dagster"])
    def audited(patients: pd.DataFrame) -> pd.DataFrame:
        return patients.assign(line="+49 30 1234567")

    north.comity("audit-mode", "start", "own/audit/**")
    export("own/audit/script", lambda table: table.assign(x=table.email))
    materialize_assets(GovernedFilesIOManager(base="data"), audited)
    assert [gap["columns"] for gap in north.comity("audit-mode", "report")["left_open"]] == [["line"], ["x"]]
    assert "x (its values look like email addresses)" in north.run_for_output("audit-mode", "report")
    assert list(read_stored("own/audit/script")) == ["email", "days", "x"]
    assert not any(
        re.search(rb"30 ?1234567", data)
        for name, data in read_all_files(north.home).items()
        if "store" in name
    )


@pytest.mark.parametrize("edition", [Edition.FOURTH, Edition.FIFTH])
def test_cross_coalition_copy_is_withheld_but_only_warns_before_fifth_edition(
    edition, tmp_path, monkeypatch, caplog
):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        partner = harness.member(INSTITUTE)
        harness.create_coalition("home", [north], build_policy_toml({**CLASSED, "*/**": "internal"}))
        with use_founding_edition(edition):
            harness.create_coalition(
                "study", [north, partner], build_policy_toml({"*/out/**": "released"}), NO_NAMES
            )
        enter_project(north, tmp_path, monkeypatch)
        declared = comity.Asset("out/declared", columns=["contact", "days"])
        assert ("contact" in export(declared).versions[0].columns) == (edition is Edition.FOURTH)
        if edition is Edition.FOURTH:
            with pytest.raises(comity.WriteRefused, match="comity coalition upgrade --coalition study"):
                export("out/open")
            assert "comity coalition upgrade --coalition study" in caplog.text
            return
        assert "contact" not in export("out/open").versions[0].columns
        assert COPY_MESSAGE in north.run_for_output("why", "out/open")
        assert not any(b"email" in record.to_bytes() for record in north.list_records("study", "intent"))
        verify_bundle(north, "out/open", "--coalition", "study")
        with pytest.raises(comity.InputMissing, match="was materialized after the step read it"):
            export("out/late", lambda table: run_source_step("patients", PEOPLE[:5]) and rename_email(table))


@pytest.mark.usefixtures("north")
def test_known_copy_survives_fillna_and_mask_applies_to_upstream_copy():
    export("own/twice", with_copy)
    run_copy_step("own/twice", "own/by_name")
    assert set(read_stored("own/by_name").contact) == {"hidden"}
    export("out/filled")
    run_source_step("patients", pd.DataFrame({"email": ["ab", "cd", None], "days": 1}))
    assert export("out/filled", lambda table: rename_email(table).fillna("-")).versions[0].columns == (
        "days",
    )


@pytest.mark.quick
@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize(
    ("rule", "sources"), [("", {}), ("", {"contact": ["email"]}), ("fixed(columns=email)", {})]
)
def test_pruning_detects_copy_withheld_by_later_policy(rule, sources, tmp_path, monkeypatch):
    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml(ENTRIES), NO_NAMES)
        enter_project(north, tmp_path, monkeypatch)
        export(build_lake_asset("own/lake", sources=sources))
        prune_arguments = ("node", "prune", "--snapshots", "lake", "--asset", "own/lake")
        north.run_for_output(*prune_arguments)
        if rule:
            harness.change_policy(
                "home",
                [north],
                build_policy_toml(ENTRIES),
                NO_NAMES + build_asset_rule("own/lake", MASKED.format(rule)),
            )
        else:
            harness.change_policy(
                "home", [north], build_policy_toml(ENTRIES | {"*/own/**": "released"}), NO_NAMES
            )
        assert "contact" in north.run_for_output(*prune_arguments, status=1)


@pytest.mark.usefixtures("north")
def test_copy_whose_name_is_too_long_to_mask_is_refused():
    """An obligation can list at most 255 characters of a name, and each of these letters is escaped as 7."""
    longest_name = "ж" * 36
    too_long_name = "ж" * 37
    export("own/by_name", lambda table: table.assign(**{longest_name: table.email}))
    assert set(read_stored("own/by_name")[longest_name]) == {"hidden"}
    for _ in range(2):
        with pytest.raises(comity.StepRefused) as refusal:
            export("own/by_name", lambda table: table.assign(**{too_long_name: table.email}))
        assert refusal.value.codes == ["form_invalid"]
    assert list(read_stored("own/by_name")) == ["email", "days", longest_name]

    # A mask for a class needs no list of names, if the output doesn't declare its columns.
    export("own/by_class", lambda table: table.assign(**{too_long_name: table.email}))
    assert read_stored("own/by_class")[too_long_name].str.startswith("p_").all()
