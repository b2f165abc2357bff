"""Closed exports under a real node: the lines of an entry, steps that ship data, and the parts that meet them.

`tests/test_output_contract.py` takes the three locks through every kind of step and store.
"""

from __future__ import annotations

import logging
import re

import dagster as dg
import pandas as pd
import pytest

import comity
from comity.node.client import ActuationForm, NodeError, NotFoundError, OutputForm, StartForm
from comity.node.coalition.rule_lines import BASE_RULES, PERSONAL_RULE
from comity.protocol.deciding.editions import Edition
from comity.protocol.writing.identifiers import sha256
from command_line import comity as command
from dagster_runs import failure
from studies import INSTITUTE, NORTH, backup, founding_in, policy, restore, studies
from warehouse_clinic import materialize, running_clinic, step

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


def closed(entries, more=CLASSES):
    return 'closed = ["outgoing"]\n' + policy(
        {f"*/{name}": lines for name, lines in entries.items()}, more=more
    )


def keeping(*columns, more=""):
    return f"outgoing\nkeep = {list(columns)}\n{more}"


ENTRIES = {
    "wards": keeping("id", "ward", more='withhold = ["holder"]'),
    "renamed": keeping("id", "login"),
    "masked": keeping("id", more='mask = { login = "hidden" }'),
    "copy_masked": keeping("id", "contact", more='mask = { holder = "hidden" }'),
    "by_class": keeping("id", "login", more='pseudonymize = ["class:personal"]'),
    "personal": keeping("id", more='keep_personal = ["login"]'),
    "conditional": keeping("id", more='keep_personal = ["holder"]'),
    "plain": keeping("id", "login", more='plain = ["login"]'),
    "only_personal": keeping("holder"),
    "remarks": keeping("id", "remark"),
    "pivot": keeping("*", more='mask = { login = "hidden" }'),
    "shipped/**": "outgoing",
    "old_export": "internal",
    "**": "internal",
}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_clinic(closed(ENTRIES), PERSONAL_RULE + FOR_AGENTS) as north:
        write(north, "people", PEOPLE)
        make(north, "staged", "people", lambda people: people.rename(columns={"holder": "login"}))
        yield north


def write(node, name, table, inputs=(), **options):
    with step(node, inputs=list(inputs), outputs=[name], store=node.home / "data", **options) as block:
        tables = [block.read(source) for source in inputs]
        block.write(name, table(*tables) if callable(table) else table)
    return pd.read_parquet(node.home / "data" / f"{name}.parquet")


def make(node, name, source, change=lambda table: table):
    return write(node, name, change, [source])


def refusal(node, name, source, change=lambda table: table):
    with pytest.raises(comity.StepRefused) as caught:
        make(node, name, source, change)
    assert "zorb" not in str(caught.value).lower()
    return str(caught.value)


def classes(node, asset, column):
    origins = node.reader().why(asset, column)["intents"][0]["column_classes"]
    return sorted({origin["data_class"] for origin in origins})


def states(node, asset, coalition=""):
    (export,) = (
        export for export in node.reader(coalition).exports().exports if export.asset.endswith(f"/{asset}")
    )
    return export.kind, {column.name: column.state for column in export.columns}


def test_an_unlisted_column_stays_and_the_run_names_it_unless_somebody_has_decided(node, caplog):
    with caplog.at_level(logging.WARNING):
        assert list(make(node, "wards", "people")) == ["id", "ward"]
    assert (
        "without email, because `keep` does not list them. To decide on them, run `comity policy review`"
        in caplog.text
    )
    assert states(node, "wards") == (
        "listed",
        {"id": "kept", "email": "undecided", "holder": "withheld", "ward": "kept"},
    )


def test_the_note_has_shapes_sources_and_classes_and_no_value(node):
    refusal(node, "shipped/noted", "staged")
    (export,) = (export for export in node.reader().exports().exports if export.asset.endswith("/noted"))
    columns = {column.name: column for column in export.columns}
    assert [name for name, column in columns.items() if column.is_personal] == ["email", "login"]
    assert columns["login"].sources == ["staged.login"]
    assert columns["login"].shape.in_words() == "text, nearly all distinct"
    assert "orb" not in repr(export)


def test_a_column_that_was_renamed_upstream_stops_the_step_and_the_review_learns_of_it(node):
    assert "`login` has the class personal from north.example/" in refusal(node, "renamed", "staged")
    assert states(node, "renamed")[1]["login"] == "undecided"


def test_a_copy_in_the_export_itself_stops_the_step(node):
    text = refusal(node, "renamed", "people", lambda people: people.rename(columns={"holder": "login"}))
    assert '`keep_personal = ["login"]`' in text


def test_a_kept_personal_column_that_the_table_lacks_is_no_error(node):
    assert list(make(node, "renamed", "staged", lambda staged: staged[["id"]])) == ["id"]
    assert node.version("renamed")["columns_withheld"] == []


def test_an_export_of_only_personal_columns_is_refused_with_the_lines(node):
    assert "`mask`, `keep_personal` or `plain`" in refusal(node, "only_personal", "people")


@pytest.mark.parametrize(
    ("asset", "value", "classed"),
    [
        ("masked", "hidden", []),
        ("by_class", "p_[0-9a-f]{32}", []),
        ("personal", "Zorb0", ["personal"]),
        ("plain", "Zorb0", []),
    ],
)
def test_a_line_holds_for_its_column_whatever_that_inherits(node, asset, value, classed):
    assert re.fullmatch(value, make(node, asset, "staged").login[0])
    assert classes(node, asset, "login") == classed


def test_the_copy_of_a_masked_column_is_masked_too(node):
    stored = make(node, "copy_masked", "people", lambda people: people.rename(columns={"holder": "contact"}))
    assert set(stored.contact) == {"hidden"}


def test_no_line_lifts_a_rule_with_a_condition(node):
    assert list(make(node, "conditional", "people")) == ["id"]


def test_any_column_leaves_a_pivot_but_no_personal_one_and_no_address_as_a_name(node):
    stored = make(node, "pivot", "staged")
    assert (list(stored), set(stored.login)) == (["id", "login", "ward"], {"hidden"})
    with pytest.raises(comity.WriteRefused, match="the names of its columns are e-mail addresses"):
        write(node, "pivot", pd.DataFrame({"login": ["a"], "ada@mail.example": [1]}))


def test_harmless_exempts_single_values_and_is_not_published(node, tmp_path):
    remarks = pd.DataFrame({"id": [1, 2], "remark": ["ask Help@shop.example", "paid"]})
    with pytest.raises(comity.WriteRefused, match=r"`remark` has 1 e-mail address\."):
        write(node, "remarks", remarks)
    assert states(node, "remarks")[1]["remark"] == "undecided"
    entries = ENTRIES | {"remarks": keeping("id", "remark", more='harmless = ["help@shop.example"]')}
    (tmp_path / "comity").mkdir()
    (tmp_path / "comity/policy.toml").write_text(closed(entries))
    (tmp_path / "work.py").write_text("")
    options = {"home": node.home, "code_root": tmp_path, "purpose": "study", "store": node.home / "data"}
    with comity.step(outputs=["remarks"], **options) as block:
        block.write("remarks", remarks)
    assert states(node, "remarks")[1]["remark"] == "kept"
    with (
        pytest.raises(comity.WriteRefused, match="has 1 e-mail address"),
        comity.step(outputs=["remarks"], **options) as block,
    ):
        block.write("remarks", remarks.assign(remark=["help@shop.example", "ada@shop.example"]))


def test_an_address_in_the_last_batch_of_a_large_table_stops_it(node, monkeypatch):
    import pyarrow as pa

    from comity.steps.tables import batches

    monkeypatch.setattr(batches, "LARGE_BYTES", 1_000)
    table = pa.table({"id": range(5_000), "remark": ["paid"] * 4_999 + ["to ada@mail.example"]})
    with pytest.raises(comity.WriteRefused, match="has 1 e-mail address"):
        write(node, "remarks", table.to_reader(max_chunksize=100))


def test_the_node_records_no_column_beyond_the_list(node):
    answer = node.step([OutputForm("wards")])
    (output,) = answer.outputs
    started = node.bridge.start(StartForm(answer.intent, output.asset))
    form = ActuationForm(
        answer.intent, started.start, output.asset, sha256(b"").hex(), 0, "text/csv", columns=["x"]
    )
    with pytest.raises(NodeError, match="x is outside of the permitted extent"):
        node.bridge.actuate(form)


def test_an_asset_that_seems_to_leave_needs_an_entry_of_its_own(node):
    assert "no entry of the policy says whether it does. It has the columns id" in refusal(
        node, "new_export", "people"
    )
    assert states(node, "new_export")[0] == "unplaced"
    assert len(make(node, "old_export", "people")) == len(PEOPLE)


def test_an_asset_with_personal_columns_that_nothing_reads_is_listed(node):
    make(node, "forgotten", "people")
    unread = node.reader().exports().unread
    assert unread[f"{NORTH}/forgotten"] == ["email", "holder"]
    assert f"{NORTH}/people" not in unread


def test_a_block_that_writes_a_file_itself_is_warned_of(node, tmp_path, caplog):
    with step(node, outputs=["wards"], store=node.home / "data") as block:
        PEOPLE.to_csv(tmp_path / "all.csv")
        block.write("wards", PEOPLE)
    assert re.search(
        r"wards seems to write or upload data itself: to_csv in test_closed_exports.py:\d+", caplog.text
    )


def shipping(node, source, sent, *, annotated=True, name="upload", **options):
    """Materialize a source, and an asset that sends it. Returns the failure of that asset, if any."""

    @dg.asset(name=source)
    def table() -> pd.DataFrame:
        return PEOPLE

    def upload(given):
        return sent.append(given)

    upload.__annotations__ = {"return": None} if annotated else {}
    prefix = {} if "group_name" in options else {"key_prefix": "shipped"}
    sending = dg.asset(name=name, ins={"given": dg.AssetIn(source)}, **prefix, **options)(upload)
    result = materialize(node, [table, sending])
    return "" if result.success else failure(result, sending.op.name)[0]


@pytest.mark.parametrize("annotated", [True, False])
def test_a_step_may_ship_a_closed_export_unseen(node, annotated, tmp_path):
    sent = []
    assert not shipping(node, "wards", sent, annotated=annotated)
    assert list(sent[0]) == ["id", "ward"]
    assert node.version("shipped/upload")["columns"] == []
    assert "shipped/upload: no table" in node.says("why", "shipped/upload")
    node.says("lineage", "export", "shipped/upload", "--out", tmp_path / "bundle")
    verified = command("verify", tmp_path / "bundle", "--roots", node.home / "roots.toml").output
    assert "Comity did not see what it sent" in verified


@pytest.mark.parametrize("source", ["internal_table", "pivot"])
def test_a_step_that_ships_another_input_does_not_begin_and_gets_the_recipe(node, source, monkeypatch):
    monkeypatch.setitem(globals(), "PEOPLE", PEOPLE.assign(login="x"))
    sent = []
    text = shipping(node, source, sent, name=f"of_{source}")
    assert f"may read only closed exports, but it reads {source}. Use two assets" in text
    assert not sent


def test_a_step_that_turns_out_to_return_nothing_gets_no_record(node):
    assert "the function has run" in shipping(node, "internal_table", [], annotated=False, name="late")
    with pytest.raises(NotFoundError):
        node.version("shipped/late")


def test_the_group_of_an_asset_is_a_sign(node):
    sent = []
    assert "no entry of the policy says" in shipping(
        node, "wards", sent, name="grouped", group_name="exports"
    )
    assert not sent


@pytest.mark.slow
def test_an_open_export_warns_and_a_narrower_list_outdates_its_version(caplog):
    with studies() as here:
        north = here.member(NORTH)
        here.found("home", [north], policy({"*/out": "outgoing", "*/**": "internal"}), PERSONAL_RULE)
        assert list(write(north, "out", PEOPLE)) == list(PEOPLE)
        assert "out is an open export: any column leaves unless a rule knows it" in caplog.text
        assert "run `comity policy review`" in caplog.text
        here.change("home", [north], closed({"out": keeping("id"), "**": "internal"}, ""), PERSONAL_RULE)
        with pytest.raises(comity.InputMissing, match="The columns are: email, holder, ward"):
            make(north, "reader", "out")
        caplog.clear()
        assert list(write(north, "out", PEOPLE)) == ["id"]
        assert "open export" not in caplog.text
        restore(here, north, backup(north))
        assert states(north, "out")[1]["ward"] == "undecided"


@pytest.mark.slow
def test_an_asset_without_any_pattern_is_stopped_if_it_seems_to_leave():
    with running_clinic(closed({"people": "internal"}), PERSONAL_RULE) as north:
        with pytest.raises(
            comity.StepRefused, match=r"to_partner seems to leave the organization \(the word"
        ):
            write(north, "to_partner", PEOPLE)
        assert states(north, "to_partner") == ("unplaced", {})
        assert len(write(north, "other", PEOPLE)) == len(PEOPLE)


@pytest.mark.slow
def test_audit_mode_notes_the_columns_and_withholds_nothing():
    with running_clinic(closed({"out": "outgoing", "**": "internal"}), PERSONAL_RULE) as north:
        north.comity("audit-mode", "start", "*/**")

        @dg.asset
        def out() -> pd.DataFrame:
            return PEOPLE

        assert materialize(north, [out]).output_for_node("out").equals(PEOPLE)
        (export,) = north.reader().exports().exports
        assert [column.shape.contact for column in export.columns] == ["", "e-mail addresses", "", ""]


@pytest.mark.slow
def test_the_lists_of_two_coalitions_meet_and_an_owners_rule_stays(tmp_path):
    with studies() as here:
        north, institute = here.member(NORTH), here.member(INSTITUTE)
        at_home = {
            "shared": keeping("ID", "ward", "email", more='keep_personal = ["holder"]'),
            "**": "internal",
        }
        here.found("home", [north], closed(at_home), PERSONAL_RULE)
        lines = 'keep_personal = ["holder"]'
        in_study = {
            "shared": keeping("id", more=lines),
            "result": keeping("id", "holder", more='plain = ["holder"]'),
        }
        here.found("study", [north, institute], closed(in_study), PERSONAL_RULE)
        write(north, "people", PEOPLE.drop(columns="email"))
        assert list(make(north, "shared", "people")) == ["id", "holder"]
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
        assert institute.step("result", f"{NORTH}/shared").outputs[0].columns == ["id"]


@pytest.mark.slow
def test_an_older_coalition_is_told_to_upgrade():
    with studies() as here:
        north = here.member(NORTH)
        with founding_in(Edition.FIFTH):
            here.found("home", [north], policy({"*/**": "internal"}), PERSONAL_RULE)
        site = here.site("home", closed({"out": keeping("id")}), PERSONAL_RULE)
        text = north.says("policy", "publish", "--policy", site / "policy.toml", status=2)
        assert re.search(
            r"needs an upgrade: it has `keep` or `closed`.*comity\s+coalition\s+upgrade", text, re.DOTALL
        )
