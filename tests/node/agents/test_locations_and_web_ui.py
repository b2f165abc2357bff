"""Tests that an agent's node finds versions in every storage location, and the web UI shows the agent's work."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

import pytest
import trio
from playwright.sync_api import Page

from agents import (
    INJECTED_INSTRUCTION,
    PATIENTS,
    POLICY,
    RULES,
    create_agent,
    create_officer,
    create_query_member,
    update_node_config,
    write_asset_version,
)
from browser import launch_browser
from comity.node.node_dir.data_keys import derive_data_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import run_comity
from in_process_nodes import build_clean_environment
from masking_samples import compute_pseudonym
from organizations import find_free_ports
from study_coalitions import build_policy_toml, run_study_harness
from web_ui_actions import approve_open_intent, import_key, navigate_to, open_intent

pytestmark = pytest.mark.slow

PROJECT = """
from pathlib import Path

import dagster as dg
import pandas as pd
from dagster_duckdb_pandas import DuckDBPandasIOManager

from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern

HERE = Path(__file__).parent


def table(n):
    return pd.DataFrame({"name": ["Ada", "Bo"], "n": [n, n]})


def kept(name, n, manager):
    return dg.asset(name=name, io_manager_key=manager)(lambda: table(n))


@dg.asset(metadata={"comity/data": str(HERE / "declared.csv")})
def declared() -> None:
    table(6).to_csv(HERE / "declared.csv", index=False)


managers = {
    "io_manager": dg.FilesystemIOManager(base_dir=str(HERE / "pickles")),
    "files": GovernedFilesIOManager(base=str(HERE / "files"), format="csv"),
    "ours": GovernedDuckDBIOManager(database=str(HERE / "ours.duckdb")),
    "theirs": DuckDBPandasIOManager(database=str(HERE / "theirs.duckdb")),
}
assets = [kept(f"in_{manager}", n, manager) for n, manager in enumerate(managers, 1)]
defs = govern(dg.Definitions(assets=[*assets, declared], resources=managers))
print("a project may print")
if __name__ == "__main__":
    assert defs.resolve_implicit_global_asset_job_def().execute_in_process().success
"""
INTENT = 'step = "import"\n[outputs.out]\nasset = "imported"\nfile = "files/any name.csv"\nformat = "csv"\n'


def test_versions_are_found_in_every_kind_of_storage_location() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        project = harness.directory / "definitions.py"
        harness.create_coalition("own", [member], build_policy_toml({"*/**": "internal"}), RULES)
        project.write_text(PROJECT)
        subprocess.run(
            [sys.executable, project],
            env=build_clean_environment(COMITY_HOME=str(member.home)),
            check=True,
            capture_output=True,
        )
        (harness.directory / "import.toml").write_text(INTENT)
        written = """printf 'zip,n,x\\n007,1,1.5\\n10,,2\\n' > "$COMITY_OUTPUT_OUT" """
        arguments = ["exec", "--intent", str(harness.directory / "import.toml"), "--", "sh", "-c", written]
        variables = build_clean_environment(COMITY_HOME=str(member.home))
        with ComityProcess(arguments, variables, stdin=DEVNULL, stdout=PIPE, stderr=PIPE) as process:
            output = process.communicate()
        assert process.returncode == 0, output
        agent = create_agent(member)

        def query_totals(*data: str) -> dict[str, object]:
            update_node_config(member, agents_data=tuple(str(harness.directory / path) for path in data))
            harness.restart(member)
            names = ("in_io_manager", "in_files", "in_ours", "in_theirs", "declared")
            results = {name: agent.call_tool("query", sql=f"SELECT sum(n) FROM {name}") for name in names}
            return {name: result["code"] or result["rows"][0][0] for name, result in results.items()}

        assert list(query_totals("files", "ours.duckdb", "theirs.duckdb").values()) == [
            "data_unreadable",
            4,
            6,
            8,
            "data_unreadable",
        ]
        assert agent.query_rows("FROM imported") == [("007", 1, 1.5), ("10", None, 2.0)]
        assert list(query_totals("definitions.py").values()) == [2, 4, 6, 8, 12]
        # A working runner follows the definitions.
        project.write_text(PROJECT.replace('HERE / "files"', 'HERE / "moved"'))
        assert agent.call_tool("query", sql="FROM in_files")["code"] == "data_unreadable"
        project.write_text(PROJECT)
        pickle_path = harness.directory / "pickles/in_io_manager"
        pickle_path.write_bytes(pickle_path.read_bytes().replace(b"Ada", b"Eve"))
        assert agent.call_tool("query", sql="FROM in_io_manager, in_ours")["code"] == "data_unreadable"


@pytest.mark.xdist_group("browser")
def test_approver_reviews_sql_and_agent_activity_in_web_ui() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness, page_listen=f"127.0.0.1:{find_free_ports(1)[0]}")
        harness.create_coalition("own", [member], POLICY, RULES)
        write_asset_version(member, "patients", PATIENTS)
        write_asset_version(member, "salaries", {"team": ["north"], "salary": [4100]})
        agent = create_agent(member)
        approver = create_officer(member)
        sql = f"SELECT salary -- <b>{INJECTED_INSTRUCTION}</b>\u202e\nFROM salaries"
        result = agent.call_tool("query", sql=sql)
        link = member.comity("page")["link"]

        def approve_in_browser(page: Page) -> None:
            page.goto(link)
            navigate_to(page, "Your key")
            import_key(page, approver.key)
            page.locator("#companion").wait_for(state="attached")
            open_intent(page, first_intent)
            assert "Request to create an extract of" in page.locator("h1").inner_text()
            assert page.locator("#sql").inner_text() == sql.replace("\u202e", "\\u{202e}")
            assert (
                page.locator("#tables").text_content()
                == "clinic.example/salaries with columns team and salary"
            )
            approve_open_intent(page)

        def assert_page_details(page: Page) -> None:
            navigate_to(page, "Agents")
            page.locator("#agents a").click()
            calls = page.locator("#calls").inner_text()
            assert all(
                fragment in calls for fragment in ("wrote 6 rows", "returned 1 row,", "FROM salaries", "<b>")
            )
            assert "clinic.example/drafts/**" in page.locator(".delegation").inner_text()
            navigate_to(page, "Disclosures")
            page.locator(".disclosure", has_text="salaries").locator(".toggle").click()
            details = page.locator(".details:visible").inner_text()
            assert ("2 columns" in details, "Approved by" in details) == (True, True)

        first_intent = agent.list_tool_calls()[0]["intents"][0]
        with launch_browser() as browser, browser.open_session() as session:
            trio.run(session.run_in_first_tab, approve_in_browser)
            assert agent.call_tool("wait", request=result["request"])["rows"] == [[4100]]
            agent.call_tool("make", sql="SELECT age FROM patients", asset="drafts/ages")
            trio.run(session.run_in_first_tab, assert_page_details)
            assert session.errors == []


def test_extract_masks_values_and_drops_flagged_rows() -> None:
    entry = 'health\ncolumns = { id = "identifier", born = "plain", refused = "opt_out" }'
    rule = """
@id("unnamed") @mode("restrict") @reason("personal_values")
@obliges("pseudonym(class=identifier); coarser(columns=born, to=year); without_flagged(class=opt_out)")
forbid(principal, action == Action::"materialize", resource in DataClass::"health") when { principal.kind == "agent" };
"""
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition(
            "own", [member], build_policy_toml({"*/patients": entry, "*/**": "internal"}), rule
        )
        write_asset_version(
            member,
            "patients",
            {"id": [4711, 4712], "born": ["1984-03-12", "1990-01-01"], "refused": [False, True]},
        )
        key = partial(derive_data_key, NodeDirectory(member.home), "pseudonym study")
        agent = create_agent(member)
        assert agent.query_rows("FROM patients") == [(compute_pseudonym(key(), 4711), 1984, False)]
        output = str([agent.call_tool(tool, sql="FROM patients") for tool in ("query", "explain")])
        assert key().hex() not in output
        assert "replace id with a purpose-specific pseudonym" in output


def test_restored_node_keeps_call_history_and_serves_queries_once_confirmed() -> None:
    with run_study_harness() as harness:
        member = create_query_member(harness)
        harness.create_coalition("own", [member], POLICY, RULES)
        write_asset_version(member, "beds", {"beds": [1]})
        agent = create_agent(member, "--read", "beds", "--requests-per-day", 2)
        assert agent.query_rows("FROM beds") == [(1,)]
        old = member.home.with_name("old")
        file = member.home.with_name("backup")
        member.comity("node", "backup", file)
        member.stop()
        member.home.rename(old)
        run_comity("node", "restore", file, member.home, "--organization-key", old / "keys/organization.pem")
        (old / "data").rename(member.home / "data")
        harness.start(member)
        assert [call["arguments"]["sql"] for call in agent.list_tool_calls()] == ["FROM beds"]
        assert agent.call_tool("query", sql="FROM beds")["code"] == "restore_unconfirmed"
        member.comity("node", "restore", "--confirm")
        assert agent.query_rows("FROM beds") == [(1,)]
        assert agent.call_tool("query", sql="FROM beds")["code"] == "requests_used"
