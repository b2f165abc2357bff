"""Tests that rows aren't uploaded, exported, or queried once their list excludes someone new, or can't be trusted."""

import os
import subprocess
import sys

import dagster as dg
import pandas as pd
import pytest

import comity
from agents import CredentialHolder, create_query_member
from comity.attestation.state_machines.invalidation import ROLLBACK_DEPTH_MAX
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.dagster_bridge.introspection import step_facts
from comity.node.client import InputSpec, NodeClient, OutputSpec
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from shifted_clock import ShiftedClock
from study_coalitions import (
    back_up_node,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)
from warehouse_clinic import CODE, open_step

pytestmark = pytest.mark.slow_file

STALE = ["input_without_lineage"]
EXPORT = 'outgoing\nkeep = ["id", "plan"]'
OPT_OUTS = 'without_listed = { id = "people" }'
PEOPLE = comity.Asset("people", subject="id")
UPLOADS = {
    "closed": ["upload"],
    "external_effect": [comity.Asset("mailing", external_effect=True)],
    "internal": ["receipt"],
    "no_outputs": [],
}


class SentError(Exception):
    """Ends an upload step that has no table to write."""


class Shop:
    """A node whose list `people` filters `table`, and the exports `feed` and `refiltered`, but not `plain`."""

    def __init__(self, harness, folder):
        self.harness = harness
        self.folder = folder
        self.node = create_query_member(harness, agents_data=(str(folder),))

    def build_policy(self, setting=OPT_OUTS, list_entry="", **changes):
        entries = {
            "*/feed": f"{EXPORT}\n{setting}",
            "*/refiltered": f"{EXPORT}\n{setting}",
            "*/plain": EXPORT,
            "*/upload": "outgoing\nkeep = []",
            "*/table": f"internal\n{setting}",
            "*/people": f"internal\n{list_entry}",
        }
        entries |= {f"*/{name}": entry for name, entry in changes.items()}
        return build_policy_toml(entries | {"*/**": "internal"})

    def start(self, *settings, listed=(1,), **entries):
        self.harness.create_coalition("home", [self.node], self.build_policy(*settings, **entries))
        self.write_list(*listed)

    def change_policy(self, *settings, **entries):
        self.harness.change_policy("home", [self.node], self.build_policy(*settings, **entries))

    def write_list(self, *ids):
        with open_step(self.node, outputs=[PEOPLE]) as step:
            step.write("people", pd.DataFrame({"id": list(ids)}))

    def write(self, asset, source=None):
        """Write people 1 to 4, or the rows of `source`, and return the IDs that are stored."""
        with open_step(self.node, inputs=[source] if source else [], outputs=[asset]) as step:
            step.write(
                asset, step.read(source) if source else pd.DataFrame({"id": [1, 2, 3, 4], "plan": "a"})
            )
        return list(pd.read_parquet(self.folder / f"{asset}.parquet")["id"])

    def upload(self, asset, kind="closed"):
        """Return the IDs that an upload step gets, or the causes of its refusal."""
        sent = []

        try:
            with open_step(self.node, inputs=[asset], outputs=UPLOADS[kind]) as step:
                sent += list(step.read(asset)["id"])
                raise SentError
        except SentError:
            return sent
        except comity.StepError as error:
            assert not sent
            return error.codes


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path / "data"))
    with run_study_harness() as harness:
        yield Shop(harness, tmp_path / "data")


def list_codes(function, *arguments):
    with pytest.raises(comity.StepError) as raised:
        function(*arguments)
    return raised.value.codes


@pytest.mark.parametrize(
    "kind", [pytest.param("closed", marks=pytest.mark.quick), "external_effect", "internal", "no_outputs"]
)
def test_upload_is_refused_until_the_export_has_the_new_opt_out(shop, kind):
    shop.start()
    shop.write("feed")
    shop.write_list(1)
    assert shop.upload("feed", kind) == [2, 3, 4]
    shop.write_list(1, 2)
    assert shop.upload("feed", kind) == STALE
    shop.write("feed")
    assert shop.upload("feed", kind) == [3, 4]


@pytest.mark.parametrize(
    ("code", "harmless", "excluding"), [("without_listed", (1,), (1, 3)), ("only_listed", (1, 2, 3), (1, 3))]
)
def test_only_a_change_that_excludes_someone_refuses_an_upload(shop, code, harmless, excluding):
    shop.start(f'{code} = {{ id = "people" }}', listed=(1, 2))
    rows = shop.write("feed")
    shop.write_list(*harmless)
    assert shop.upload("feed") == rows
    shop.write_list(*excluding)
    assert shop.upload("feed") == STALE


def test_upload_continues_only_while_the_withdrawal_period_runs(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    shop.start('without_listed = { id = { list = "people", within_days = 2 } }')
    shop.write("feed")
    shop.write_list(1, 2)
    clock.day = 1
    assert shop.upload("feed") == [2, 3, 4]
    # An hourly list has more versions than a rollback searches.
    for _ in range(ROLLBACK_DEPTH_MAX + 1):
        shop.write_list(1, 2)
    clock.second = 1
    clock.day = 2
    assert {*shop.upload("feed")} & {*STALE, "out_of_date"}


def test_removing_the_withdrawal_period_refuses_the_upload(shop):
    shop.start('without_listed = { id = { list = "people", within_days = 2 } }')
    shop.write("feed")
    shop.write_list(1, 2)
    shop.change_policy()
    assert shop.upload("feed") == STALE


@pytest.mark.parametrize("kind", UPLOADS)
def test_upload_is_refused_after_the_policy_withholds_a_column(shop, kind):
    shop.start()
    shop.write("feed")
    shop.change_policy(feed=f'outgoing\nkeep = ["id"]\n{OPT_OUTS}')
    assert shop.upload("feed", kind) == STALE


def test_export_that_inherits_an_outdated_filter_is_refused(shop):
    shop.start()
    shop.write("table")
    shop.write("middle", "table")
    assert shop.write("plain", "middle") == [2, 3, 4]
    shop.write_list(1, 2)
    assert shop.upload("plain") == STALE
    assert list_codes(shop.write, "plain", "middle") == STALE
    # An internal table sends nothing, and an export that applies the list itself removes the person.
    assert shop.write("middle", "table") == [2, 3, 4]
    assert shop.write("refiltered", "middle") == [3, 4]
    assert shop.upload("refiltered") == [3, 4]
    shop.write("table")
    shop.write("middle", "table")
    assert shop.write("plain", "middle") == [3, 4]


def test_agent_gets_no_outdated_rows_from_a_cached_extract(shop):
    shop.start()
    shop.write("table")
    shop.write("middle", "table")
    agent = CredentialHolder.create(shop.node, "agent").issue_credential(
        "--asset", "*/**", "--purpose", "study"
    )
    assert agent.query_rows("select id from middle order by id") == [(2,), (3,), (4,)]
    shop.write_list(1, 2)
    assert not agent.call_tool("query", sql="select id from middle order by id").get("rows")
    assert agent.query_rows('select id from "table" order by id') == [(3,), (4,)]


def test_upload_relies_on_the_list_of_its_export(shop):
    shop.start(listed=(1, 2, 3))
    shop.write("feed")
    shop.write_list(1)
    assert shop.upload("feed") == ["list_loss_unconfirmed"]
    shop.write_list(1, 2, 3)
    assert shop.upload("feed") == [4]
    restore_node(shop.harness, shop.node, back_up_node(shop.node))
    shop.node.comity("node", "restore", "--confirm")
    assert shop.upload("feed") == STALE
    shop.write_list(1, 2, 3)
    assert shop.upload("feed") == [4]


def test_failed_update_of_a_list_stops_exports_and_uploads(shop):
    shop.start()
    shop.write("feed")
    # The new opt-out is a float that may have been rounded.
    assert list_codes(shop.write_list, 1, 1e17)
    assert list_codes(shop.write, "feed") == STALE
    assert shop.upload("feed") == STALE
    shop.write_list(1)
    assert shop.upload("feed") == [2, 3, 4]


@pytest.mark.quick
def test_update_of_a_list_that_gets_no_permit_stops_exports_and_uploads(shop):
    shop.start()
    shop.write("feed")
    with pytest.raises(comity.InputMissing), open_step(shop.node, inputs=["unwritten"], outputs=[PEOPLE]):
        pytest.fail("The step got a permit.")
    assert list_codes(shop.write, "feed") == STALE
    assert shop.upload("feed") == STALE
    shop.write_list(1)
    assert shop.upload("feed") == [2, 3, 4]


def test_run_that_gets_no_permit_at_launch_stops_the_exports_of_its_list(shop):
    shop.start()
    step = LaunchStepSpec("people", [OutputSpec("people")], [InputSpec("unwritten")])
    request = LaunchRequest("dagster", "run-1", "lists", "ab" * 32, [step], purpose="study")
    launch = NodeClient.from_directory(shop.node.home).submit_launch(request)
    assert [response.outcome for response in launch.steps] == ["defer"]
    assert list_codes(shop.write, "feed") == STALE


@pytest.mark.parametrize(("failing", "is_stopped"), [("raw", True), ("unrelated", False), ("table", False)])
def test_failed_source_of_a_list_stops_its_exports(shop, failing, is_stopped):
    def rebuild_list():
        with open_step(shop.node, inputs=["staged", "table"], outputs=[PEOPLE]) as step:
            step.write("people", step.read("staged")[["id"]][:1])

    shop.start()
    shop.write("raw")
    shop.write("staged", "raw")
    shop.write("table")
    rebuild_list()
    with pytest.raises(SentError), open_step(shop.node, outputs=[failing]):
        raise SentError
    if is_stopped:
        assert list_codes(shop.write, "feed") == STALE
        shop.write("raw")
        assert list_codes(shop.write, "feed") == STALE
        rebuild_list()
    assert shop.write("feed") == [2, 3, 4]


@pytest.mark.parametrize(
    ("list_entry", "other_inputs", "is_stopped"),
    [("", [], True), ('max_age = "1d"', [], False), ("", ["table"], False)],
)
def test_changed_source_of_a_list_stops_its_exports(shop, list_entry, other_inputs, is_stopped):
    def write_source(*ids):
        with open_step(shop.node, outputs=["raw"]) as step:
            step.write("raw", pd.DataFrame({"id": ids}))

    def rebuild_list():
        with open_step(shop.node, inputs=["raw", *other_inputs], outputs=[PEOPLE]) as step:
            step.write("people", step.read("raw"))

    shop.start(list_entry=list_entry)
    shop.write("table")
    write_source(1)
    rebuild_list()
    write_source(1)
    assert shop.write("feed") == [2, 3, 4]

    write_source(1, 2)
    if is_stopped:
        assert list_codes(shop.write, "feed") == STALE
        assert shop.upload("feed") == STALE
    else:
        assert shop.write("feed") == [2, 3, 4]
    rebuild_list()
    assert shop.write("feed") == [3, 4]


def test_refused_test_of_a_list_stops_nothing(shop, monkeypatch):
    shop.start()
    with monkeypatch.context() as patch:
        patch.delenv("COMITY_ALLOW_TEST_LISTS")
        assert list_codes(shop.write_list, 9) == ["list_unusable"]
    assert shop.write("feed") == [2, 3, 4]


def test_list_that_is_older_than_its_maximum_age_stops_exports_and_uploads(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    shop.start(OPT_OUTS, 'max_age = "26h"')
    clock.day = 1
    shop.write("feed")
    clock.day = 2
    assert list_codes(shop.write, "feed") == STALE
    assert shop.upload("feed") == STALE
    shop.write_list(1)
    assert shop.upload("feed") == [2, 3, 4]


def test_list_can_be_rebuilt_from_the_export_that_it_filters(shop):
    shop.start()
    shop.write("feed")
    shop.write_list(1, 2)
    restore_node(shop.harness, shop.node, back_up_node(shop.node))
    shop.node.comity("node", "restore", "--confirm")
    with open_step(shop.node, inputs=["feed"], outputs=[PEOPLE]) as step:
        step.write("people", pd.DataFrame({"id": [1, *step.read("feed")["id"][:2]]}))
    assert shop.write("feed") == [4]


@pytest.mark.parametrize("manager", ["own", "comity"])
def test_plain_op_gets_no_outdated_export(shop, manager):
    shop.start()
    sent = []

    @dg.asset
    def feed() -> pd.DataFrame:
        return pd.DataFrame({"id": [1, 2, 3], "plan": "a"})

    @dg.op
    def send(rows):
        sent.extend(rows["id"])

    @dg.job
    def upload():
        send(feed.to_source_asset())

    if manager == "own":
        io_manager = dg.FilesystemIOManager(base_dir=str(shop.folder))
    else:
        io_manager = GovernedFilesIOManager(base=str(shop.folder), home=str(shop.node.home))
    definitions = dg.Definitions([feed], jobs=[upload], resources={"io_manager": io_manager})
    governed = govern(definitions, home=shop.node.home, code_root=CODE, purpose="study")
    assert governed.resolve_implicit_global_asset_job_def().execute_in_process().success
    assert governed.resolve_job_def("upload").execute_in_process().success
    shop.write_list(1, 2)
    assert not governed.resolve_job_def("upload").execute_in_process(raise_on_error=False).success
    assert sent == [2, 3]


def test_rollback_of_a_list_stops_its_exports(shop):
    shop.start()
    shop.write_list(1, 2)
    shop.node.comity("invalidate", "people", "--check", "row_count_wrong")
    wait_until_truthy(lambda: shop.node.get_latest_version("people")["generation"] == 1)
    assert list_codes(shop.write, "feed") == STALE
    shop.write_list(1, 2)
    assert shop.write("feed") == [3, 4]


def test_export_of_a_table_from_before_its_filter_is_refused(shop):
    shop.start(table="internal")
    shop.write("table")
    shop.write("middle", "table")
    shop.write("plain", "middle")
    shop.change_policy()
    assert shop.upload("plain") == STALE
    assert list_codes(shop.write, "plain", "middle") == STALE
    assert shop.write("refiltered", "middle") == [2, 3, 4]
    shop.write("table")
    assert shop.write("plain", "table") == [2, 3, 4]


def test_list_that_was_renamed_is_no_longer_needed(shop):
    shop.start()
    shop.write("table")
    shop.change_policy('without_listed = { id = "opt_outs" }')
    restore_node(shop.harness, shop.node, back_up_node(shop.node))
    shop.node.comity("node", "restore", "--confirm")
    with open_step(shop.node, outputs=[comity.Asset("opt_outs", subject="id")]) as step:
        step.write("opt_outs", pd.DataFrame({"id": [1, 2]}))
    assert list_codes(shop.write, "plain", "table") == STALE
    assert shop.write("refiltered", "table") == [3, 4]


def test_filter_on_the_output_does_not_cover_an_external_effect(shop):
    shop.start(mailing=f"internal\n{OPT_OUTS}")
    shop.write("table")
    shop.write_list(1, 2)
    assert shop.upload("table", "external_effect") == STALE


def test_upload_that_writes_another_list_is_checked(shop):
    shop.start(plain=f'{EXPORT}\nwithout_listed = {{ id = "contacted" }}')
    shop.write("feed")
    shop.write_list(1, 2)
    outputs = [comity.Asset("contacted", subject="id")]
    with pytest.raises(comity.StepError) as raised, open_step(shop.node, inputs=["feed"], outputs=outputs):
        pytest.fail("The upload ran.")
    assert raised.value.codes == STALE


def test_upload_may_depend_on_a_list_that_is_derived_from_a_filtered_table(shop):
    shop.start()
    shop.write("table")
    with open_step(shop.node, inputs=["table"], outputs=[PEOPLE]) as step:
        step.write("people", pd.DataFrame({"id": [1, step.read("table")["id"][0]]}))
    shop.write("feed")
    with (
        pytest.raises(SentError),
        open_step(shop.node, inputs=["feed", "people"], outputs=UPLOADS["external_effect"]),
    ):
        raise SentError


def test_upload_does_not_lose_its_filter_when_it_gets_another_export(shop):
    sent = []

    def run(export):
        @dg.asset(name=export)
        def rows() -> pd.DataFrame:
            return pd.DataFrame({"id": [1, 2], "plan": "a"})

        @dg.asset(ins={"table": dg.AssetIn(export)})
        def upload(table: pd.DataFrame) -> None:
            sent.append(list(table["id"]))

        resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(shop.folder))}
        definitions = dg.Definitions([rows, upload], resources=resources)
        governed = govern(definitions, home=shop.node.home, code_root=CODE, purpose="study")
        return (
            governed.resolve_implicit_global_asset_job_def().execute_in_process(raise_on_error=False).success
        )

    shop.start()
    assert run("feed")
    assert not run("plain")
    shop.change_policy(plain=f"{EXPORT}\n{OPT_OUTS}")
    assert run("plain")
    assert sent == [[2], [2]]


def test_former_export_is_not_uploaded(shop):
    shop.start()
    shop.write("feed")
    shop.change_policy(feed="internal")
    assert shop.upload("feed") == STALE


def test_export_must_filter_each_of_several_id_columns_again(shop):
    both = 'without_listed = { id = "people", referrer = "people" }'
    keep = 'outgoing\nkeep = ["id", "referrer"]'
    shop.start(table=f"internal\n{both}", feed=f"{keep}\n{OPT_OUTS}", plain=f"{keep}\n{both}")
    with open_step(shop.node, outputs=["table"]) as step:
        step.write("table", pd.DataFrame({"id": [3, 4], "referrer": [2, 5], "plan": "a"}))
    shop.write_list(1, 2)
    with pytest.raises(comity.StepError, match=both):
        shop.write("feed", "table")
    assert shop.write("plain", "table") == [4]
    assert shop.write("refiltered", "table") == [3, 4]


def test_export_does_not_lose_its_filter_when_the_filtered_table_is_renamed(shop):
    shop.start()
    shop.write("table")
    shop.write("plain", "table")
    shop.write("renamed")
    assert list_codes(shop.write, "plain", "renamed") == STALE
    shop.change_policy(table="internal", renamed=f"internal\n{OPT_OUTS}")
    shop.write("renamed")
    assert shop.write("plain", "renamed") == [2, 3, 4]


def test_upload_of_an_asset_that_is_derived_from_an_export_is_checked(shop):
    shop.start()
    shop.write("table")
    shop.write("feed")
    shop.write("rendered", "feed")
    shop.write_list(1, 2)
    assert shop.upload("rendered", "internal") == STALE
    assert shop.upload("table", "internal") == [2, 3, 4]


def test_list_that_was_renamed_only_in_the_code_stops_its_exports(shop):
    def write_other_list():
        with open_step(shop.node, outputs=[comity.Asset("opt_outs", subject="id")]) as step:
            step.write("opt_outs", pd.DataFrame({"id": [1, 2]}))

    shop.start()
    write_other_list()
    assert list_codes(shop.write, "feed") == STALE
    # The list is still being written, so the new asset is something else.
    shop.write_list(1)
    write_other_list()
    assert shop.write("feed") == [2, 3, 4]


def test_list_that_was_renamed_with_its_id_column_stops_its_exports(shop):
    def write_other(name, **others):
        with open_step(shop.node, outputs=[comity.Asset(name, subject="member")]) as step:
            step.write(name, pd.DataFrame({"member": [1, 2], **others}))

    shop.start()
    write_other("members", plan="a")
    assert shop.write("feed") == [2, 3, 4]
    write_other("opt_outs")
    assert list_codes(shop.write, "feed") == STALE
    shop.change_policy('without_listed = { id = "opt_outs" }')
    assert shop.write("feed") == [3, 4]


@pytest.mark.parametrize("is_renamed", [True, False])
def test_filtered_table_that_is_renamed_before_its_first_version_stops_its_exports(shop, is_renamed):
    shop.start()
    shop.write("raw")
    assert shop.write("plain", "raw") == [1, 2, 3, 4]
    shop.write("renamed", "raw")
    assert list_codes(shop.write, "plain", "renamed") == STALE
    if is_renamed:
        shop.change_policy(table="internal", renamed=f"internal\n{OPT_OUTS}")
        shop.write("renamed", "raw")
    else:
        shop.write("table", "raw")
    assert shop.write("plain", "renamed") == ([2, 3, 4] if is_renamed else [1, 2, 3, 4])


def write_list_with_subject(shop, subject, **columns):
    with open_step(shop.node, outputs=[comity.Asset("people", subject=subject)]) as step:
        step.write("people", pd.DataFrame(columns))


def test_list_does_not_take_its_ids_from_the_wrong_column(shop):
    def export():
        with open_step(shop.node, outputs=["feed"]) as step:
            step.write("feed", pd.DataFrame({"member": [1, 2], "plan": ["a", "b"]}))
        return list(pd.read_parquet(shop.folder / "feed.parquet")["plan"])

    shop.harness.create_coalition(
        "home", [shop.node], shop.build_policy('without_listed = { member = "people" }')
    )
    write_list_with_subject(shop, "ticket", ticket=[7], member=[1])
    assert list_codes(export) == STALE
    write_list_with_subject(shop, "member", ticket=[7], member=[1])
    assert export() == ["b"]


def test_change_of_the_id_column_is_a_loss_even_in_a_list_of_one(shop):
    shop.harness.create_coalition("home", [shop.node], shop.build_policy())
    write_list_with_subject(shop, "person", id=[7], person=[1])
    assert shop.write("feed") == [2, 3, 4]
    write_list_with_subject(shop, "id", id=[7], person=[1])
    assert list_codes(shop.write, "feed") == ["list_loss_unconfirmed"]


def test_renamed_list_must_not_have_lost_its_entries(shop):
    shop.start(listed=(1, 2))
    with open_step(shop.node, outputs=[comity.Asset("opt_outs", subject="id")]) as step:
        step.write("opt_outs", pd.DataFrame({"id": [1], "reason": "moved"})[:0])
    assert list_codes(shop.write, "feed") == STALE
    shop.change_policy('without_listed = { id = "opt_outs" }')
    assert list_codes(shop.write, "feed") == ["list_loss_unconfirmed"]


def test_filter_on_another_column_does_not_replace_an_upstream_filter(shop):
    other = 'outgoing\nkeep = ["plan"]\nwithout_listed = { referrer = "people" }'
    shop.start(feed=other, plain='outgoing\nkeep = ["plan"]\nwithout_listed = { member = "people" }')
    with open_step(shop.node, outputs=["table"]) as step:
        step.write("table", pd.DataFrame({"id": [2, 3], "referrer": [4, 5], "plan": ["a", "b"]}))
    shop.write_list(1, 2)
    assert list_codes(shop.write, "feed", "table") == STALE
    with open_step(shop.node, inputs=["table"], outputs=["plain"]) as step:
        step.write("plain", step.read("table").rename(columns={"id": "member"}))
    assert step.versions[0].rows == 1


def test_export_that_may_upload_another_export_gets_no_outdated_rows(shop):
    shop.start()
    shop.write("feed")
    shop.write_list(1, 2)
    assert list_codes(shop.write, "refiltered", "feed") == STALE


def test_export_notices_that_one_of_two_filtered_tables_is_gone(shop):
    def join(*sources):
        with open_step(shop.node, inputs=sources, outputs=["plain"]) as step:
            step.write("plain", pd.concat([step.read(source) for source in sources]))

    shop.start(second=f"internal\n{OPT_OUTS}")
    for table in ("table", "second", "renamed"):
        shop.write(table)
    join("table", "second")
    assert list_codes(join, "table", "renamed") == STALE
    shop.write("second")
    join("table")


def test_agent_gets_no_rows_of_a_filtered_table_that_was_renamed_only_in_the_code(shop):
    def query():
        return agent.call_tool("query", sql="select id from middle order by id").get("rows")

    shop.start()
    shop.write("table")
    shop.write("renamed")
    shop.write("middle", "renamed")
    agent = CredentialHolder.create(shop.node, "agent").issue_credential(
        "--asset", "*/**", "--purpose", "study"
    )
    assert not query()
    assert list_codes(shop.write, "plain", "middle") == STALE
    shop.change_policy(table="internal", renamed=f"internal\n{OPT_OUTS}")
    shop.write("renamed")
    shop.write("middle", "renamed")
    assert query() == [[2], [3], [4]]


def test_table_that_only_resembles_a_filtered_one_is_exported(shop):
    shop.start()
    shop.write("raw")
    shop.write("table", "raw")
    shop.write("copy", "table")
    with open_step(shop.node, outputs=["orders"]) as step:
        step.write("orders", pd.DataFrame({"id": [1], "amount": 5, "plan": "a", "day": 1}))
    assert shop.write("plain", "raw") == [1, 2, 3, 4]
    assert shop.write("plain", "orders") == [1]
    shop.write("sibling")
    assert list_codes(shop.write, "plain", "sibling") == STALE
    # The filtered table is still being written, so the new one is something else.
    shop.write("table", "raw")
    assert shop.write("plain", "sibling") == [1, 2, 3, 4]
    assert shop.write("plain", "copy") == [2, 3, 4]


@pytest.mark.parametrize(
    ("setting", "rows"),
    [('without_flagged = ["refused"]', [(2, "b")]), ('mask = { plan = "x" }', [(1, "x"), (2, "x")])],
)
def test_export_is_not_sent_without_a_setting_that_was_added_upstream(shop, setting, rows):
    def rebuild():
        with open_step(shop.node, outputs=["table"]) as step:
            step.write("table", pd.DataFrame({"id": [1, 2], "plan": ["a", "b"], "refused": [True, False]}))
        shop.write("middle", "table")
        shop.write("plain", "middle")

    shop.start("")
    rebuild()
    shop.change_policy("", table=f"internal\n{setting}", feed=f"{EXPORT}\n{setting}")
    assert shop.upload("plain") == STALE
    assert list_codes(shop.write, "plain", "middle") == STALE
    assert shop.write("feed", "middle") == [row[0] for row in rows]
    rebuild()
    assert shop.upload("plain") == [row[0] for row in rows]
    assert list(pd.read_parquet(shop.folder / "plain.parquet").itertuples(index=False)) == rows


def test_asset_that_returns_a_table_gets_no_outdated_export(shop):
    shop.start()
    sent = []

    @dg.asset
    def feed() -> pd.DataFrame:
        return pd.DataFrame({"id": [1, 2, 3], "plan": "a"})

    @dg.asset
    def receipt(feed: pd.DataFrame) -> pd.DataFrame:
        sent.extend(feed["id"])
        return pd.DataFrame({"rows": [len(feed)]})

    resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(shop.folder))}
    definitions = dg.Definitions([feed, receipt], resources=resources)
    governed = govern(definitions, home=shop.node.home, code_root=CODE, purpose="study")
    job = governed.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process().success
    shop.write_list(1, 2)
    assert not job.execute_in_process(asset_selection=[receipt.key], raise_on_error=False).success
    assert sent == [2, 3]


def test_dagster_tells_a_renamed_filtered_asset_from_a_similar_one(shop):
    def run(sources, *selection):
        """Materialize some assets of a project, which maps each asset to its source, and return the failed steps."""

        def define(name, source):
            def compute(**inputs):
                return inputs["rows"][["id", "plan"]] if inputs else pd.DataFrame({"id": [1, 2], "plan": "a"})

            return dg.asset(name=name, ins={"rows": dg.AssetIn(source)} if source else {})(compute)

        resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(shop.folder))}
        definitions = dg.Definitions([define(*pair) for pair in sources.items()], resources=resources)
        governed = govern(definitions, home=shop.node.home, code_root=CODE, purpose="study")
        result = governed.resolve_implicit_global_asset_job_def().execute_in_process(
            asset_selection=[dg.AssetKey(name) for name in selection or sources], raise_on_error=False
        )
        return result.get_failed_step_keys()

    shop.start(summary=EXPORT)
    project = {"raw": None, "table": "raw", "feed": "raw"}
    assert not run(project)
    # The filtered table is still in the project, so one with the same columns isn't its successor.
    project |= {"active": "raw", "summary": "active"}
    assert not run(project, "active", "summary")
    assert not run(project)

    # The filtered export is renamed, and the new name gets an entry without the filter.
    del project["feed"]
    project["plain"] = "raw"
    assert run(project) == {"plain"}
    assert run(project) == {"plain"}
    shop.change_policy(summary=EXPORT, feed="internal", plain=f"{EXPORT}\n{OPT_OUTS}")
    assert not run(project)
    assert list(pd.read_pickle(shop.folder / "plain")["id"]) == [2]  # noqa: S301  # this test wrote the file


def test_only_the_partitions_from_before_an_opt_out_are_not_uploaded(shop):
    def write(day):
        with open_step(shop.node, outputs=[comity.Asset("feed", partition=day)]) as step:
            step.write("feed", pd.DataFrame({"id": [1, 2, 3], "plan": "a"}))

    def upload(day):
        with open_step(shop.node, inputs=[comity.Asset("feed", partition=day)]) as step:
            return list(step.read("feed")["id"])

    shop.start()
    write("monday")
    shop.write_list(1, 2)
    write("tuesday")
    assert upload("tuesday") == [3]
    assert list_codes(upload, "monday") == STALE
    write("monday")
    assert upload("monday") == [3]


def test_step_that_is_killed_while_it_writes_the_list_stops_its_exports(shop, monkeypatch):
    clock = ShiftedClock(monkeypatch)
    script = (
        "import os, comity\n"
        "with comity.step(outputs=[comity.Asset('people', subject='id')], purpose='study'):\n"
        "    os._exit(9)\n"
    )
    shop.start()
    shop.write("feed")
    path = shop.folder.parent / "job.py"
    path.write_text(script)
    environment = os.environ | {"COMITY_HOME": str(shop.node.home)}
    killed = subprocess.run([sys.executable, path], cwd=path.parent, env=environment, check=False)
    assert killed.returncode == 9
    # At first, the node can't tell that step from one that is still running.
    assert shop.upload("feed") == [2, 3, 4]
    clock.day = 1
    assert shop.upload("feed") == STALE
    shop.write_list(1, 2)
    assert shop.write("feed") == [3, 4]


def test_export_that_is_renamed_into_a_wildcard_entry_does_not_lose_its_filter(shop):
    wildcard = {"vendor/*": EXPORT}
    shop.start(**wildcard)
    assert shop.write("vendor/first") == [1, 2, 3, 4]
    shop.write("feed")
    assert list_codes(shop.write, "vendor/feed") == STALE
    assert shop.write("vendor/first") == [1, 2, 3, 4]
    shop.change_policy(**{"vendor/feed": f"{EXPORT}\n{OPT_OUTS}", "vendor/other": EXPORT}, **wildcard)
    assert shop.write("vendor/feed") == [2, 3, 4]
    assert shop.write("vendor/other") == [1, 2, 3, 4]


@pytest.mark.parametrize("is_joined_upstream", [False, True])
def test_export_that_joins_an_unfiltered_table_must_apply_the_list_itself(shop, is_joined_upstream):
    def join(asset, other="raw", column="id"):
        if is_joined_upstream and asset != "joined":
            join("joined", other, column)
            return shop.write(asset, "joined")
        with open_step(shop.node, inputs=[other, "table"], outputs=[asset]) as step:
            filtered = step.read("table")
            how = "left" if column == "id" else "inner"
            step.write(asset, step.read(other)[[column]].merge(filtered, on=column, how=how))
        return list(pd.read_parquet(shop.folder / f"{asset}.parquet")["id"])

    shop.start()
    shop.write("raw")
    shop.write("table", "raw")
    with open_step(shop.node, outputs=["plans"]) as step:
        step.write("plans", pd.DataFrame({"plan": ["a"]}))
    assert join("plain", "plans", "plan") == [2, 3, 4]
    with pytest.raises(comity.StepError, match=OPT_OUTS):
        join("plain")
    assert join("refiltered") == [2, 3, 4]


def test_dagster_tells_a_renamed_list_from_a_similar_asset(shop, monkeypatch):
    def run(lists, *selection):
        def define(name, column):
            return dg.asset(name=name, metadata={"comity/subject": column})(
                lambda: pd.DataFrame({column: [1]})
            )

        feed = dg.asset(name="feed", deps=list(lists))(lambda: pd.DataFrame({"id": [1, 2], "plan": "a"}))
        resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(shop.folder))}
        definitions = dg.Definitions([feed, *(define(*pair) for pair in lists.items())], resources=resources)
        governed = govern(definitions, home=shop.node.home, code_root=CODE, purpose="study")
        result = governed.resolve_implicit_global_asset_job_def().execute_in_process(
            asset_selection=list(map(dg.AssetKey, selection)) or None, raise_on_error=False
        )
        return result.get_failed_step_keys()

    monkeypatch.setattr(step_facts, "get_code_location_name", lambda _: "shop")
    shop.start()
    assert not run({"people": "id"})
    assert not run({"people": "id", "fines": "id"}, "fines", "feed")
    assert run({"opt_outs": "person"}) == {"feed"}
    shop.change_policy('without_listed = { id = "opt_outs" }')
    assert not run({"opt_outs": "person"})


@pytest.mark.parametrize("setting", ["sealed", "second_coalition", "restored"])
def test_rename_and_join_are_refused_in_other_settings(shop, setting):
    policy = ('sealed = ["internal"]\n' if setting == "sealed" else "") + shop.build_policy()
    shop.harness.create_coalition("home", [shop.node], policy)
    if setting == "second_coalition":
        shop.harness.create_coalition("other", [shop.node], policy)
    back_up_node(shop.node)

    def write(asset, *sources):
        with open_step(shop.node, inputs=sources, outputs=[asset]) as step:
            tables = [step.read(source) for source in sources] or [pd.DataFrame({"id": [1, 2], "plan": "a"})]
            step.write(asset, pd.concat(tables, ignore_index=True))

    shop.write_list(1)
    write("raw")
    write("table", "raw")
    write("plain", "table")
    if setting == "restored":
        restore_node(shop.harness, shop.node, back_up_node(shop.node))
        shop.node.comity("node", "restore", "--confirm")
        shop.write_list(1)
    assert list_codes(write, "plain", "table", "raw") == STALE
    write("renamed", "raw")
    assert list_codes(write, "plain", "renamed") == STALE
    write("table", "raw")
    write("plain", "table")
    assert shop.upload("plain") == [2]


@pytest.mark.parametrize(
    "entry",
    [
        "2;web",
        "2 # by phone",
        "2, called",
        "2 (letter)",
        "2;3",
        "2 3",
        "2/3",
        "2;",
        "#2",
        "2*",
        "=2",
        "(2)",
        "1.002",
        "2id",
        "a@example.org/b@example.org",
        "a@example.org;2026-01-01",
        "a@example.org (12/5)",
        "Ann a@example.org",
    ],
)
def test_list_with_a_note_after_an_id_stops_its_exports(shop, entry):
    shop.start(listed=("1", entry))
    assert list_codes(shop.write, "feed") == STALE
    shop.write_list("1", "2", "A#12", "1,021")
    assert shop.write("feed") == [3, 4]


@pytest.mark.parametrize("listed", [("1", "2 by phone", "3 by letter"), ("a@example.org (phone)",)])
def test_list_in_which_most_ids_have_a_note_stops_its_exports(shop, listed):
    shop.start(listed=listed)
    assert list_codes(shop.write, "feed") == STALE


def test_list_with_two_numbers_on_one_line_stops_its_exports(shop):
    shop.start(listed=("10001", "1000210003", "10004"))
    assert list_codes(shop.write, "feed") == STALE
    shop.write_list("10001", "7000000012", "10004")
    assert shop.write("feed")


def test_cell_with_a_listed_id_among_other_text_is_removed(shop):
    shop.start(listed=["7", "ann@example.org"], feed=f"internal\n{OPT_OUTS}")
    removed = ["7 (old)", "8;7", "7*", "bo@example.org; ann@example.org", "Ann@example.org (home)"]
    kept = ["8", "9", "17 (old)", "8;9", "2024/7", "flat 7", "joann@example.org (home)"]
    with open_step(shop.node, outputs=["feed"]) as step:
        step.write("feed", pd.DataFrame({"id": removed + kept}))
    assert list(pd.read_parquet(shop.folder / "feed.parquet")["id"]) == kept


@pytest.mark.quick
def test_email_addresses_match_however_they_were_pasted(shop):
    pasted = ["{};", "Ann Lee <{}>", '"Lee, Ann" <{}>,', "<{}>", "mailto:{}", "{}.", '"{}"']
    addresses = [f"user{number}@example.org" for number in range(len(pasted) + 1)]
    shop.start(listed=[*map(str.format, pasted, addresses)], feed=f"internal\n{OPT_OUTS}")
    with open_step(shop.node, outputs=["feed"]) as step:
        step.write("feed", pd.DataFrame({"id": addresses}))
    assert list(pd.read_parquet(shop.folder / "feed.parquet")["id"]) == addresses[-1:]


@pytest.mark.quick
def test_new_column_that_differs_from_an_allowed_one_only_in_case_is_refused(shop):
    def export(**columns):
        with open_step(shop.node, outputs=["feed"]) as step:
            step.write("feed", pd.DataFrame({"id": [2], **columns}))

    shop.start()
    assert list_codes(lambda: export(plan="a", Plan="Ann Lee")) == ["column_not_permitted"]
    export(Plan="a")
    assert list(pd.read_parquet(shop.folder / "feed.parquet")) == ["id", "Plan"]


def test_table_whose_ids_gained_a_prefix_is_refused(shop):
    def export():
        with open_step(shop.node, outputs=["feed"]) as step:
            step.write("feed", pd.DataFrame({"id": ["M-1", "M-2"], "plan": "a"}))

    shop.start()
    assert list_codes(export) == ["obligation_column_invalid"]
    shop.write_list("1", "M-1")
    export()
    assert list(pd.read_parquet(shop.folder / "feed.parquet")["id"]) == ["M-2"]


def test_directory_of_a_filtered_file_has_nobody_who_opted_out(shop, tmp_path):
    def export():
        with open_step(shop.node, outputs=[comity.Asset("feed", file=tmp_path / "out/feed.csv")]) as step:
            step.write("feed", pd.DataFrame({"id": ["ann", "zorb"], "plan": "a"}))
        return [path for path in tmp_path.glob("out/**/*") if path.is_file() and b"zorb" in path.read_bytes()]

    shop.start(listed=("bob",))
    assert export()
    shop.write_list("bob", "zorb")
    assert not export()


def test_list_whose_ids_have_a_prefix_is_refused(shop):
    shop.start(listed=("M-1",))
    assert list_codes(shop.write, "feed") == ["obligation_column_invalid"]
    shop.write_list("1")
    assert shop.write("feed") == [2, 3, 4]
