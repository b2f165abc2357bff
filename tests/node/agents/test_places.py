"""An agent's node finds versions wherever a project keeps them, and people see its work in a browser."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

import pytest
import trio
from playwright.sync_api import Page

from agents import INSTRUCTION, PATIENTS, POLICY, RULES, agent, configure, officer, put, serving
from browser import browsers
from comity.node.node_dir.data_keys import derive_data_key
from comity.node.node_dir.node_directory import NodeDirectory
from comity_process import DEVNULL, PIPE, ComityProcess
from command_line import comity
from houses import environment
from organizations import free_ports
from page_visits import approve, go, import_key, look_at
from patient_values import pseudonym
from studies import policy, studies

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


def test_versions_are_found_in_every_kind_of_place() -> None:
    with studies() as here:
        member, project = serving(here), here.place / "definitions.py"
        here.found("own", [member], policy({"*/**": "internal"}), RULES)
        project.write_text(PROJECT)
        subprocess.run(
            [sys.executable, project],
            env=environment(COMITY_HOME=str(member.home)),
            check=True,
            capture_output=True,
        )
        (here.place / "import.toml").write_text(INTENT)
        written = """printf 'zip,n,x\\n007,1,1.5\\n10,,2\\n' > "$COMITY_OUTPUT_OUT" """
        words = ["exec", "--intent", str(here.place / "import.toml"), "--", "sh", "-c", written]
        variables = environment(COMITY_HOME=str(member.home))
        with ComityProcess(words, variables, stdin=DEVNULL, stdout=PIPE, stderr=PIPE) as process:
            printed = process.communicate()
        assert process.returncode == 0, printed
        one = agent(member)

        def totals(*data: str) -> dict[str, object]:
            configure(member, agents_data=tuple(str(here.place / each) for each in data))
            here.restart(member)
            names = ("in_io_manager", "in_files", "in_ours", "in_theirs", "declared")
            said = {name: one.call("query", sql=f"SELECT sum(n) FROM {name}") for name in names}
            return {name: each["code"] or each["rows"][0][0] for name, each in said.items()}

        assert list(totals("files", "ours.duckdb", "theirs.duckdb").values()) == [
            "data_unreadable",
            4,
            6,
            8,
            "data_unreadable",
        ]
        assert one.rows("FROM imported") == [("007", 1, 1.5), ("10", None, 2.0)]
        assert list(totals("definitions.py").values()) == [2, 4, 6, 8, 12]
        # A working runner follows the definitions.
        project.write_text(PROJECT.replace('HERE / "files"', 'HERE / "moved"'))
        assert one.call("query", sql="FROM in_files")["code"] == "data_unreadable"
        project.write_text(PROJECT)
        pickled = here.place / "pickles/in_io_manager"
        pickled.write_bytes(pickled.read_bytes().replace(b"Ada", b"Eve"))
        assert one.call("query", sql="FROM in_io_manager, in_ours")["code"] == "data_unreadable"


@pytest.mark.xdist_group("browser")
def test_a_person_approves_the_sql_and_sees_all_that_the_agent_did() -> None:
    with studies() as here:
        member = serving(here, page_listen=f"127.0.0.1:{free_ports(1)[0]}")
        here.found("own", [member], POLICY, RULES)
        put(member, "patients", PATIENTS)
        put(member, "salaries", {"team": ["north"], "salary": [4100]})
        one, approver = agent(member), officer(member)
        sql = f"SELECT salary -- <b>{INSTRUCTION}</b>\u202e\nFROM salaries"
        said, link = one.call("query", sql=sql), member.comity("page")["link"]

        def approves(page: Page) -> None:
            page.goto(link)
            go(page, "Your key")
            import_key(page, approver.key)
            page.locator("#companion").wait_for(state="attached")
            look_at(page, one_intent)
            assert "Request to create an extract of" in page.locator("h1").inner_text()
            assert page.locator("#sql").inner_text() == sql.replace("\u202e", "\\u{202e}")
            assert (
                page.locator("#tables").text_content()
                == "clinic.example/salaries with columns team and salary"
            )
            approve(page)

        def looks(page: Page) -> None:
            go(page, "Agents")
            page.locator("#agents a").click()
            calls = page.locator("#calls").inner_text()
            assert all(
                words in calls for words in ("wrote 6 rows", "returned 1 row,", "FROM salaries", "<b>")
            )
            assert "clinic.example/drafts/**" in page.locator(".delegation").inner_text()

        one_intent = one.calls()[0]["intents"][0]
        with browsers() as at, at.screen() as screen:
            trio.run(screen.do, approves)
            assert one.call("wait", request=said["request"])["rows"] == [[4100]]
            one.call("make", sql="SELECT age FROM patients", asset="drafts/ages")
            trio.run(screen.do, looks)
            assert screen.errors == []


def test_an_extract_has_replaced_values_and_lacks_marked_rows() -> None:
    entry = 'health\ncolumns = { id = "identifier", born = "plain", refused = "opt_out" }'
    rule = """
@id("unnamed") @mode("restrict") @reason("personal_values")
@obliges("pseudonym(class=identifier); coarser(columns=born, to=year); without_flagged(class=opt_out)")
forbid(principal, action == Action::"materialize", resource in DataClass::"health") when { principal.kind == "agent" };
"""
    with studies() as here:
        member = serving(here)
        here.found("own", [member], policy({"*/patients": entry, "*/**": "internal"}), rule)
        put(
            member,
            "patients",
            {"id": [4711, 4712], "born": ["1984-03-12", "1990-01-01"], "refused": [False, True]},
        )
        key, asking = partial(derive_data_key, NodeDirectory(member.home), "pseudonym study"), agent(member)
        assert asking.rows("FROM patients") == [(pseudonym(key(), 4711), 1984, False)]
        said = str([asking.call(tool, sql="FROM patients") for tool in ("query", "explain")])
        assert key().hex() not in said
        assert "replace id with a purpose-specific pseudonym" in said


def test_a_restored_node_keeps_the_calls_and_answers_the_next() -> None:
    with studies() as here:
        member = serving(here)
        here.found("own", [member], POLICY, RULES)
        put(member, "beds", {"beds": [1]})
        one = agent(member, "--read", "beds", "--requests-per-day", 2)
        assert one.rows("FROM beds") == [(1,)]
        old, file = member.home.with_name("old"), member.home.with_name("backup")
        member.comity("node", "backup", file)
        member.stop()
        member.home.rename(old)
        comity("node", "restore", file, member.home, "--organization-key", old / "keys/organization.pem")
        (old / "data").rename(member.home / "data")
        here.start(member)
        assert [each["arguments"]["sql"] for each in one.calls()] == ["FROM beds"]
        assert one.call("query", sql="FROM beds")["code"] == "restore_unconfirmed"
        member.comity("node", "restore", "--confirm")
        assert one.rows("FROM beds") == [(1,)]
        assert one.call("query", sql="FROM beds")["code"] == "requests_used"
