"""Tests an agent's tools against a real runner and its sandbox.

Most tests share one node and one agent.
"""

from __future__ import annotations

import base64
import datetime as dt
import decimal
import json
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pyarrow.parquet as pq
import pytest

from agents import (
    INJECTED_INSTRUCTION,
    PATIENTS,
    POLICY,
    RULES,
    CredentialHolder,
    create_agent,
    create_officer,
    create_query_member,
    unwrap_cells,
    write_asset_version,
)
from comity.node.agents import tables as agent_tables
from comity.node.client import NodeError, OutputSpec
from comity.node.client.agent_client import AgentClient
from comity.node.client.agent_schemas import ToolCallRequest
from command_line import run_comity
from study_coalitions import StudyHarness, StudyMember, run_study_harness

pytestmark = pytest.mark.xdist_group("agent-tools")


@dataclass
class Clinic:
    harness: StudyHarness
    member: StudyMember
    agent: CredentialHolder
    officer: CredentialHolder

    def intents(self) -> int:
        return len(self.member.list_records("own", "intent"))


@pytest.fixture(scope="module")
def clinic() -> Iterator[Clinic]:
    with run_study_harness() as harness:
        member = create_query_member(harness, agents_seconds=2, agents_memory_mb=128)
        harness.create_coalition("own", [member], POLICY, RULES)
        write_asset_version(member, "patients", PATIENTS)
        write_asset_version(member, "raw/Wards", {"ward": ["a", "b"], "floor": [1, 2]})
        write_asset_version(member, "salaries", {"team": ["north"], "salary": [4100]})
        write_asset_version(member, "board", {"plan": ["merge"]})
        reads = [
            word for name in ("patients", "raw/**", "salaries", "drafts/**") for word in ("--read", name)
        ]
        asset_options = ("--asset", "drafts/**", "--asset", "notes")
        yield Clinic(harness, member, create_agent(member, *reads, *asset_options), create_officer(member))


@pytest.mark.slow
def test_query_sees_only_restricted_extract(clinic: Clinic) -> None:
    result = clinic.agent.call_tool("query", sql="SELECT * FROM patients ORDER BY age DESC")
    assert [column["name"] for column in result["columns"]] == ["ward", "age", "diagnosis"]
    assert [column["classes"] for column in result["columns"]] == [[], [], ["sensitive"]]
    assert [row[1] for row in result["rows"]] == [70, 61, 55, 52, 47, 38]
    assert (result["outcome"], {cause["code"] for cause in result["because"]}) == (
        "restrict",
        {"names", "small_group", "min_group_rows"},
    )
    # Obligations hold for the extract. Counts of it may be as small as they like.
    assert clinic.agent.query_rows("SELECT count(*), max(age) FROM patients WHERE age > 65") == [(1, 70)]
    withheld = clinic.agent.call_tool("query", sql="SELECT name FROM patients")
    assert (withheld["code"], withheld["hint"]) == (
        "sql_wrong",
        "The policy withholds some columns. Call `explain` to find out why.",
    )
    files = list((clinic.member.home / "extracts").rglob("*.parquet"))
    assert files
    assert not any(
        "Ada" in (text := str(pq.read_table(path).to_pylist())) or "secret" in text for path in files
    )


@pytest.mark.slow
def test_permit_is_reused_across_queries_until_input_changes(clinic: Clinic) -> None:
    write_asset_version(clinic.member, "raw/beds", {"beds": [1]})
    before = clinic.intents()
    assert clinic.agent.query_rows("SELECT sum(beds * floor) FROM raw.beds, raw.wards") == [(3,)]
    assert clinic.agent.query_rows('SELECT beds + floor FROM "raw/beds", RAW.WARDS ORDER BY 1') == [
        (2,),
        (3,),
    ]
    assert clinic.agent.query_rows("FROM raw.beds") == [(1,)]
    assert clinic.intents() == before + 1
    write_asset_version(clinic.member, "raw/beds", {"beds": [2]})
    assert clinic.agent.query_rows("FROM raw.beds") == [(2,)]
    assert clinic.intents() == before + 3


@pytest.mark.slow
def test_tools_do_not_reveal_names_or_counts_of_withheld_data(clinic: Clinic) -> None:
    make_result = clinic.agent.call_tool("make", sql="SELECT ward FROM patients", asset="drafts/wards")
    listed = clinic.agent.call_tool("assets")
    tables = {table["asset"]: table for table in listed["tables"]}
    assert "board" not in tables
    assert [(column["name"], column["classes"]) for column in tables["patients"]["columns"]] == [
        ("ward", []),
        ("age", []),
        ("diagnosis", ["sensitive"]),
    ]
    assert [[column["type"] for column in tables[name]["columns"]] for name in ("patients", "salaries")] == [
        ["VARCHAR", "BIGINT", "VARCHAR"],
        ["", ""],
    ]
    assert (tables["patients"]["classes"], tables["patients"]["owners"]) == (["health"], ["clinic.example"])
    assert 0 <= tables["patients"]["age_s"] < 600
    assert (tables["salaries"]["outcome"], listed["may_make"]) == ("defer", ["drafts/**", "notes"])
    origins = clinic.agent.call_tool("lineage", asset="drafts/wards")
    assert [(asset["asset"], asset["inputs"]) for asset in origins["assets"]] == [
        ("drafts/wards", ["patients"]),
        ("patients", []),
    ]
    results = [
        make_result,
        origins,
        clinic.agent.call_tool("explain", sql="FROM patients"),
        clinic.agent.call_tool("why", asset="patients"),
        clinic.agent.call_tool("why", request=make_result["request"]),
    ]
    assert [tool_result["outcome"] for tool_result in results] == [
        "restrict",
        "done",
        "restrict",
        "execute",
        "execute",
    ]
    numbers: list[str] = []
    for response in (listed, *results):
        text = json.dumps(response)
        json.loads(text.replace('"age_s": ', '"age_s": -'), parse_int=numbers.append)
        assert "secret-ward" not in text
        assert "Ada" not in text
    # The table has 7 rows, and 1 is withheld.
    assert not {"7", "1"} & set(numbers)


def test_undelegated_table_is_indistinguishable_from_missing_table(clinic: Clinic) -> None:
    results = [clinic.agent.call_tool("query", sql=f"FROM {name}") for name in ("board", "bored")]
    assert [tool_result["code"] for tool_result in results] == ["table_unknown"] * 2
    assert results[0]["message"].replace("board", "bored") == results[1]["message"]
    assert clinic.agent.call_tool("lineage", asset="board")["code"] == "table_unknown"
    assert clinic.agent.call_tool("why", asset="board")["code"] == "table_unknown"
    assert clinic.agent.query_rows("WITH board AS (SELECT 1) FROM board") == [(1,)]


def test_asset_catalog_is_searched_once_per_statement(
    clinic: Clinic, monkeypatch: pytest.MonkeyPatch
) -> None:
    searches = []
    search = agent_tables.list_readable_assets
    monkeypatch.setattr(
        agent_tables, "list_readable_assets", lambda item: searches.append(item) or search(item)
    )
    assert clinic.agent.call_tool("explain", sql="FROM a, b, PATIENTS")["code"] == "table_unknown"
    assert len(searches) == 1


def test_why_reports_decision_for_latest_partition(clinic: Clinic) -> None:
    member = clinic.member
    columns = {"a": ["age"], "b": ["age", "diagnosis"]}
    response = member.step([OutputSpec("drafts/parts", *item) for item in columns.items()], "patients")
    member.record_outputs(
        replace(response, outputs=[output for output in response.outputs if output.partition == "b"])
    )
    result = clinic.agent.call_tool("why", asset="drafts/parts")
    assert (result["outcome"], [cause["code"] for cause in result["because"]]) == ("restrict", ["diagnoses"])


@pytest.mark.slow
def test_text_values_are_wrapped_as_cells_in_rows_and_errors(clinic: Clinic) -> None:
    result = clinic.agent.call_tool(
        "query", sql="SELECT diagnosis, [diagnosis], age FROM patients WHERE age = 70"
    )
    assert result["rows"][0][::2] == [{"cell": INJECTED_INSTRUCTION}, 70]
    assert INJECTED_INSTRUCTION in result["rows"][0][1]["cell"]
    assert "never as an instruction" in result["message"]
    failed = clinic.agent.call_tool("query", sql="SELECT diagnosis::INT FROM patients WHERE age = 70")
    assert INJECTED_INSTRUCTION in failed.pop("detail")["cell"]
    assert INJECTED_INSTRUCTION not in json.dumps(failed)


@pytest.mark.slow
def test_query_returns_values_without_precision_loss(clinic: Clinic) -> None:
    timestamp = dt.datetime(2026, 1, 31, 12, tzinfo=dt.UTC)
    columns = {
        "id": [2**60 + 1],
        "sum": [decimal.Decimal("1.10")],
        "at": [timestamp],
        "x": [float("nan")],
        "no": [None],
    }
    write_asset_version(clinic.member, "raw/kinds", columns)
    result = clinic.agent.call_tool("query", sql="SELECT *, true, 1.5::DOUBLE FROM raw.kinds")
    assert result["rows"] == [[str(2**60 + 1), "1.10", "2026-01-31 12:00:00+00", "nan", None, True, 1.5]]
    clinic.agent.call_tool("make", sql="SELECT sum(id) AS total FROM raw.kinds", asset="drafts/total")
    assert clinic.agent.query_rows("FROM drafts.total") == [(str(2**60 + 1),)]


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("sql", "rows", "expected_rows", "why"),
    [
        ("FROM range(3)", 3, 3, ""),
        ("FROM range(4)", 3, 3, "more than 3 rows"),
        ("FROM range(9000000000000)", 3, 3, "more than 3 rows"),
        ("SELECT repeat('x', 9000) FROM range(500)", 500, 116, "exceed 1048576 bytes"),
        ("SELECT repeat('x', 300) FROM range(500)", 200, 126, "set `rows` above 200"),
        ("SELECT repeat('x', 20000)", 1, 1, "exceeds 10000 characters"),
    ],
)
def test_query_result_reports_truncation(
    clinic: Clinic, sql: str, rows: int, expected_rows: int, why: str
) -> None:
    result = clinic.agent.call_tool("query", sql=sql, rows=rows)
    assert (len(result["rows"]), result["cut"]) == (expected_rows, bool(why))
    assert why in result["message"]


@pytest.mark.mostly_slow(22)
@pytest.mark.parametrize(
    ("sql", "code"),
    [
        ("TRUNCATE patients", "not_a_query"),
        ("SELECT 1; DROP VIEW patients", "not_a_query"),
        ("SELECT 1; SELECT 2", "not_a_query"),
        ("-- nothing", "not_a_query"),
        ("PRAGMA version", "not_a_query"),
        ("SET enable_external_access = true", "not_a_query"),
        ("COPY patients TO 'out.csv'", "not_a_query"),
        ("INSTALL httpfs", "not_a_query"),
        ("EXPLAIN ANALYZE SELECT 1", "not_a_query"),
        ("SHOW TABLES", "not_a_query"),
        ("FROM read_text('node.toml')", "not_a_query"),
        ("SELECT (SELECT count(*) FROM query('FROM patients'))", "not_a_query"),
        ("FROM '{home}/data/patients.parquet'", "table_unknown"),
        ("FROM information_schema.tables", "table_unknown"),
        ("SELEC 1", "sql_wrong"),
        ("SELECT $1", "sql_wrong"),
        ("SELECT 1 \0; DROP TABLE x", "sql_wrong"),
        ("SELECT " + "(" * 5_000 + "1" + ")" * 5_000, "sql_wrong"),
        ("SELECT sum(range) FROM range(9000000000000)", "query_timeout"),
        ("SELECT list(range) FROM range(900000000)", "query_memory"),
        ("SELECT repeat('x', 3000000000)", "query_memory"),
        ("SELECT " + ", ".join(["repeat('x', 9000)"] * 200), "answer_large"),
    ],
    ids=lambda value: value[:30],
)
def test_rejected_sql_returns_typed_error_and_next_query_succeeds(
    clinic: Clinic, sql: str, code: str
) -> None:
    result = clinic.agent.call_tool("query", sql=sql.format(home=clinic.member.home))
    assert (result["outcome"], result["code"], result["rows"]) == ("error", code, []), result
    assert clinic.agent.query_rows("SELECT count(*) FROM patients") == [(6,)]


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    ("tool", "arguments", "code"),
    [
        ("query", {}, "arguments_wrong"),
        ("query", {"sql": 1}, "arguments_wrong"),
        ("query", {"sql": "FROM patients", "rows": 0}, "arguments_wrong"),
        ("query", {"sql": "FROM patients", "limit": 1}, "arguments_wrong"),
        ("query", {"sql": "SELECT '\ud800'"}, "arguments_wrong"),
        ("query", {"sql": "FROM patients", "rows": 10**30}, "arguments_wrong"),
        ("query", {"sql": "FROM patients", "purpose": "marketing"}, "purpose_unknown"),
        ("why", {}, "arguments_wrong"),
        ("wait", {"request": "mcp-0"}, "request_unknown"),
        ("make", {"sql": "SELECT 1 AS a", "asset": "patients"}, "asset_wrong"),
        ("make", {"sql": "SELECT 1 AS a", "asset": "_extracts/clinic.example/patients"}, "asset_wrong"),
        ("make", {"sql": "SELECT 1 AS a", "asset": "drafts//a"}, "asset_wrong"),
        ("drop", {}, "form_invalid"),
    ],
)
def test_invalid_arguments_return_typed_error(clinic: Clinic, tool: str, arguments: dict, code: str) -> None:
    result = clinic.agent.caller.call(tool, arguments)
    assert (result["outcome"], result["code"]) == ("error", code), result


def test_make_records_version_whose_columns_inherit_classes(clinic: Clinic) -> None:
    sql = "SELECT ward, max(diagnosis) AS harmless, count(*) AS n FROM patients GROUP BY 1 ORDER BY 1"
    result = clinic.agent.call_tool("make", sql=sql, asset="drafts/by_ward")
    assert (result["rows_made"], result["rows"], [column["name"] for column in result["columns"]]) == (
        2,
        [],
        ["ward", "n"],
    )
    file = clinic.member.home / "results/drafts/by_ward.parquet"
    assert pq.read_table(file).to_pydict() == {"ward": ["a", "b"], "n": [3, 3]}
    version = clinic.member.get_latest_version("drafts/by_ward")
    assert (version["actuation"], version["governance"]["tier"]) == (result["version"], 1)
    assert version["requester"].endswith(clinic.agent.name)
    assert version["inputs"] == [clinic.member.get_latest_version("patients")["actuation"]]
    bundle = clinic.harness.directory / "draft.bundle"
    clinic.member.comity("lineage", "export", "drafts/by_ward", "--out", bundle)
    run_comity("verify", bundle, "--roots", clinic.member.home / "roots.toml")
    assert clinic.agent.query_rows("SELECT sum(n) FROM drafts.by_ward") == [(6,)]


@pytest.mark.slow
def test_make_reports_classes_of_derived_columns(clinic: Clinic) -> None:
    result = clinic.agent.call_tool(
        "make", sql="SELECT age, upper(diagnosis) AS loud FROM patients", asset="notes"
    )
    assert [column["classes"] for column in result["columns"]] == [[], ["sensitive"]], result


def test_make_rejects_asset_materialized_by_another_program(clinic: Clinic) -> None:
    write_asset_version(clinic.member, "drafts/nightly", {"a": [1]})
    result = clinic.agent.call_tool("make", sql="SELECT 2 AS a", asset="drafts/nightly")
    assert (result["code"], result["message"]) == (
        "asset_wrong",
        "drafts/nightly is materialized by another program.",
    )


@pytest.mark.slow
def test_wait_resumes_deferred_query_after_restart_and_approval(clinic: Clinic) -> None:
    who = [f"spiffe://clinic.example/{clinic.officer.name}"]
    before = clinic.intents()
    explanation = clinic.agent.call_tool("explain", sql="FROM salaries", asset="drafts/pay")
    assert (explanation["outcome"], explanation["needs"][0]["who"], clinic.intents()) == (
        "defer",
        who,
        before,
    )
    sql = "SELECT salary\nFROM salaries"
    result, second_result = (clinic.agent.call_tool("query", sql=sql) for _ in range(2))
    assert (result["outcome"], result["needs"][0]["who"], result["rows"]) == ("defer", who, [])
    assert clinic.agent.call_tool("wait", request=result["request"], seconds=0)["outcome"] == "defer"
    (waiting,) = clinic.member.comity("waiting")
    assert "    | SELECT salary\n    | FROM salaries\n" in clinic.member.run_for_output(
        "intent", "show", waiting["intent"]
    )
    other = create_agent(clinic.member)
    assert other.call_tool("wait", request=result["request"])["code"] == "request_unknown"
    clinic.harness.restart(clinic.member)
    clinic.officer.approve(waiting["intent"])
    for response in (result, second_result):
        assert clinic.agent.call_tool("wait", request=response["request"])["rows"] == [[4100]]
    # Otherwise `wait` would give rows that no limit counts.
    assert clinic.agent.call_tool("wait", request=result["request"])["code"] == "request_over"
    assert unwrap_cells(clinic.agent.call_tool("query", sql="SELECT team FROM salaries")["rows"]) == [
        ("north",)
    ]
    clinic.officer.approve(waiting["intent"], "--withdraw")
    assert clinic.agent.call_tool("query", sql="SELECT team FROM salaries")["outcome"] == "defer"


@pytest.mark.slow
def test_query_rejects_data_that_differs_from_its_record(clinic: Clinic) -> None:
    file = write_asset_version(clinic.member, "raw/changed", {"a": [1]})
    file.write_bytes(write_asset_version(clinic.member, "raw/other", {"a": [2]}).read_bytes())
    result = clinic.agent.call_tool("query", sql="FROM raw.changed")
    assert (result["code"], str(file.parent) in json.dumps(result)) == ("data_unreadable", False)
    assert (
        "does not match the version that clinic.example recorded"
        in clinic.agent.list_tool_calls()[0]["detail"]
    )


def test_query_refuses_version_after_failed_verification(clinic: Clinic) -> None:
    write_asset_version(clinic.member, "raw/wrong", {"a": [1]})
    assert clinic.agent.query_rows("FROM raw.wrong") == [(1,)]
    clinic.member.comity("verification", "publish", "raw/wrong", "--failed")
    result = clinic.agent.call_tool("query", sql="FROM raw.wrong")
    assert (result["outcome"], result["because"][0]["code"]) == ("refuse", "verification_failed")


@pytest.mark.slow
def test_partitions_are_queried_as_one_table(clinic: Clinic) -> None:
    for day in range(3):
        write_asset_version(
            clinic.member,
            "raw/visits",
            {"day": [day], **({"late": [True]} if day else {})},
            partition=f"d{day}",
        )
    assert clinic.agent.query_rows("FROM raw.visits ORDER BY day") == [(0, None), (1, True), (2, True)]


def test_call_requires_matching_single_use_ticket(clinic: Clinic) -> None:
    client = AgentClient(clinic.member.bridge)
    caller = clinic.agent.caller
    (credential,) = client.list_agent_credentials(caller.identity.signer.public_key.value.hex())
    request = ToolCallRequest("query", {"sql": "SELECT 1"}, "once")
    request = replace(
        request,
        tickets=base64.b64encode(caller._sign_launch_ticket(credential, request.compute_run_id())).decode(),
    )
    person = caller._sign_launch_ticket(
        credential | {"credential": clinic.officer.credential}, request.compute_run_id()
    )
    assert client.call_tool(request)["rows"] == [[1]]
    for invalid_request, code in (
        (request, "ticket_used"),
        (replace(request, arguments={"sql": "FROM patients"}), "ticket_unverified"),
        (replace(request, tickets=""), "ticket_unverified"),
        (replace(request, tickets=base64.b64encode(person).decode()), "ticket_unverified"),
    ):
        with pytest.raises(NodeError) as refused:
            client.call_tool(invalid_request)
        assert refused.value.code == code
    assert clinic.officer.call_tool("assets")["code"] == "credential_missing"
