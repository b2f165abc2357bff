"""Tests `comity share` with scripts: access control, file retention on the writer's node, and transfer failures."""

from __future__ import annotations

import logging
from dataclasses import replace

import msgspec
import pandas as pd
import pytest

import comity
from agents import update_node_config
from comity.node.client import NodeError, share_client
from comity.node.client.share_schemas import FetchRangeRequest
from comity.node.core.service import CoalitionService
from comity.node.intents.execution import fetches, materializations
from comity.protocol.bodies.execution import ShareRelease
from comity.protocol.exchange.file_ranges import FileRangeRequest
from comity.protocol.serialization.body_decoding import decode_body
from comity.steps.lifecycle import fetching
from ports import find_free_ports
from script_clinic import read_all_files, run_source_step
from sealed_study import EACH_VERSION, MARKER, RELEASED, SEALED_POLICY, UNSEALED_POLICY, build_marked_table
from shared_study import build_large_table, create_shared_study
from shifted_clock import ShiftedClock
from study_coalitions import (
    INSTITUTE,
    NORTH,
    SOUTH,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file


def expect_step_error(work, *arguments, **options) -> comity.StepError:
    with pytest.raises(comity.StepError) as caught:
        work(*arguments, **options)
    return caught.value


def list_releases(study) -> list[ShareRelease]:
    return [
        body for body in map(decode_body, study.north.list_records("study", "share_release")) if body.files
    ]


def run_after_ranges(monkeypatch, count, action):
    """Act once, in the reader's step, when it has got so many ranges."""
    original_report_progress = fetching.SharedInput._report_progress
    seen = []

    def report_progress(self, size):
        original_report_progress(self, size)
        seen.append(size)
        if len(seen) == count:
            action()

    monkeypatch.setattr(fetching.SharedInput, "_report_progress", report_progress)


@pytest.mark.quick
def test_share_starts_with_next_version_and_stops_immediately(study_harness):
    study = create_shared_study(study_harness, shares=False)
    study.release(1)
    error = expect_step_error(study.read)
    assert (error.codes, error.retryable) == (["asset_not_shared"], False)

    text = study.north.run_for_output("share", "released")
    assert "Exported columns: name, days, and any columns added later" in text
    assert "starts with the next version" in text
    assert expect_step_error(study.read).codes == ["shared_file_missing"]
    assert list_releases(study) == []

    version = study.release(2)
    assert study.read().equals(build_marked_table(2))
    ((recipient,),) = (share["recipients"] for share in study.north.comity("share"))
    assert (recipient["member"], recipient["fetched"], recipient["missing"]) == (INSTITUTE, version, [])
    wait_until_truthy(lambda: study.institute.comity("uses", RELEASED)["copies"])
    assert "last fetched version 2" in study.north.run_for_output("share")
    assert not [
        name
        for name, data in read_all_files(study.institute.home).items()
        if MARKER.encode() in data and "/data/" not in name
    ]

    assert "no longer shared" in study.north.run_for_output("share", "released", "--stop")
    assert study.list_shared_generations() == []
    assert expect_step_error(study.read).codes == ["asset_not_shared"]
    study_harness.restart(study.north)
    assert study.north.comity("share") == []


def test_own_asset_named_like_partner_asset_fails_without_waiting(study_harness, tmp_path):
    north = study_harness.member(NORTH)
    study_harness.create_coalition("home", [north], build_policy_toml({"*/**": "internal"}))
    options = {"home": north.home, "store": tmp_path}
    run_source_step(f"{NORTH}/v2.0/orders", **options)
    error = expect_step_error(
        comity.step(inputs=["v2.0/orders"], outputs=["next"], wait_max_s=1, **options).__enter__
    )
    assert f"Refer to it with your own domain: {NORTH}/v2.0/orders" in str(error)
    assert not error.retryable


def test_share_rejects_non_partners_patterns_and_other_members_assets(study_harness):
    north = create_shared_study(
        study_harness, build_policy_toml({"*/released": "health"}), shares=False
    ).north
    for arguments, message in (
        (("released", "--to", SOUTH), "not a partner"),
        (("released", "--to", NORTH), "not a partner"),
        (("relased",), "does not cover"),
        (("*",), "pattern"),
        ((f"{INSTITUTE}/released",), "Only the member that writes an asset"),
    ):
        assert message in north.run_for_output("share", *arguments, status=2)
    assert "not shared with anyone" in north.run_for_output("share", "released", "--stop", status=1)
    assert north.comity("share") == []


def test_fetch_requires_recipient_with_permit_for_version(study_harness, monkeypatch):
    south = study_harness.member(SOUTH)
    study = create_shared_study(study_harness, UNSEALED_POLICY, "", south)
    study.north.comity("share", "drafts/other")
    version = study.release()
    other = study.release(asset="drafts/other")
    assert expect_step_error(study.read, south).codes == ["asset_not_shared"]
    assert [row.asset for row in south.bridge.list_partner_assets() if row.shared] == [
        f"{NORTH}/drafts/other"
    ]

    with pytest.raises(comity.ReadRefused, match="requires a permit"):
        comity.step(inputs=[RELEASED], **study.build_step_options(study.institute)).__enter__()
    permitted = study.institute.step("pooled", RELEASED)
    with pytest.raises(NodeError, match="does not list the requested version"):
        share_client.fetch_file_range(
            study.institute.bridge, FetchRangeRequest(permitted.intent, [version, other])
        )

    # Another member's node names the institute's permit.
    south_step = south.step("pooled", RELEASED)
    request = fetches.build_file_request
    study.north.comity("share", "released", "--to", SOUTH)
    share_client.fetch_file_range(study.institute.bridge, FetchRangeRequest(permitted.intent, [version]))
    with monkeypatch.context() as patch:
        stolen_request = FileRangeRequest(bytes.fromhex(permitted.permit), (bytes.fromhex(version),))
        patch.setattr(
            fetches,
            "build_file_request",
            lambda *arguments: request(*arguments)._replace(message=stolen_request),
        )
        with pytest.raises(NodeError, match="a different member"):
            share_client.fetch_file_range(south.bridge, FetchRangeRequest(south_step.intent, [version]))
    assert [body.permit.hex() for body in list_releases(study)] == [permitted.permit]


def test_fetch_is_recorded_per_permit_and_access_is_checked_per_range(study_harness, monkeypatch):
    study = create_shared_study(study_harness)
    rows = build_large_table(9)
    study.release(rows)
    for _ in range(2):
        assert study.read().equals(rows)
    assert len({body.permit for body in list_releases(study)}) == len(list_releases(study)) == 2

    monkeypatch.setattr(fetching, "CONCURRENT_RANGES", 1)
    run_after_ranges(monkeypatch, 2, lambda: study.north.comity("share", "released", "--stop"))
    assert expect_step_error(study.read).codes == ["asset_not_shared"]


def test_modified_shared_file_is_rejected(study_harness):
    study = create_shared_study(study_harness)
    study.release(1)
    study.release(2)
    first, second = sorted(path for path in (study.north.home / "shared").rglob("*") if path.is_file())
    second.write_bytes(first.read_bytes())
    assert expect_step_error(study.read).codes == ["content_changed"]
    second.write_bytes(bytes(100_000))
    assert "is sending 100,000 bytes" in str(expect_step_error(study.read))


def test_node_retains_two_versions_and_deletes_invalidated_ones(study_harness):
    study = create_shared_study(study_harness)
    versions = [study.release(number) for number in range(1, 5)]
    assert study.list_shared_generations() == ["3", "4"]
    study.north.comity("invalidate", versions[3], "--check", "wrong")
    wait_until_truthy(lambda: study.list_shared_generations() == ["3"])
    wait_until_truthy(lambda: study.institute.bridge.list_partner_assets()[0].actuation == versions[2])
    assert study.read().equals(build_marked_table(3))


def test_step_requests_new_permit_when_permitted_version_is_superseded(study_harness, monkeypatch):
    study = create_shared_study(study_harness)
    study.release(1)
    listed = share_client.list_partner_files
    calls = []

    def list_files_late(*arguments):
        if not calls:
            calls.extend(map(study.release, (2, 3)))
        return listed(*arguments)

    monkeypatch.setattr(share_client, "list_partner_files", list_files_late)
    assert study.read().equals(build_marked_table(3))
    assert study.institute.reader().get_lineage("pooled")["actuations"][0]["inputs"] == [calls[-1]]


def test_transfer_renews_permit_that_expires_midway(study_harness, monkeypatch):
    study = create_shared_study(study_harness)
    rows = build_large_table(7)
    clock = ShiftedClock(monkeypatch)
    study.release(rows)
    run_after_ranges(monkeypatch, 1, lambda: setattr(clock, "second", 700))
    assert study.read().equals(rows)
    assert len({body.permit for body in list_releases(study)}) == 2


def test_transfer_resumes_after_writer_restart_and_logs_progress(study_harness, monkeypatch, caplog):
    study = create_shared_study(study_harness)
    rows = build_large_table(9)
    study.release(rows)
    monkeypatch.setattr(fetching, "PROGRESS_EVERY_S", 0.0)
    run_after_ranges(monkeypatch, 2, lambda: study_harness.restart(study.north))
    with caplog.at_level(logging.WARNING, "comity"):
        assert study.read(wait_max_s=30).equals(rows)
    assert f"Fetching {RELEASED}: 4 of 9 MB" in caplog.text


def test_offline_writer_and_broken_transfer_raise_retryable_errors(study_harness, monkeypatch):
    original_prefetch = fetching.SharedInput.prefetch

    def prefetch_with_short_wait(self, partition):
        # The same setting limits the wait for votes, which can be long on a busy machine.
        self.lifecycle.wait_max_s = 1
        original_prefetch(self, partition)

    monkeypatch.setattr(fetching.SharedInput, "prefetch", prefetch_with_short_wait)
    study = create_shared_study(study_harness)
    study.release(build_large_table(9))
    with monkeypatch.context() as patch:
        run_after_ranges(patch, 1, study.north.stop)
        error = expect_step_error(study.read, wait_max_s=60)
    assert (error.codes, error.retryable, error.outcome) == (["transfer_broken"], True, "unavailable")
    assert not (study.institute.home / "data/pooled.parquet").exists()

    study_harness.start(study.north)
    study_harness.wait_until_connected(study.institute, "study")
    listed = share_client.list_partner_files
    monkeypatch.setattr(
        share_client, "list_partner_files", lambda *args: (study.north.stop(), listed(*args))[1]
    )
    error = expect_step_error(study.read, wait_max_s=60)
    assert (error.codes, error.retryable) == (["writer_offline"], True)


@pytest.mark.parametrize("store", ["data", "data/own.duckdb", "saved"])
def test_exceeding_quota_preserves_previous_version(study_harness, store):
    study = create_shared_study(study_harness, shares_bytes_max=3_000_000)
    saved_tables = []
    options = {"store": study.north.home / store}
    if store == "saved":
        asset = comity.Asset(
            "released", load=lambda: saved_tables[-1], save=saved_tables.append, write_mode="overwrite"
        )
        options = {"asset": asset}
    study.release(1, **options)
    error = expect_step_error(study.release, build_large_table(5), **options)
    assert (error.codes, error.retryable) == (["shares_full"], False)
    assert "shares_bytes_max" in str(error)
    assert (study.list_shared_generations(), len(saved_tables) <= 1) == (["1"], True)
    assert study.read().equals(build_marked_table(1))
    study.release(build_large_table(2.5), **options)
    assert study.read().equals(build_large_table(2.5))


def test_csv_and_duckdb_stores_share_only_permitted_rows(study_harness):
    study = create_shared_study(
        study_harness,
        rules=build_asset_rule(
            "released", '@mode("restrict") @reason("low") @obliges("min_count(column=days, least=3)")'
        ),
    )
    north_home = study.north.home
    for store in (comity.Files(north_home / "data/csv", format="csv"), north_home / "data/own.duckdb"):
        study.release(5, store=store)
        assert study.read().to_dict("list") == {"name": [MARKER, "Cy"], "days": [5, 8]}


def test_large_duckdb_table_transfers_intact(study_harness):
    study = create_shared_study(study_harness)
    rows = build_large_table(70)
    study.release(rows, store=study.north.home / "data/own.duckdb")
    assert study.read().equals(rows)


def test_appended_version_is_not_shared_and_fix_is_logged(study_harness, caplog):
    study = create_shared_study(study_harness)
    saved_tables = []
    asset = comity.Asset(
        "released", load=lambda: pd.concat(saved_tables, ignore_index=True), save=saved_tables.append
    )
    study.release(1, asset)
    assert study.read().equals(build_marked_table(1))
    study.release(2, asset)
    assert "add a downstream asset that reads the data and returns it as a table" in caplog.text
    assert (
        "add a downstream asset that reads the data and returns it as a table"
        in study.north.run_for_output("share")
    )
    assert study.list_shared_generations() == ["1"]
    assert expect_step_error(study.read).codes == ["shared_file_missing"]


def test_many_partitions_are_fetched_in_few_requests(study_harness, monkeypatch):
    study = create_shared_study(study_harness)
    keys = [f"p{number:02}" for number in range(40)]
    outputs = [comity.Asset("released", partition=key) for key in keys]
    with comity.step(outputs=outputs, **study.build_step_options(study.north)) as step:
        for number, key in enumerate(keys):
            step.write("released", build_marked_table(number), partition=key)
    original_send = CoalitionService.send_file_request
    requests = []
    monkeypatch.setattr(
        CoalitionService, "send_file_request", lambda *args: (requests.append(1), original_send(*args))[1]
    )
    with study.open_reading_step(*(comity.Asset(RELEASED, partition=key) for key in reversed(keys))) as step:
        assert list(step.read(RELEASED).days[::3]) == list(reversed(range(40)))
        step.write("pooled", build_marked_table())
    assert len(requests) <= 2
    assert len(study.institute.bridge.list_partner_assets()) == 40


def test_preview_version_is_not_shared(study_harness):
    study = create_shared_study(study_harness)
    study.release(1)
    study.north.comity("preview", "start", "pr-1", "--class", "data-steward")
    study.release(2, credential="preview/pr-1")
    assert study.list_shared_generations() == ["1"]
    assert study.read().equals(build_marked_table(1))


def test_fetch_is_refused_until_release_is_approved(study_harness, caplog):
    release = '[[releases]]\ndata_class = "health"\nrecipients = ["*"]\napprovals = ["officer"]\n'
    study = create_shared_study(study_harness, UNSEALED_POLICY + release)
    assert "requires approval from an officer" in study.north.run_for_output("share")
    study.release()
    assert "requires approval from an officer" in caplog.text
    assert "requires approval from an officer" in study.north.run_for_output("why", "released")
    error = expect_step_error(study.read)
    assert (error.codes, list_releases(study)) == (["fetch_refused"], [])
    study.create_release_officer()("approve", "released", "--to", INSTITUTE, "--yes")
    assert "Missing" not in study.north.run_for_output("share")
    assert study.read().equals(build_marked_table())


@pytest.mark.parametrize("text", [UNSEALED_POLICY, SEALED_POLICY], ids=["clear", "sealed"])
def test_result_becomes_readable_after_approval_without_sensor(study_harness, text):
    study = create_shared_study(study_harness, text + EACH_VERSION)
    back_up_node(study.north)
    officer = study.create_release_officer()

    def list_readable_generations():
        return [row.generation for row in study.institute.bridge.list_partner_assets()]

    study.release(1)
    assert (list_readable_generations(), list_releases(study)) == ([], [])
    officer("approve", "released", "--yes")
    wait_until_truthy(lambda: list_readable_generations() == [1])
    for number in (2, 3, 4):
        study.release(number)
    assert study.read().equals(build_marked_table(1))
    assert study.list_shared_generations() == ["1", "2", "3", "4"]
    officer("approve", "released", "--yes")
    wait_until_truthy(lambda: list_readable_generations() == [4])
    assert study.read().equals(build_marked_table(4))
    wait_until_truthy(lambda: study.list_shared_generations() == ["3", "4"])


def test_missing_file_is_not_retryable_while_newer_result_awaits_approval(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    study.release(1)
    study.create_release_officer()("approve", "released", "--yes")
    wait_until_truthy(study.institute.bridge.list_partner_assets)
    for file in (study.north.home / "shared").rglob("*"):
        if file.is_file():
            file.unlink()
    study.release(2)
    error = expect_step_error(study.read)
    assert (error.codes, error.retryable) == (["shared_file_missing"], False)
    assert "--coalition study" in study.north.run_for_output("share")


def test_next_version_is_readable_after_per_version_approval_is_disabled(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY + EACH_VERSION)
    study.release(1)
    study.create_release_officer()("approve", "released", "--yes")
    wait_until_truthy(study.institute.bridge.list_partner_assets)
    study.release(2)
    study.north.comity("invalidate", "released", "--check", "wrong")
    study_harness.change_policy("study", [study.north, study.institute], UNSEALED_POLICY)
    study.release(3)
    assert study.read().equals(build_marked_table(3))


def test_attested_version_does_not_reference_unsigned_shared_file(study_harness, monkeypatch):
    study = create_shared_study(study_harness)
    sign = materializations.iter_permitted_partitions

    def attested(*arguments):
        for item in sign(*arguments):
            state = msgspec.structs.replace(item.claim.state, context_key=bytes(32))
            yield replace(item, claim=msgspec.structs.replace(item.claim, state=state))

    monkeypatch.setattr(materializations, "iter_permitted_partitions", attested)
    monkeypatch.setattr(materializations, "require_version_within_permit", lambda *_: None)
    study.release(store=study.north.home / "data/own.duckdb")
    assert [decode_body(record).shared for record in study.north.list_records("study", "actuation")] == [None]
    assert study.list_shared_generations() == []


def test_sealed_version_stays_encrypted_in_node_storage(study_harness):
    study = create_shared_study(study_harness)
    study.release(1)
    back_up_node(study.north)
    study_harness.change_policy("study", [study.north, study.institute], SEALED_POLICY)
    wait_until_truthy(lambda: study.list_shared_generations() == [])
    assert expect_step_error(study.read).codes == ["fetch_refused"]
    study.release(2)
    assert study.list_shared_generations() == ["2"]
    assert [data[:13] for data in read_all_files(study.north.home / "shared").values()] == [b"comity sealed"]
    assert study.read().equals(build_marked_table(2))


def test_withdrawal_deletes_shared_files(study_harness):
    obligation = '@obliges("without_listed(column=name, list=drafts/no, within_days=0)")'
    study = create_shared_study(
        study_harness, rules=build_asset_rule("released", f'@mode("restrict") @reason("no") {obligation}')
    )

    def withdraw(*names):
        run_source_step(
            comity.Asset("drafts/no", subject="name"),
            pd.DataFrame({"name": names}),
            **study.build_step_options(study.north),
        )

    withdraw("Bo")
    study.release()
    assert list(study.read().name) == [MARKER, "Cy"]
    withdraw("Bo", MARKER)
    wait_until_truthy(lambda: study.list_shared_generations() == [])
    expect_step_error(study.read, wait_max_s=0)
    assert study.north.bridge.list_out_of_date_versions("exchange") == []
    study.release()
    assert list(study.read().name) == ["Cy"]


def test_restored_share_is_blocked_until_restore_is_confirmed(study_harness):
    study = create_shared_study(study_harness)
    study.release(1)
    restore_node(study_harness, study.north, back_up_node(study.north))
    assert study.list_shared_generations() == []
    study_harness.wait_until_connected(study.north, "study")
    assert "restore --confirm" in study.north.run_for_output("share")
    study.north.comity(
        "credential",
        "issue",
        "--kind",
        "automation",
        "--node-key",
        "--subject",
        "automation/dagster",
        "--class",
        "data-steward",
    )
    study.release(2)
    error = expect_step_error(study.read)
    assert (error.codes, "restore" in str(error)) == (["fetch_refused"], False)
    output = study.north.run_for_output("node", "restore", "--confirm")
    assert f"released, shared with {INSTITUTE}. To stop sharing" in output
    assert f"comity share released --stop --home {study.north.home}" in output
    assert study.read().equals(build_marked_table(2))


def test_shares_are_per_coalition_and_stop_applies_to_all(study_harness):
    study = create_shared_study(study_harness)
    south = study_harness.member(SOUTH)
    study_harness.create_coalition("home", [study.north], UNSEALED_POLICY)
    study_harness.create_coalition("region", [study.north, south], UNSEALED_POLICY)
    assert "--coalition" in study.north.run_for_output("share", "released", status=2)
    study.release(1)
    assert expect_step_error(study.read, south).codes == ["asset_not_shared"]
    study.north.comity("share", "released", "--to", SOUTH)
    assert [share["coalition"] for share in study.north.comity("share")] == ["study", "region"]
    assert study.read(south).equals(study.read())
    study.north.comity("share", "released", "--stop", "--to", INSTITUTE)
    assert study.read(south).equals(build_marked_table(1))
    study.north.comity("share", "released", "--to", INSTITUTE)
    assert len(study.north.comity("share", "released", "--stop")) == 2
    assert study.list_shared_generations() == []


def test_workers_write_and_read_only_within_token_scope(study_harness, monkeypatch):
    study = create_shared_study(study_harness, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    rows = build_large_table(5)
    update_node_config(study.institute, workers_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
    study_harness.restart(study.institute)
    study_harness.wait_until_connected(study.institute, "study")

    def use_worker_identity(member, name, asset):
        for variable, value in member.comity("worker", "issue", name, "--asset", asset)["variables"].items():
            monkeypatch.setenv(variable, value)

    monkeypatch.delenv("COMITY_HOME", raising=False)
    use_worker_identity(study.north, "writer", "released")
    version = study.release(rows, home=None)
    use_worker_identity(study.institute, "reader", "pooled")
    assert study.read(home=None).equals(rows)

    intent = study.institute.step("other", RELEASED).intent
    with study.open_reading_step(home=None) as step, pytest.raises(NodeError, match="does not cover"):
        share_client.fetch_file_range(step._lifecycle.client, FetchRangeRequest(intent, [version]))


def test_shared_asset_requires_entry_under_closed_policy(study_harness):
    study = create_shared_study(
        study_harness, 'closed = ["outgoing"]\n' + build_policy_toml({"*/**": "internal"}), shares=False
    )
    study.release(asset="stays")
    assert "policy review --coalition study" in study.north.run_for_output("share", "stays")
    assert "appears to be an export" in str(expect_step_error(study.release, asset="stays"))
    assert study.list_shared_generations() == []
