"""Tests the manual's dbt walkthroughs by running their commands as written, with real programs."""

import os
import re
import shutil
import signal
import subprocess
from itertools import starmap
from pathlib import Path

import duckdb
import pytest
from playwright.sync_api import sync_playwright

from browser import CHROMIUM_FLAGS, find_chromium
from dbt_locations import UNREACHABLE_PROXY
from doc_policy_rules import publish_rule
from example_project import apply_documented_entry
from ports import find_free_ports
from quick_terminal import QuickTerminal
from transcripts import DocumentedCommand, DocumentedFile, iter_page_steps

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
REFERENCE = (ROOT / "docs/dagster-reference.md").read_text()
UNDER_DAGSTER = REFERENCE[
    REFERENCE.index("## dbt under Dagster") : REFERENCE.index("### The first-run checklist")
]
LISTENING = "clinic.example --listen 127.0.0.1:0"
"""The node of a test listens on any free port, also if other tests make nodes at the same time."""
PROJECT = {
    "clinic/dbt_project.yml": "name: clinic\nprofile: clinic\n",
    "clinic/profiles.yml": "clinic:\n  target: dev\n  outputs:\n    dev: {type: duckdb, path: clinic.duckdb}\n",
    "clinic/seeds/patients.csv": "patient_id,email,ward,days\np1,a@example.org,north,306\np2,b@example.org,south,0\n",
    "clinic/models/contacts.sql": "select email from {{ ref('patients') }}\n",
}
"""The project that the reader has already. It also has a model that a rule refuses, as in the page's picture."""
NO_CONTACTS = """
@id("no-contacts") @mode("refuse") @reason("contact_data")
forbid(principal, action == Action::"materialize", resource is Asset) when { resource.name like "*/contacts" };
"""


def capture_run_screenshot(port: int, file: Path) -> None:
    """Take the picture of the newest run, with what Comity says in its log."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=find_chromium(), args=list(CHROMIUM_FLAGS))
        page = browser.new_page(viewport={"width": 1280, "height": 640}, color_scheme="light")
        page.goto(f"http://127.0.0.1:{port}/runs")
        page.locator("a[href*='/runs/']").first.click()
        page.get_by_role("button", name="Skip").click()
        page.locator("input[placeholder*='Filter']").last.fill("will skip")
        page.locator("text=Finished dbt command").wait_for(state="hidden")
        page.screenshot(path=file, clip={"x": 0, "y": 0, "width": 1280, "height": 370})
        browser.close()


def test_dbt_guide_masks_the_example_export(temp_dir: Path) -> None:
    walkthrough = (ROOT / "docs/dbt.md").read_text().partition("## First-run checklist")[0]
    (rules,) = re.findall(r"^keep = .*\nmask = .*\n", walkthrough, re.MULTILINE)
    pattern = 'pattern = "*/repeat_buyers"\n'
    policy = temp_dir / "comity/policy.toml"
    shutil.copytree(ROOT / "examples/dbt-command", temp_dir, dirs_exist_ok=True)
    terminal = QuickTerminal(temp_dir)
    try:
        for step in iter_page_steps(walkthrough):
            if step.command.startswith("comity policy publish"):
                policy.write_text(policy.read_text().replace(pattern, pattern + rules))
            command = step.command.replace("comity init ", "comity init --listen 127.0.0.1:0 ")
            step.assert_output_matches(terminal.type(command))
    finally:
        terminal.close()
    with duckdb.connect(temp_dir / "shop.duckdb", read_only=True) as database:
        rows = database.sql("from repeat_buyers order by id").fetchall()
    assert rows == [(1, "hidden", "north", 4), (3, "hidden", "south", 7)]


def test_dbt_walkthrough_governs_existing_project(temp_dir: Path) -> None:
    (webserver_port,) = find_free_ports(1)
    (temp_dir / "dagster").mkdir()
    terminal = QuickTerminal(temp_dir)
    terminal.exported.append(f"export HTTPS_PROXY={UNREACHABLE_PROXY} DAGSTER_HOME={temp_dir}/dagster")
    outputs: list[str] = []
    try:
        for step in (*starmap(DocumentedFile, PROJECT.items()), *iter_page_steps(UNDER_DAGSTER)):
            if isinstance(step, DocumentedFile):
                path = temp_dir / step.name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(step.text)
                continue
            outputs.append(terminal.type(step.command.replace("clinic.example", LISTENING)))
            step.assert_output_matches(outputs[-1])
            if step.command == "comity node start --detach":
                apply_documented_entry(UNDER_DAGSTER, temp_dir / "comity/policy.toml")
            if step.command == "comity policy publish --yes":
                publish_rule(terminal.type, temp_dir, NO_CONTACTS)
        if "COMITY_PICTURES" in os.environ:
            terminal.type(f"dagster dev -f definitions.py --port {webserver_port}")
            capture_run_screenshot(webserver_port, Path(os.environ["COMITY_PICTURES"]) / "dbt-run.png")
    finally:
        for process in terminal.nodes:
            if isinstance(process, subprocess.Popen):
                os.killpg(process.pid, signal.SIGKILL)
        terminal.close()
    assert len(outputs) == 12
    DocumentedCommand(
        "", "the run", ("dbt will skip 1 of the selected models", "contacts: contact_data")
    ).assert_output_matches(outputs[-4])
    with duckdb.connect(temp_dir / "clinic/clinic.duckdb", read_only=True) as database:
        assert database.sql("show tables").fetchall() == [("partner_export",), ("patients",)]
        assert database.sql("from partner_export").fetchall() == [("hidden", "north", 306)]
