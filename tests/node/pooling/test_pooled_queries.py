"""Tests offers, pooled queries, approvals, and proofs between three running nodes. Each test uses its own table."""

from concurrent.futures import ThreadPoolExecutor

import msgspec
import pandas as pd
import pytest

import comity
import command_line
from comity.node.client import NodeError, ReleaseRequest, pool_client
from comity.node.client.pool_schemas import CollectRequest, PooledQueryRequest
from comity.node.pooling import requester
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.pooling.aggregates import PADDED_SIZE
from comity.protocol.pooling.files import AggregatesFile, decode_pooled_proof
from comity.protocol.pooling.records import PooledQuery
from comity.protocol.serialization.body_decoding import decode_body
from pooling_study import (
    TERMS,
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
from script_clinic import run_copy_step
from study_coalitions import INSTITUTE, NORTH, SOUTH, run_study_harness, wait_until_truthy

pytestmark = pytest.mark.xdist_group("pooled_queries")
TABLES = [f"visits_{number}" for number in range(20)]
EXIT_DEFERRED = 75


@pytest.fixture(scope="module")
def members():
    checked = TERMS.format("checked") + f'approval = "officer"\naskers = ["{INSTITUTE}"]\n'
    stays_table = '[[tables]]\nname = "stays"\nperson = "id"\nkeys = { town = "text", day = "date" }\n'
    with run_study_harness() as harness:
        yield create_pooling_study(harness, build_pooling_policy(*TABLES) + checked + stays_table)


@pytest.fixture
def table(members):
    return TABLES.pop()


@pytest.fixture(scope="module")
def pooled_query(members):
    """A question that both clinics have answered: its table, the result, and the file of the proof."""
    institute, north, south = members
    table = TABLES.pop()
    offer_table(north, institute, table, build_visits_table(east=40, icu=30))
    offer_table(south, institute, table, build_visits_table(east=20, icu=4, burns=3))
    proof = institute.home.parent / "wards.proof"
    return table, institute.comity("pool", WARDS_SQL.format(table), "--proof", proof), proof


def test_small_group_is_suppressed_and_count_becomes_range(pooled_query):
    east, icu = pooled_query[1]["rows"]
    assert (east["ward"], east["patients"], east["days"], east["sites"], east["exact"]) == (
        "east",
        60,
        5.5,
        2,
        True,
    )
    assert (icu["patients"], icu["patients_low"], icu["patients_high"], icu["exact"]) == (None, 30, 34, False)


def test_site_sees_sent_and_withheld_aggregates(members, pooled_query):
    sent_section, withheld_section = (
        members[2]
        .run_for_output("offer", "--show", pooled_query[1]["question"][:8])
        .split("these aggregates are withheld")
    )
    assert (
        "east" in sent_section,
        "icu" in sent_section,
        "icu" in withheld_section,
        "burns" in withheld_section,
    ) == (True, False, True, True)


@pytest.mark.slow
def test_records_leak_no_table_contents_or_size(members, pooled_query):
    records = members[0].list_records("study")
    versions = [
        decode_body(record, MaterializationRecord) for record in members[1].list_records("home", "actuation")
    ]
    assert {(version.content.size, version.content.rows, version.content.salted) for version in versions} == {
        (PADDED_SIZE, 0, True)
    }
    assert {version.metering.duration_ms for version in versions} == {0}
    shared = b"".join(record.to_bytes() for record in records)
    assert [
        word
        for word in (b"secret_note", b"zq-east", b"zq-icu", b"burns", b".csv", b"_extracts")
        if word in shared
    ] == []
    assert b"burns" not in pooled_query[2].read_bytes()


def test_proof_verifies_with_only_coalition_fingerprint(members, pooled_query):
    def verify(coalition):
        digits = members[1].comity("coalition", "roots", "--coalition", coalition)["fingerprint"]
        return command_line.run_comity(
            "verify", pooled_query[2], "--fingerprint", digits[:32], "--json", status=None
        ).json

    assert verify("study")["verified"]
    assert verify("home")["error"]["code"] == "roots_other"


def verify_proof(members, proof, *arguments, status=0):
    return command_line.run_comity(
        "verify", proof, "--roots", get_roots_path(members[0]), *arguments, status=status
    )


def test_third_party_recomputes_result_from_proof(members, pooled_query):
    verified = verify_proof(members, pooled_query[2], "--json").json
    assert (verified["level"], verified["sites"], verified["version"]) == (
        "re-judged",
        [NORTH, SOUTH],
        pooled_query[1]["version"],
    )
    assert "30 to 34" in verify_proof(members, pooled_query[2]).output


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda north, south: {"answers": {NORTH: north}}, "derived from different site responses"),
        (
            lambda north, south: {"answers": {NORTH: south, SOUTH: north}},
            "differs from the one that the site signed",
        ),
        (
            lambda north, south: {
                "answers": {
                    NORTH: AggregatesFile(north.content.replace(b"40", b"41"), north.salt),
                    SOUTH: south,
                }
            },
            "differs from the one that the site signed",
        ),
        (
            lambda north, south: {"salt": bytes(32)},
            "do not reproduce the aggregates that the requester recorded",
        ),
        (lambda north, south: {"missing": (INSTITUTE,)}, "not queried"),
    ],
)
def test_tampered_proof_fails_verification(members, pooled_query, tmp_path, change, message):
    proof = decode_pooled_proof(pooled_query[2].read_bytes())
    (tmp_path / "proof").write_bytes(
        msgspec.structs.replace(proof, **change(*proof.answers.values())).to_bytes()
    )
    assert message in verify_proof(members, tmp_path / "proof", status=1).errors


@pytest.mark.slow
def test_result_is_dataframe_and_asset_owned_by_sites(members, pooled_query, tmp_path):
    options = {"home": members[0].home, "store": tmp_path}
    frame = comity.pool(WARDS_SQL.format(pooled_query[0]), asset="wards", by_site=True, **options)
    assert frame.attrs["question"] == pooled_query[1]["question"]
    assert sorted(frame[frame.ward == "east"].patients) == [20, 40, 60]
    run_copy_step("wards", "paper", **options)
    assert members[0].get_latest_version("paper", "study")["governance"]["owners"] == [
        INSTITUTE,
        NORTH,
        SOUTH,
    ]


def test_refuses_to_save_result_as_ungoverned_asset(members, pooled_query, tmp_path):
    with pytest.raises(comity.ConfigError, match="No policy is enforced"):
        comity.pool(WARDS_SQL.format(pooled_query[0]), asset="wards", home=members[2].home, store=tmp_path)


@pytest.mark.slow
def test_concurrent_callers_of_same_query_get_separate_versions(members, pooled_query):
    with ThreadPoolExecutor() as executor:
        frames = executor.map(
            lambda _: comity.pool(WARDS_SQL.format(pooled_query[0]), home=members[0].home), range(3)
        )
        assert len({frame.attrs["version"] for frame in frames}) == 3


def test_pool_command_supports_sites_out_and_explain_options(members, pooled_query, tmp_path):
    institute = members[0]
    sql = WARDS_SQL.format(pooled_query[0])
    assert (
        institute.comity("pool", sql, "--sites", NORTH, "--out", tmp_path / "a.csv")["question"]
        != pooled_query[1]["question"]
    )
    assert list(pd.read_csv(tmp_path / "a.csv").patients) == [40, 30]
    before = len(institute.list_records("study", "question"))
    assert "Each site would run" in institute.run_for_output(
        "pool", TOTAL_SQL.format(pooled_query[0]), "--explain"
    )
    assert "The query was not sent" in institute.run_for_output(
        "pool", f"SELECT max(days) FROM {pooled_query[0]}", status=2
    )
    assert len(institute.list_records("study", "question")) == before


def test_only_requesters_permitted_step_can_collect_site_response(members, pooled_query, monkeypatch):
    institute, north, south = members
    question = pooled_query[1]["question"]
    assert pool_client.fetch_site_response(institute.bridge, CollectRequest(question, NORTH)).file is None
    other = institute.step("unrelated").intent
    assert (
        pool_client.fetch_site_response(institute.bridge, CollectRequest(question, NORTH, other)).file is None
    )
    assert not north.bridge.check_release(
        ReleaseRequest(get_latest_query(north, pooled_query[0])["answer"], SOUTH)
    ).allowed
    with pytest.raises(NodeError, match="has no query with the ID"):
        pool_client.fetch_site_response(south.bridge, CollectRequest(question, NORTH))
    monkeypatch.setattr(
        requester,
        "require_own_query",
        lambda core, name: core.record_set.get(bytes.fromhex(name), PooledQuery),
    )
    assert pool_client.fetch_site_response(south.bridge, CollectRequest(question, NORTH)).state == "declined"


def test_site_validates_query_itself_and_declines_row_level_sql(members, pooled_query):
    question = pool_client.submit_query(
        members[0].bridge, PooledQueryRequest(pooled_query[0], f"SELECT patient_id FROM {pooled_query[0]}")
    )
    wait_until_truthy(
        lambda: (
            pool_client.fetch_site_response(members[0].bridge, CollectRequest(question.question, NORTH)).state
            == "declined"
        )
    )


def test_verify_does_not_report_binned_median_as_exact(members, pooled_query, tmp_path):
    members[0].comity(
        "pool",
        f"SELECT median(days) FROM {pooled_query[0]} WHERE ward = 'east'",
        "--proof",
        tmp_path / "proof",
    )
    output = verify_proof(members, tmp_path / "proof").output
    assert "2 of 2 no" in " ".join(output.split())


def test_offer_maps_mismatched_columns_and_values(members, table, tmp_path):
    institute, north, _ = members
    local_table = (
        build_visits_table(east=20)
        .drop(columns="age")
        .rename(columns={"days": "Tage"})
        .replace({"female": "F"})
    )
    local_table.to_csv(file := tmp_path / "own.csv", index=False)
    output = north.run_for_output("offer", file, "--as", table, status=1)
    assert all(flag in output for flag in ("--value sex:F=female", "--without age", "--column days="))
    offer_table(
        north, institute, table, file, "--value", "sex:F=female", "--without", "age", "--column", "days=Tage"
    )
    assert "--column days=Tage --value sex:F=female" in north.run_for_output("offer")
    by_sex_sql = f"SELECT sex, count(*) AS visits FROM {table} GROUP BY 1"
    assert [(row["sex"], row["visits"]) for row in institute.comity("pool", by_sex_sql)["rows"]] == [
        ("female", 20),
        ("male", 20),
    ]
    assert "does not offer column age" in institute.run_for_output(
        "pool", by_sex_sql.replace("sex", "age"), status=EXIT_DEFERRED
    )

    local_table.replace({"male": "zq-new"}).to_csv(file, index=False)
    assert "zq-new" in north.run_for_output("offer")
    output = institute.run_for_output("pool", by_sex_sql, status=EXIT_DEFERRED)
    assert (f"{NORTH} has declined" in output, "zq-new" in output) == (True, False)


@pytest.mark.slow
def test_site_can_set_stricter_limits_and_withdraw_offer(members, table):
    institute, north, south = members
    offer_table(south, institute, table, build_visits_table(east=10))
    file = offer_table(
        north,
        institute,
        table,
        build_visits_table(east=20, icu=9),
        "--min-group-size",
        10,
        "--per-day",
        1,
        "--requester",
        INSTITUTE,
    )
    assert "can raise this minimum but not lower it" in north.run_for_output(
        "offer", file, "--as", table, "--min-group-size", 3, "--yes", status=1
    )
    result = institute.comity("pool", WARDS_SQL.format(table))
    assert [row["ward"] for row in result["rows"]] == ["east"]
    assert "daily query limit" in institute.run_for_output(
        "pool", TOTAL_SQL.format(table), status=EXIT_DEFERRED
    )
    wait_until_truthy(
        lambda: (
            f"offer does not allow queries from {SOUTH}"
            in south.run_for_output("pool", TOTAL_SQL.format(table), status=None)
        )
    )
    assert south.comity("pool", TOTAL_SQL.format(table), "--sites", SOUTH)["rows"][0]["patients"] == 10
    north.comity("offer", "--withdraw", table)
    assert (
        pool_client.fetch_site_response(institute.bridge, CollectRequest(result["question"], NORTH)).state
        == "declined"
    )


@pytest.mark.slow
def test_site_response_waits_for_officer_approval(members, table):
    institute, north, south = members
    file = offer_table(north, institute, table, build_visits_table(east=40), "--approval", "officer")
    offer_table(south, institute, table, build_visits_table(east=20))
    sql = WARDS_SQL.format(table)
    person = create_officer_options(north)
    assert institute.comity("pool", sql, status=EXIT_DEFERRED)["sites"] == {NORTH: "waits", SOUTH: "answered"}
    (row,) = institute.comity("pool", sql, "--partial")["rows"]
    assert (row["patients"], row["patients_low"], row["patients_high"], row["exact"]) == (
        None,
        20,
        None,
        False,
    )

    query = get_latest_query(north, table)
    assert query["answer_asset"] in str(north.comity("release", "list", "--coalition", "study"))
    with pytest.raises(NodeError, match="has not been sent"):
        pool_client.get_aggregates(north.reader(), query["answer"])
    (part,) = north.comity("release", "show", query["answer_asset"], *person)["parts"]
    assert [row[:2] for row in part["rows"]] == [["east", "40"]]
    # New rows do not replace the answer that the officer has seen.
    build_visits_table(east=50).to_csv(file, index=False)
    north.comity("release", "approve", query["answer_asset"], "--to", INSTITUTE, "--yes", *person)
    assert institute.comity("pool", sql)["rows"][0]["patients"] == 60
    assert institute.comity("pool", sql, status=EXIT_DEFERRED)["sites"][NORTH] == "waits"


@pytest.mark.slow
def test_decline_persists_after_new_offer_and_reason_stays_private(members):
    institute, north, south = members
    file = offer_table(north, institute, "checked", build_visits_table(east=40))
    sql = TOTAL_SQL.format("checked")
    institute.comity("pool", sql, status=EXIT_DEFERRED)
    assert f"allows queries only from {INSTITUTE}" in south.run_for_output("pool", sql, status=1)
    with pytest.MonkeyPatch.context() as other_client:
        other_client.setattr("comity.protocol.pooling.records.NO_REASON", "zq-reason")
        decline = (
            "release",
            "decline",
            get_latest_query(north, "checked")["answer_asset"],
            "--yes",
            *create_officer_options(north),
        )
        assert "the requester can read it" in north.run_for_output(*decline, status=1)
    north.comity(*decline, "--reason", "zq-reason")
    build_visits_table(east=50).to_csv(file, index=False)
    offer_table(north, institute, "checked", file)
    output = institute.run_for_output("pool", sql, status=EXIT_DEFERRED)
    assert (f"{NORTH} has declined" in output, "zq-reason" in output) == (True, False)
    bodies = map(decode_body, north.list_records("study", "observation"))
    reasons = [body.parameters["reason"] for body in bodies if body.claim == "copy_declined"]
    assert reasons == ["no reason is given"]


@pytest.mark.slow
def test_differencing_check_applies_to_approved_responses_when_sent(members, table):
    institute, north, _ = members
    offer_table(north, institute, table, build_visits_table(east=60), "--approval", "officer")
    questions = [f"{TOTAL_SQL.format(table)} WHERE age < {end}" for end in (61, 60)]
    person = create_officer_options(north)
    for sql in questions:
        institute.comity("pool", sql, status=EXIT_DEFERRED)
    for question in north.comity("offer")["questions"]:
        if question["table"] == table:
            north.comity("release", "approve", question["answer_asset"], "--to", INSTITUTE, "--yes", *person)
    assert institute.comity("pool", questions[0])["rows"][0]["patients"] == 41
    assert institute.comity("pool", questions[1], status=EXIT_DEFERRED)["sites"] == {NORTH: "waits"}


@pytest.mark.slow
def test_aggregate_revealing_new_patient_is_withheld_until_officer_releases_it(members, table):
    institute, north, _ = members
    offer_table(north, institute, table, build_visits_table(east=40))
    sql = TOTAL_SQL.format(table)
    assert institute.comity("pool", sql)["rows"][0]["patients"] == 40
    north.comity("offer", "--withdraw", table)
    offer_table(north, institute, table, build_visits_table(east=41))
    result = institute.comity("pool", sql)
    assert (result["rows"][0]["patients"], result["rows"][0]["days"]) == (None, None)
    assert "earlier query" in str(result["notes"])
    let_go = ("offer", "--release-withheld", result["question"], "--yes")
    assert "or even a single person" in north.run_for_output(
        *let_go[:-1], *create_officer_options(north), status=2
    )
    assert "who can approve" in north.run_for_output(
        *let_go, *create_officer_options(north, action="materialize"), status=1
    )
    north.comity(*let_go, *create_officer_options(north))
    assert institute.comity("pool", sql)["rows"][0]["patients"] == 41


@pytest.mark.slow
def test_new_rows_are_excluded_until_next_data_cut(members, table):
    institute, north, _ = members
    file = offer_table(north, institute, table, build_visits_table(east=40).assign(age=None), "--cut")
    sql = TOTAL_SQL.format(table)
    assert "Column age is empty" in north.run_for_output("offer")
    first = institute.comity("pool", sql)
    build_visits_table(east=50).to_csv(file, index=False)
    assert institute.comity("pool", sql + " WHERE sex IS NOT NULL")["rows"] == first["rows"]
    listed = next(offer for offer in north.comity("offer")["offers"] if offer["table"] == table)
    assert (listed["waiting_rows"], listed["figures_held"]["sums of days"]) == (20, 1)
    assert f"Data cut: {NORTH} on" in " ".join(first["notes"])
    build_visits_table(east=50).assign(sex=lambda rows: rows.sex.where(rows.age != 69)).to_csv(
        file, index=False
    )
    renewal_output = north.run_for_output("offer", file, "--as", table, "--cut")
    assert ("may have to withhold half" in renewal_output, "fewer than 5 people: sex." in renewal_output) == (
        True,
        True,
    )
    assert institute.comity("pool", sql)["rows"][0]["patients"] == 50
    stricter_options = ("--cut", "--min-group-size", "9", "--approval", "officer")
    north.comity("offer", file, "--as", table, *stricter_options)
    strict_offer = north.comity("offer")["offers"]
    kept = north.run_for_output("offer", file, "--as", table, status=2).split("`")[1].split()
    assert (sorted(kept), north.comity("offer")["offers"]) == (sorted(stricter_options), strict_offer)
    north.comity("offer", file, "--as", table, *kept)
    north.comity("offer", file, "--as", table, "--cut", "--yes")

    offers = (body for body in map(decode_body, north.list_records("study", "offer")) if body.table == table)
    next(north.home.glob(f"pooling/{next(offers).memory.hex()}*.memory")).unlink()
    assert f"{NORTH} has declined" in institute.run_for_output(
        "pool", f"SELECT count(*) FROM {table}", status=EXIT_DEFERRED
    )
    assert "A data cut requires" in north.run_for_output("offer", file, "--as", table, "--cut", status=1)
    north.comity("offer", "--accept-loss", table, "--yes")
    assert institute.comity("pool", f"SELECT count(*) AS n FROM {table}")["rows"][0]["n"] == 100


@pytest.mark.slow
def test_offer_requires_an_encoding_and_reports_the_assumed_time_zone(members, tmp_path, monkeypatch):
    institute, north, _ = members
    file = tmp_path / "stays.csv"
    rows = [f"{n},Łódź,2023-12-31 {23 if n < 8 else 12}:30:00+00\n" for n in range(20)]
    file.write_text("id,town,dźa\n" + "".join(rows), "cp1250")
    question = "SELECT town, year(day) AS year, count(*) AS n FROM stays GROUP BY ALL ORDER BY year"
    monkeypatch.setenv("TZ", "America/New_York")
    assert "--encoding cp1252" in north.run_for_output("offer", file, status=1)
    offer_table(north, institute, "stays", file, "--column", "day=dŸa", "--encoding", "cp1252")
    assert "converted to dates in the America/New_York time zone" in north.run_for_output("offer")
    assert [(row["town"], row["n"]) for row in institute.comity("pool", question)["rows"]] == [("£ódŸ", 20)]

    assert "time zone 'Berlin' is not available" in north.run_for_output(
        "offer", file, "--time-zone", "Berlin", status=1
    )
    assert "name of a text encoding" in north.run_for_output("offer", file, "--encoding", "polish", status=1)
    options = ("--column", "day=dźa", "--encoding", "cp1250", "--time-zone", "Europe/Berlin")
    offer_table(north, institute, "stays", file, *options)
    listed = north.run_for_output("offer")
    assert ("assumed that" in listed, "Earlier responses used dates in America/New_York" in listed) == (
        False,
        True,
    )
    north.comity("offer", "--accept-loss", "stays", "--yes")
    record = next(offer for offer in north.comity("offer")["offers"] if offer["table"] == "stays")["entry"][
        "offer"
    ]
    wait_until_truthy(lambda: record in str(institute.comity("pool", "--tables")))
    rows = institute.comity("pool", question)["rows"]
    assert [(row["town"], row["year"], row["n"]) for row in rows] == [("Łódź", 2023, 12), ("Łódź", 2024, 8)]
