"""Tests that data shared with `comity share --to` reaches other members only with its owner's consent."""

from __future__ import annotations

import re
import shlex

import pandas as pd
import pytest

import comity
import pooling_study
from comity.node.client.governance_schemas import ReleaseRequest
from overview_data import fetch_overview, start_web_ui
from script_clinic import read_all_files, run_copy_step, run_source_step
from sealed_study import MARKER, RELEASED, SEALED_POLICY, UNSEALED_POLICY, build_marked_table
from shared_study import create_shared_study
from study_coalitions import (
    EAST,
    INSTITUTE,
    NORTH,
    SOUTH,
    back_up_node,
    build_policy_toml,
    prune_decisions,
    restore_node,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

FORWARDED = f"{INSTITUTE}/released"


def start(harness, text=UNSEALED_POLICY, *others, **options):
    south = harness.member(SOUTH)
    study = create_shared_study(harness, text, "", south, *others, **options)
    study.institute.comity("share", "released")
    return study, south


def forward(study, **options):
    """Copy the clinic's table into the institute's export, through an intermediate table."""
    run_copy_step(RELEASED, "staging", **study.build_step_options(study.institute, **options))
    return (
        run_copy_step("staging", "released", **study.build_step_options(study.institute, **options))
        .versions[0]
        .record
    )


def try_read(study, member, asset=FORWARDED):
    """Return an empty string if the member gets the rows, or else the error."""
    try:
        run_copy_step(
            asset, "released" if member.name != NORTH else "returned", **study.build_step_options(member)
        )
    except comity.ReadRefused as error:
        return str(error)
    return ""


def list_obstacles(study, version, member=SOUTH):
    return [
        cause.message
        for cause in study.institute.bridge.check_release(ReleaseRequest(version, member)).causes
    ]


@pytest.mark.parametrize(
    "text", [pytest.param(UNSEALED_POLICY, marks=pytest.mark.quick), SEALED_POLICY], ids=["clear", "sealed"]
)
def test_excluded_member_gets_derived_data_only_after_owner_approval(study_harness, monkeypatch, text):
    # The list must arrive with the rows, and not only with the next poll.
    monkeypatch.setattr("comity.node.api.partner_terms.POLL_INTERVAL_S", 3_600)
    study, south = start(study_harness, text)
    for member in (study.north, study.institute, south) if text == SEALED_POLICY else ():
        back_up_node(member)
    study.release()
    version = forward(study)
    (command,) = re.findall(r"`comity (release approve .*?)`", try_read(study, south))
    assert try_read(study, study.north) == ""
    assert study.north.comity("uses", "released")["onward"] == []
    (waiting,) = study.institute.reader().list_releases()
    assert (waiting["to"], waiting["state"], waiting["who"]) == (SOUTH, "waiting", [NORTH])

    study.north.comity(*shlex.split(command))
    wait_until_truthy(lambda: not list_obstacles(study, version))
    assert try_read(study, south) == ""
    (delivery,) = wait_until_truthy(lambda: study.north.comity("uses", "released")["onward"])
    assert (delivery["asset"], delivery["to"], delivery["versions"]) == (FORWARDED, SOUTH, 1)
    assert f"{INSTITUTE} forwarded derived data to {SOUTH}" in study.north.run_for_output("uses", "released")

    start_web_ui(study_harness, study.north)
    rows = {row["recipient"]: row for row in fetch_overview(study.north)["disclosures"]}
    (forwarded_detail,) = rows[SOUTH]["details"]
    details = {detail["how"]: detail for detail in rows[INSTITUTE]["details"]}
    assert details.keys() == ({"copy", "key"} if text == SEALED_POLICY else {"copy"})
    copy = details["copy"]
    assert (forwarded_detail["how"], forwarded_detail["via"], forwarded_detail["derived_from"]) == (
        "forward",
        INSTITUTE,
        [RELEASED],
    )
    assert (forwarded_detail["basis"], forwarded_detail["columns"]) == (delivery["basis"], copy["columns"])
    assert forwarded_detail["allowed"][0]["copy_approved_by"] == [NORTH]
    assert [(grant["change"], grant["to"]) for grant in copy["allowed"][0]["granted"]] == [
        ("added", INSTITUTE)
    ]


def test_forwarded_pseudonym_is_not_listed_as_unmasked(study_harness):
    entries = {f"{NORTH}/released": 'open\npseudonymize = ["name"]', "*/**": "open"}
    personal = '[column_classes]\npersonal = ["name", "days"]\n'
    study, south = start(
        study_harness, build_policy_toml(entries).replace("[[assets]]", personal + "[[assets]]", 1)
    )
    study.north.comity("share", "released", "--to", SOUTH)
    study.release()
    forward(study)
    assert try_read(study, south) == ""
    start_web_ui(study_harness, study.north)

    def list_forwards():
        return [row for row in fetch_overview(study.north)["disclosures"] if row["how"] == ["forward"]]

    (row,) = wait_until_truthy(list_forwards)
    assert (row["personal_columns"], row["replaced_columns"]) == (["days"], ["name"])


def list_awaited_consents(member):
    return [need for row in member.comity("waiting") for need in row["needs"]]


def list_awaited_recipients(member):
    return [need["parameters"]["member"] for need in list_awaited_consents(member)]


@pytest.mark.parametrize("recipients", [(), (SOUTH,), (SOUTH, NORTH)], ids=["all", "hidden", "visible"])
def test_owner_is_told_that_a_forward_awaits_its_consent(study_harness, recipients):
    east = study_harness.member(EAST)
    study = create_shared_study(
        study_harness, UNSEALED_POLICY, "", south := study_harness.member(SOUTH), east
    )
    study.institute.comity("share", "released", *(word for name in recipients for word in ("--to", name)))
    study.release()
    forward(study)
    expected = [SOUTH] if recipients else sorted([EAST, SOUTH])
    wait_until_truthy(lambda: list_awaited_recipients(study.north) == expected)
    assert list_awaited_consents(east) == list_awaited_consents(south) == []
    for need in list_awaited_consents(study.north):
        assert (need["code"], need["parameters"]["asset"]) == ("copy_not_agreed", FORWARDED)
        assert need["deed"] in " ".join(study.north.run_for_output("waiting").split())
        study.north.comity(*shlex.split(need["deed"])[1:])
    assert list_awaited_consents(study.north) == []
    wait_until_truthy(lambda: try_read(study, south) == "")


def test_forward_stops_waiting_when_it_is_withdrawn_or_needs_no_consent(study_harness):
    study = create_shared_study(study_harness, UNSEALED_POLICY, "", study_harness.member(SOUTH))
    study.release()
    forward(study)
    for member, options, expected in (
        (study.institute, (), [SOUTH]),
        (study.institute, ("--stop",), []),
        (study.institute, (), [SOUTH]),
        (study.north, (), []),
        (study.north, ("--stop",), [SOUTH]),
    ):
        member.comity("share", "released", "--to", SOUTH, *options)
        wait_until_truthy(lambda expected=expected: list_awaited_recipients(study.north) == expected)
    run_source_step("released", build_marked_table(), **study.build_step_options(study.institute))
    wait_until_truthy(lambda: not list_awaited_recipients(study.north))
    # The institute's recipients no longer concern the clinic.
    path = study.north.home / "partner-shares.json"
    wait_until_truthy(lambda: f'"recipients":["{SOUTH}"]' not in path.read_text())


@pytest.mark.parametrize("is_waived", ["staging", "released"])
def test_waiver_removes_forwarding_restriction(study_harness, is_waived):
    study, south = start(study_harness)
    study.release()
    study.north.comity("waive", "--accept-loss", "--asset", f"{INSTITUTE}/{is_waived}")
    wait_until_truthy(lambda: study.institute.comity("transition", "list"))
    forward(study)
    assert try_read(study, south) == ""
    caveats = study.north.comity("uses", "released", "--downstream")["unknown"]
    assert any(f"{INSTITUTE}/{is_waived}" in caveat for caveat in caveats)


def test_restriction_follows_owners_current_recipient_list(study_harness):
    study, _ = start(study_harness)
    study.release()
    version = forward(study)
    for options, is_blocked in (
        (("--to", SOUTH), False),
        (("--to", SOUTH, "--stop"), True),
        (("--stop",), True),
        (("--yes",), False),
    ):
        study.north.comity("share", "released", *options)
        study.institute.bridge.list_partner_assets()
        assert bool(list_obstacles(study, version)) == is_blocked


def test_unrelated_data_and_the_owners_open_shares_are_not_restricted(study_harness):
    study, south = start(study_harness)
    study.release()
    forward(study)
    run_source_step("released", build_marked_table(), **study.build_step_options(study.institute))
    assert try_read(study, south) == ""
    study.north.comity("share", "summary")
    run_copy_step("released", "summary", **study.build_step_options(study.north))
    run_copy_step(f"{NORTH}/summary", "released", **study.build_step_options(study.institute))
    assert try_read(study, south) == ""


def test_share_from_an_earlier_release_is_unchanged(study_harness):
    study, south = start(study_harness, shares=False)
    (study.north.home / "shares.json").write_text(
        f'[{{"asset":"{RELEASED}","to":["{INSTITUTE}"],"since":1}}]'
    )
    study_harness.restart(study.north)
    for member in (study.north, study.institute, south):
        study_harness.wait_until_connected(member, "study")
    study.release()
    forward(study)
    assert try_read(study, south) == ""


def test_approved_recipient_cannot_forward_data_further(study_harness):
    east = study_harness.member(EAST)
    study, south = start(study_harness, UNSEALED_POLICY, east)
    study.release()
    version = forward(study)
    study.north.comity("release", "approve", FORWARDED, "--to", SOUTH)
    wait_until_truthy(lambda: not list_obstacles(study, version))
    south.comity("share", "released")
    south.bridge.list_partner_assets()
    assert try_read(study, south) == ""
    assert f"{NORTH} must first run" in try_read(study, east, f"{SOUTH}/released")


def test_restricted_data_is_not_copied_to_common_exchange(study_harness, tmp_path):
    study, _ = start(study_harness)
    study.release()
    run_copy_step(RELEASED, "staging", **study.build_step_options(study.institute))
    store = comity.Files(study.institute.home / "data", exchange=tmp_path / "exchange", publish=["released"])
    version = (
        run_copy_step("staging", "released", **study.build_step_options(study.institute, store=store))
        .versions[0]
        .record
    )
    assert not [name for name, data in read_all_files(tmp_path).items() if MARKER.encode() in data]
    assert f"--to {SOUTH}" in list_obstacles(study, version, "*")[0]


def test_rows_appended_by_an_earlier_run_stay_restricted(study_harness):
    study, south = start(study_harness)
    study.release()
    batches = []
    history = comity.Asset(
        "history",
        save=batches.append,
        load=lambda: pd.concat(batches or [build_marked_table()[:0]], ignore_index=True),
    )
    run_copy_step(RELEASED, history, **study.build_step_options(study.institute))
    run_source_step(history, build_marked_table(2), **study.build_step_options(study.institute))
    run_copy_step(history, "released", **study.build_step_options(study.institute))
    assert f"{NORTH} must first run" in try_read(study, south)


def test_excluded_member_gets_no_pooled_query_result(study_harness):
    study, south = start(study_harness, UNSEALED_POLICY + pooling_study.TERMS.format("visits"))
    study.release(pooling_study.build_visits_table(cardiology=40))
    run_copy_step(RELEASED, "staging", **study.build_step_options(study.institute))
    pooling_study.offer_table(study.institute, south, "visits", study.institute.home / "data/staging.parquet")
    response = south.run_for_output(
        "pool", pooling_study.TOTAL_SQL.format("visits"), "--wait", 1, status=None
    )
    (question,) = re.findall(r"Query (\w+) has no result", response)
    wait_until_truthy(
        lambda: (
            f"{NORTH} must first run"
            in study.institute.run_for_output("offer", "--show", question, status=None)
        )
    )


def test_member_of_other_coalition_is_excluded_without_revealing_owner(study_harness):
    study = create_shared_study(study_harness)
    east = study_harness.member(EAST)
    other = study_harness.create_coalition(
        "other",
        [study.institute, east],
        build_policy_toml({f"{INSTITUTE}/released": "health", f"{EAST}/**": "health"}),
    )
    study.north.comity("transition", "publish", "--type", "cross", "--to", other, "--asset", FORWARDED)
    wait_until_truthy(lambda: study.institute.comity("transition", "list", "--coalition", "study"))
    study.institute.comity("share", "released", "--to", EAST)
    study.release()
    version = forward(study)
    refusal = try_read(study, east)
    assert "is withholding it" in refusal
    assert NORTH not in refusal
    assert "--to '*' --coalition study" in list_obstacles(study, version, EAST)[0]


def test_restriction_survives_pruning_and_a_restart_while_the_owner_is_offline(study_harness):
    study, _ = start(study_harness)
    for number in range(3):
        study.release(number)
        version = forward(study)
    study.north.stop()
    prune_decisions(study_harness, study.institute)
    assert f"{NORTH} must first run" in list_obstacles(study, version)[0]


@pytest.mark.parametrize("loss", ["restore", "damage"])
def test_lost_recipient_lists_block_copies_until_owner_reconnects(study_harness, loss):
    study, _ = start(study_harness, shares=False)
    study.north.comity("share", "released")
    study.release()
    version = forward(study)
    backup = back_up_node(study.institute)
    study.north.comity("share", "released", "--stop", "--to", SOUTH)
    study.north.stop()
    if loss == "restore":
        restore_node(study_harness, study.institute, backup)
    else:
        study.institute.stop()
        (study.institute.home / "partner-shares.json").write_text("{")
        study_harness.start(study.institute)
    assert "this node lost that owner's recipient lists" in list_obstacles(study, version)[0]
    study_harness.start(study.north)
    wait_until_truthy(lambda: "must first run" in list_obstacles(study, version)[0])


def test_owners_unconfirmed_restore_does_not_remove_restriction(study_harness):
    study, _ = start(study_harness, shares=False)
    study.north.comity("share", "released")
    study.release()
    backup = back_up_node(study.north)
    study.north.comity("share", "released", "--stop", "--to", SOUTH)
    version = forward(study)
    restore_node(study_harness, study.north, backup)
    for member in (study.north, study.institute):
        study_harness.wait_until_connected(member, "study")
    study.institute.bridge.list_partner_assets()
    assert list_obstacles(study, version)


def test_read_is_refused_if_recipient_list_cannot_be_stored(study_harness):
    study = create_shared_study(study_harness, shares=False)
    study.institute.bridge.list_partner_assets()
    shares_file = study.institute.home / "partner-shares.json"
    shares_file.unlink()
    shares_file.mkdir()
    study.north.comity("share", "released", "--to", INSTITUTE)
    study.release()
    with pytest.raises(comity.ReadRefused, match="Could not fetch and store the share terms"):
        study.read(wait_max_s=2.0)


def test_share_terms_are_paginated(study_harness, monkeypatch):
    monkeypatch.setattr("comity.node.core.share_listing.PARTITIONING_BYTES_MAX", 1)
    study = create_shared_study(study_harness)
    for name in "abc":
        study.north.comity("share", name)
    study.institute.bridge.list_partner_assets()
    assert study.institute.run_for_output("share").count("is shared with you") == 4


def test_share_listing_truncates_columns_of_wide_table(study_harness):
    study = create_shared_study(study_harness)
    study.release(pd.DataFrame({f"c{number}": [1] for number in range(200)}))
    assert "c19 and 180 more" in study.north.run_for_output("share")
    assert len(study.north.comity("share")[0]["columns"]) == 200
