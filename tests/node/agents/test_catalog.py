"""Tests what `assets` and `explain` offer: descriptions, listings within the size limit, and only readable tables."""

import json
import os
from datetime import timedelta

import pytest

from agents import PATIENTS, POLICY, RULES, create_agent, create_query_member, write_asset_version
from comity.node.agents import unreadable_tables
from comity.node.client import agent_schemas
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.agent_schemas import BYTES_DEFAULT
from comity.node.client.descriptions import COLUMN_CHARS_MAX, TRUNCATION_MARKER, AssetDescription
from comity.node.client.stored_data_client import StoredDataClient
from comity.steps.node_access.descriptions import send_descriptions
from study_coalitions import run_study_harness

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("agent-catalog")]
ENVELOPE_BYTES = 1_000
CLASHING_COLUMNS = {"a": [timedelta(days=1)], "A": [timedelta(days=2)]}


@pytest.fixture(scope="module")
def harness():
    with run_study_harness() as study_harness:
        yield study_harness


@pytest.fixture(scope="module")
def node(harness):
    member = create_query_member(harness)
    harness.create_coalition("own", [member], POLICY, RULES)
    return member


@pytest.fixture(scope="module")
def agent(node):
    return create_agent(node)


def get_table(agent, asset):
    (table,) = agent.call_tool("assets", asset=asset)["tables"]
    return table


def is_offered(agent, asset):
    is_listed = agent.call_tool("assets", asset=asset, names_only=True)["names"] == [asset]
    code = agent.call_tool("explain", sql=f'FROM "{asset}"')["code"]
    assert code == ("" if is_listed else "table_unusable")
    return is_listed


def test_descriptions_cover_only_what_the_agent_may_read(node, agent):
    write_asset_version(node, "patients", PATIENTS)
    write_asset_version(node, "salaries", {"salary": [4100]})
    columns = {"name": "secret", "AGE": "In years", "ward": "w" * 9_000, "diagnosis": "\ud800"}
    descriptions = [
        AssetDescription("patients", "Stays", columns),
        AssetDescription("salaries", "secret", {"salary": "secret"}),
    ]
    send_descriptions(node.bridge, descriptions, "")
    table = get_table(agent, "patients")
    assert table["description"] == {"cell": "Stays"}
    ward, age, diagnosis = (column["description"]["cell"] for column in table["columns"])
    assert (age, diagnosis, len(ward)) == ("In years", "?", COLUMN_CHARS_MAX)
    assert ward.endswith(TRUNCATION_MARKER)
    assert get_table(agent, "salaries")["outcome"] == "defer"
    responses = [agent.call_tool("assets"), agent.call_tool("explain", sql="FROM patients, salaries")]
    assert "secret" not in json.dumps(responses)

    send_descriptions(node.bridge, [AssetDescription("patients", "From a preview")], "preview/pr-1")
    assert get_table(agent, "patients")["description"] == {"cell": "Stays"}
    send_descriptions(node.bridge, [AssetDescription("patients")], "")
    assert "description" not in json.dumps(get_table(agent, "patients"))


def test_explain_predicts_the_outcome_of_a_join_with_a_deferred_table(node, agent):
    write_asset_version(node, "teams", {"team": [1]})
    write_asset_version(node, "salaries", {"salary": [4100]})
    outcomes = [agent.call_tool(tool, sql="FROM teams, salaries")["outcome"] for tool in ("explain", "query")]
    assert outcomes == ["defer", "defer"]


def test_explain_predicts_the_outcome_of_a_join_with_a_refused_table():
    rules = RULES.replace('"defer"', '"refuse"').replace(' @needs("approval(class=officer)")', "")
    with run_study_harness() as study_harness:
        node = create_query_member(study_harness)
        study_harness.create_coalition("own", [node], POLICY, rules)
        for name in ("teams", "salaries"):
            write_asset_version(node, name, {name: [1]})
        agent = create_agent(node)
        for tool in ("explain", "query", "query"):
            result = agent.call_tool(tool, sql="FROM teams, salaries")
            assert (result["outcome"], result["because"][0]["code"]) == ("refuse", "salaries")
        assert agent.query_rows("FROM teams") == [(1,)]
        assert agent.call_tool("assets", names_only=True)["names"] == ["teams"]


def test_every_column_of_a_wide_table_can_be_listed(node, agent):
    names = [f"column_{number}" for number in range(2_000)]
    write_asset_version(node, "wide/a", {name: [1] for name in names})
    write_asset_version(node, "wide/b", {"b": [1]})
    # Together, these descriptions exceed the size of a request.
    send_descriptions(node.bridge, [AssetDescription("wide/a", "", dict.fromkeys(names, "é" * 500))], "")
    first = agent.call_tool("assets", containing="wide/")
    assert (first["cut"], first["after"]) == (True, "wide/a")
    assert first["tables"][0]["columns"][0]["description"]["cell"].endswith(TRUNCATION_MARKER)
    explanation = agent.call_tool("explain", sql="FROM wide.a, wide.b")
    assert [bool(table["more_columns"]) for table in explanation["tables"]] == [True, False]
    assert explanation["cut"]
    second = agent.call_tool("assets", containing="wide/", after=first["after"])
    assert [table["asset"] for table in second["tables"]] == ["wide/b"]

    send_descriptions(node.bridge, [AssetDescription("wide/a")], "")
    pages = [first, explanation]
    seen = []
    while len(pages) == 2 or pages[-1]["cut"]:
        pages.append(agent.call_tool("assets", asset="wide/a", skip_columns=len(seen)))
        seen += [column["name"] for column in pages[-1]["tables"][0]["columns"]]
    assert seen == names
    assert max(len(json.dumps(page)) for page in pages) < BYTES_DEFAULT + ENVELOPE_BYTES


def test_column_list_counts_toward_the_limit_of_a_query(agent):
    sql = f"SELECT {', '.join(f'range AS c{number}' for number in range(1_000))} FROM range(5)"
    result = agent.call_tool("query", sql=sql)
    assert result["cut"]
    assert len(json.dumps(result)) < BYTES_DEFAULT + ENVELOPE_BYTES
    assert {len(row) for row in result["rows"]} == {len(result["columns"])}
    full = agent.call_tool("query", sql=sql, rows=1_000)
    assert (full["cut"], len(full["columns"]), len(full["rows"])) == (False, 1_000, 5)


def test_names_only_listing_is_paged_and_starts_no_runner(node, monkeypatch):
    for name in ("named/a", "named/b", "unnamed"):
        write_asset_version(node, name, {"a": [1]})
    agent = create_agent(node, "--read", "named/**")
    listed = agent.call_tool("assets", names_only=True)
    assert (listed["names"], listed["tables"]) == (["named/a", "named/b"], [])
    monkeypatch.setattr(agent_schemas, "BYTES_DEFAULT", 15)
    assert agent.call_tool("assets", names_only=True)["after"] == "named/a"
    assert agent.call_tool("assets", names_only=True, after="named/a")["names"] == ["named/b"]
    assert not (node.home / "extracts" / agent.credential[:16]).exists()


def test_failed_read_hides_a_table_until_something_changes(harness, node, agent, monkeypatch):
    def lose_data(value):
        file = write_asset_version(node, "lost", {"a": [value]})
        file.rename(file.with_name("moved"))
        assert agent.call_tool("query", sql="FROM kept, lost")["code"] == "data_unreadable"
        return file

    write_asset_version(node, "kept", {"b": [1]})
    file = lose_data(1)
    assert (is_offered(agent, "kept"), is_offered(agent, "lost")) == (True, False)
    assert agent.call_tool("assets", asset="lost")["tables"] == []
    file.with_name("moved").rename(file)
    assert agent.query_rows("FROM lost") == [(1,)]
    assert is_offered(agent, "lost")

    lose_data(2)
    write_asset_version(node, "lost", {"a": [3]})
    assert is_offered(agent, "lost")
    lose_data(4)
    harness.restart(node)
    assert is_offered(agent, "lost")
    monkeypatch.setattr(unreadable_tables, "DATA_RETRY_S", 0)
    lose_data(5)
    assert is_offered(agent, "lost")


def test_type_error_hides_a_table_only_from_the_agent_that_got_it(node, agent):
    write_asset_version(node, "mixed", CLASHING_COLUMNS)
    assert agent.call_tool("query", sql="FROM mixed")["code"] == "columns_not_named"
    assert (is_offered(agent, "mixed"), is_offered(create_agent(node), "mixed")) == (False, True)


def test_failed_type_lookup_hides_a_table(node, agent):
    write_asset_version(node, "looked_up/fine", {"a": [1]})
    write_asset_version(node, "looked_up/missing", {"a": [2]}).unlink()
    write_asset_version(node, "looked_up/mixed", CLASHING_COLUMNS)
    tables = agent.call_tool("assets", containing="looked_up/")["tables"]
    assert [table["asset"] for table in tables] == ["looked_up/fine"]
    assert not any(is_offered(agent, f"looked_up/{name}") for name in ("missing", "mixed"))


def test_inspection_hides_a_table_until_a_query_or_new_settings(harness, node, agent):
    for name in ("edited", "relocated"):
        write_asset_version(node, name, {"a": [1]})
        result = InspectionResult(name, "changed", "", node.get_latest_version(name)["actuation"])
        StoredDataClient(node.bridge).report_inspections([result])
        assert not is_offered(agent, name)
    assert agent.query_rows("FROM edited") == [(1,)]
    assert is_offered(agent, "edited")
    harness.restart(node)
    assert not is_offered(agent, "relocated")
    settings = node.home / "node.toml"
    os.utime(settings, (0, settings.stat().st_mtime + 3_600))
    harness.restart(node)
    assert is_offered(agent, "relocated")
