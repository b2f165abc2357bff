"""Tests pooled queries with site policies, sealing, multiple coalitions, outages, restores, and reports."""

import os
import signal
from pathlib import Path

import pandas as pd
import pytest

import comity
import command_line
from comity.node.client import NodeError, pool_client
from comity.node.client.runner_pipe import JobProcess
from comity.protocol.serialization.body_decoding import decode_body
from pooling_study import (
    TOTAL_SQL,
    WARDS_SQL,
    build_pooling_policy,
    build_visits_table,
    create_officer_options,
    create_pooling_study,
    get_latest_query,
    get_roots_path,
    offer_table,
)
from script_clinic import read_all_files, run_source_step
from study_coalitions import (
    EAST,
    INSTITUTE,
    NORTH,
    REFUSED,
    SOUTH,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    restore_node,
    run_study_harness,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow
EXIT_DEFERRED = 75
PATIENTS = TOTAL_SQL.format("visits")


def count_patients(requester, sql=PATIENTS, *options):
    (row,) = requester.comity("pool", sql, "--wait", 30, *options)["rows"]
    return row["patients_low"], row["patients_high"]


def withdraw(site, folder, count):
    table = pd.DataFrame({"patient_id": [f"zq-east-{number}" for number in range(count)]})
    run_source_step(comity.Asset("withdrawals", subject="patient_id"), table, home=site.home, store=folder)


def test_site_policy_and_filter_lists_apply_to_pooled_queries(tmp_path):
    lines = 'drop = ["patient_id", "age"]\nwithout_listed = { patient_id = { list = "withdrawals", within_days = 0 } }'
    home_policy = build_policy_toml({"*/visits": f"health\n{lines}", "*/withdrawals": "internal"})
    with run_study_harness() as harness:
        institute, north, _ = create_pooling_study(harness, build_pooling_policy("visits"), home_policy)
        withdraw(north, tmp_path, 10)
        file = offer_table(north, institute, "visits", build_visits_table(east=60), "--without", "age")
        assert "age" in north.run_for_output("offer", file, "--as", "visits", "--yes", status=1)
        first = institute.comity("pool", PATIENTS)
        assert first["rows"][0]["patients"] == 50

        withdraw(north, tmp_path, 20)

        def is_out_of_date():
            try:
                pool_client.get_aggregates(institute.reader(), first["version"])
            except NodeError as exc:
                return "out_of_date" in exc.code

        wait_until_truthy(is_out_of_date)
        assert count_patients(institute) == (40, 40)

        # Without a period, too, an answer that was approved before a withdrawal stays.
        harness.change_policy("home", [north], home_policy.replace(", within_days = 0", ""))
        offer_table(north, institute, "visits", file, "--without", "age", "--approval", "officer")
        institute.comity("pool", PATIENTS, status=EXIT_DEFERRED)
        north.comity(
            "release",
            "approve",
            get_latest_query(north, "visits")["answer_asset"],
            "--to",
            INSTITUTE,
            "--yes",
            *create_officer_options(north),
        )
        withdraw(north, tmp_path, 30)
        assert institute.comity("pool", PATIENTS, status=EXIT_DEFERRED)["sites"] == {NORTH: "waits"}

        numbered = tmp_path / "numbered.csv"
        for listed, width, status in (("111", 6, 1), ("000111", 1, 1), ("000111", 6, 0)):
            ids = pd.DataFrame({"patient_id": [listed, *(f"zq-east-{number}" for number in range(30))]})
            run_source_step(
                comity.Asset("withdrawals", subject="patient_id"), ids, home=north.home, store=tmp_path
            )
            build_visits_table(east=10).assign(patient_id=[f"{n:0{width}}" for n in range(100, 120)]).to_csv(
                numbered
            )
            output = north.run_for_output(
                "offer", numbered, "--as", "visits", "--without", "age", "--yes", status=status
            )
            assert ("a different number of leading zeros" if status else "19 individuals") in output

        harness.change_policy("home", [north], home_policy, build_asset_rule("visits", REFUSED))
        output = institute.run_for_output("pool", PATIENTS, status=EXIT_DEFERRED)
        assert (f"{NORTH} has declined" in output, "not_wanted" in output) == (True, False)


def test_site_does_not_answer_while_its_stored_list_differs_from_the_record(tmp_path):
    filtered = 'health\nwithout_listed = { patient_id = "withdrawals" }'
    home_policy = build_policy_toml({"*/visits": filtered, "*/withdrawals": "internal"})
    with run_study_harness() as harness:
        institute, north, _ = create_pooling_study(harness, build_pooling_policy("visits"), home_policy)
        build_visits_table(east=60).to_csv(file := tmp_path / "visits.csv", index=False)
        withdraw(north, tmp_path, 10)
        offer_table(north, institute, "visits", file)
        pd.DataFrame({"patient_id": ["zq-east-59"]}).to_parquet(tmp_path / "withdrawals.parquet")
        institute.comity("pool", PATIENTS, status=EXIT_DEFERRED)
        withdraw(north, tmp_path, 20)
        assert count_patients(institute) == (40, 40)


def test_sealed_asset_can_be_offered_and_aggregates_stay_encrypted(tmp_path):
    with run_study_harness() as harness:
        home_policy = 'sealed = ["health"]\n' + build_policy_toml(
            {"*/secret_stays": 'health\nwithout_listed = { patient_id = "withdrawals" }', "*/**": "internal"}
        )
        institute, north, _ = create_pooling_study(
            harness, 'sealed = ["answers", "pooled"]\n' + build_pooling_policy("visits"), home_policy
        )
        for member in (institute, north):
            back_up_node(member)
        withdraw(north, tmp_path, 1)
        run_source_step(
            "secret_stays",
            build_visits_table(cardiology=40, oncology=3, urology=3),
            home=north.home,
            store=tmp_path,
        )
        offer_table(north, institute, "visits", tmp_path / "secret_stays.parquet")
        result = institute.comity("pool", WARDS_SQL.format("visits"), "--proof", tmp_path / "proof")
        assert [(row["ward"], row["patients"]) for row in result["rows"]] == [("cardiology", 40)]
        command_line.run_comity("verify", tmp_path / "proof", "--roots", get_roots_path(institute))
        assert "cardiology" in north.run_for_output("offer", "--show", result["question"])
        assert (
            pool_client.get_aggregates(institute.reader(), result["version"]).rows[0][0].text == "cardiology"
        )
        stored = read_all_files(north.home) | read_all_files(institute.home)
        assert [name for name, data in stored.items() if b"ology" in data] == []
        assert [
            name for name, data in read_all_files(institute.home).items() if b"secret_stays" in data
        ] == []

        run_source_step("secret_stays", build_visits_table(east=51), home=north.home, store=tmp_path)
        assert count_patients(institute, WARDS_SQL.format("visits")) == (50, 50)
        withdraw(north, tmp_path, 11)
        assert count_patients(institute, WARDS_SQL.format("visits")) == (40, 40)
        north.comity("invalidate", "secret_stays")
        institute.comity("pool", WARDS_SQL.format("visits"), status=EXIT_DEFERRED)


def test_sealed_cut_table_one_applies_filter_lists_across_studies_and_restart(tmp_path):
    def get_statistics(requester, *options):
        result = requester.comity("pool", "--describe", "visits", "--wait", 30, *options)
        assert result["cuts"][NORTH] is not None
        return {(row["column"], row["level"], row["statistic"]): row["value"] for row in result["rows"]}

    def count_persons(requester, *options):
        (count,) = (
            value for key, value in get_statistics(requester, *options).items() if key[2] == "persons"
        )
        return count

    with run_study_harness() as harness:
        home_policy = 'sealed = ["health"]\n' + build_policy_toml(
            {"*/stays": 'health\nwithout_listed = { patient_id = "withdrawals" }', "*/**": "internal"}
        )
        sealed_terms = 'sealed = ["answers", "pooled"]\n' + build_pooling_policy("visits")
        institute, north, _ = create_pooling_study(harness, sealed_terms, home_policy)
        east = harness.member(EAST)
        harness.create_coalition("trial", [east, north], sealed_terms)
        for member in (institute, north, east):
            back_up_node(member)
        withdraw(north, tmp_path, 1)
        run_source_step("stays", build_visits_table(east=41, cardiology=30), home=north.home, store=tmp_path)
        for requester, coalition in ((institute, "study"), (east, "trial")):
            offer_table(
                north, requester, "visits", tmp_path / "stays.parquet", "--cut", "--coalition", coalition
            )
        assert count_persons(institute, "--proof", tmp_path / "proof") == 70
        command_line.run_comity("verify", tmp_path / "proof", "--roots", get_roots_path(institute))

        # New rows wait in both studies, and withdrawals count at once.
        run_source_step(
            "stays", build_visits_table(east=41, cardiology=30, oncology=20), home=north.home, store=tmp_path
        )
        north.stop()
        harness.start(north)
        harness.wait_until_connected(north, "trial")
        assert count_persons(east) == 70
        withdraw(north, tmp_path, 11)
        assert count_persons(institute) == 60
        assert "oncology" not in str(get_statistics(east))
        stored = read_all_files(north.home) | read_all_files(institute.home) | read_all_files(east.home)
        assert [name for name, data in stored.items() if b"ology" in data] == []


def test_two_studies_share_disclosure_history_but_not_records():
    with run_study_harness() as harness:
        institute, north, _ = create_pooling_study(harness, build_pooling_policy("visits"))
        east = harness.member(EAST)
        harness.create_coalition("trial", [east, north], build_pooling_policy("visits"))
        file = offer_table(
            north, institute, "visits", build_visits_table(east=40, icu=1), "--coalition", "study"
        )
        assert "--coalition" in north.run_for_output("offer", file, "--as", "visits", status=2)
        offer_table(north, east, "visits", file, "--coalition", "trial")
        assert count_patients(institute) == (41, 41)
        assert east.list_records("trial", "intent", "vote", "question") == []
        assert count_patients(east, f"{PATIENTS} WHERE ward = 'east'") == (37, 41)


def find_runners(site):
    for process in Path("/proc").glob("[0-9]*"):
        try:
            line = (process / "cmdline").read_text()
        except (OSError, ValueError):
            continue
        if "comity.steps.pooling.runner" in line and str(site.home) in line:
            yield int(process.name)


def test_pooling_survives_outage_kill_restore_and_policy_change(tmp_path, monkeypatch):
    # `runners_of` needs the runners' own command lines, which forked runners lack.
    monkeypatch.setattr("comity.node.agents.runners.JobProcess", JobProcess)
    with run_study_harness() as harness:
        members = institute, north, south, east = [
            harness.member(name) for name in (INSTITUTE, NORTH, SOUTH, EAST)
        ]
        harness.create_coalition("study", members, build_pooling_policy("visits"))
        offer_table(north, institute, "visits", build_visits_table(east=42, icu=1))
        offer_table(south, institute, "visits", build_visits_table(east=20))
        backup = back_up_node(north)
        south.stop()
        assert institute.comity("pool", PATIENTS, status=EXIT_DEFERRED)["sites"] == {
            NORTH: "answered",
            SOUTH: "offline",
        }
        east.stop()
        wait_until_truthy(
            lambda: "no quorum" in institute.run_for_output("pool", PATIENTS, status=EXIT_DEFERRED)
        )
        harness.start(east)
        harness.start(south)
        wait_until_truthy(
            lambda: [question["state"] for question in south.comity("offer")["questions"]] == ["ready"]
        )
        assert count_patients(institute) == (63, 63)

        (runner,) = find_runners(north)
        os.kill(runner, signal.SIGKILL)
        east_query = f"{PATIENTS} WHERE ward = 'east'", "--sites", NORTH
        assert count_patients(institute, *east_query) == (39, 43)

        assert "no loss" in north.run_for_output("offer", "--accept-loss", "visits", "--yes", status=1)
        restore_node(harness, north, backup)
        harness.wait_until_connected(north, "study")
        assert count_patients(institute, *east_query) == (40, 45)
        assert "--accept-loss" in north.run_for_output("offer")
        assert "could learn their values" in north.run_for_output(
            "offer", "--accept-loss", "visits", status=2
        )
        north.comity("offer", "--accept-loss", "visits", "--yes")
        assert count_patients(institute, *east_query) == (39, 43)
        offer_table(north, institute, "visits", build_visits_table(east=43, icu=1))
        assert count_patients(institute, PATIENTS, "--sites", NORTH) != (44, 44)
        assert (
            f"{NORTH} lost its history of earlier responses, and accepted the risk"
            in institute.run_for_output("pool", "--tables")
        )
        assert [decode_body(record).forgets for record in institute.list_records("study", "offer")].count(
            True
        ) == 1

        harness.change_policy("study", members, build_pooling_policy("visits", more="zeros = true\n"))
        wait_until_truthy(
            lambda: "has changed since the" in institute.run_for_output("pool", PATIENTS, status=None)
        )
        north.comity("audit", "--coalition", "study", "--out", tmp_path / "restored", status=None)
        assert "memory loss accepted" in (tmp_path / "restored/report.html").read_text()
        for member in (institute, south):
            member.comity("audit", "--out", tmp_path / member.name)
            command_line.run_comity("verify", tmp_path / member.name)


@pytest.mark.parametrize("requester", ["offline", "withholding"])
def test_reset_history_covers_queries_that_were_answered_after_the_backup(requester, monkeypatch):
    if requester == "withholding":
        monkeypatch.setattr("comity.node.core.peer_requests.collect_lost_records", lambda *_: [])
    with run_study_harness() as harness:
        members = institute, north, _, _ = [harness.member(name) for name in (INSTITUTE, NORTH, SOUTH, EAST)]
        harness.create_coalition("study", members, build_pooling_policy("visits"))
        offer_table(north, institute, "visits", build_visits_table(east=42, icu=1))
        backup = back_up_node(north)
        assert count_patients(institute) == (43, 43)
        if requester == "offline":
            institute.stop()
        restore_node(harness, north, backup)
        if requester == "offline":
            assert INSTITUTE in north.run_for_output("offer", "--accept-loss", "visits", "--yes", status=1)
            assert not any(decode_body(record).forgets for record in north.list_records("study", "offer"))
            harness.start(institute)
        for member in members:
            harness.wait_until_connected(member, "study")
        north.comity("offer", "--accept-loss", "visits", "--yes")
        offer = north.comity("offer")["offers"][0]["entry"]["offer"]
        wait_until_truthy(lambda: offer in str(institute.comity("pool", "--tables")))
        # Any other range, combined with the earlier total, would narrow down the size of the small ward.
        assert count_patients(institute, f"{PATIENTS} WHERE ward = 'east'") == (39, 43)
