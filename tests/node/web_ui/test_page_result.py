"""Tests that only an officer can preview a result that awaits approval, in a real browser or in the terminal."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import trio
from playwright.sync_api import Page

import comity
from accessibility import find_accessibility_violations
from api_calls import create_approver, publish_automation_credential, submit_record
from audit_scenario import run_cli
from browser import SharedBrowser
from comity.attestation.authority.authoring import NO_SALT, SigningIdentity
from comity.node.agents.result_rows import REQUEST_AGE_S_MAX
from comity.node.client import NodeError, ReleaseRequest
from comity.node.client.result_preview_schemas import PREVIEW_CLAIM
from comity.node.node_dir.keystore import create_key
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Release, Revocation
from comity.protocol.serialization.envelope import SignedRecord
from command_line import CommandResult
from in_process_nodes import InProcessNode, create_coalition, create_signing_context, run_connected_nodes
from memory_coalition import NORTH, SOUTH, build_policy_body
from web_ui_actions import OFFICER, enable_web_ui, import_key, log_in, navigate_to

pytestmark = pytest.mark.slow

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("columns") permit(principal, action == Action::"include", resource is Column);
@id("withdrawn") @mode("restrict") @reason("withdrawn") @obliges("without_listed(column=patient, list=withdrawals)")
forbid(principal, action == Action::"materialize", resource in DataClass::"health");
@id("small") @mode("restrict") @reason("small") @obliges("min_count(column=PATIENT, least=1)")
forbid(principal, action == Action::"materialize", resource in DataClass::"health");
"""
TOTALS = "Subtracting the values shown from a total can reveal a small count"
COLUMNS = (
    ColumnClass("note", "plain"),
    ColumnClass("patient", "plain"),
    ColumnClass("ward", "quasi_identifier"),
)
POLICY = build_policy_body(
    RULES,
    assets=(AssetRule("*/visits", "health", columns=COLUMNS), AssetRule("*/withdrawals", "plain")),
    releases=(Release("health", (SOUTH,), (OFFICER,), each_version=True),),
)
HOSTILE = "<img src=x>\x1b[2J _u-YSBi_"
FIRST = [(1, "north", "left since"), (2, "north", None), (3, "south", "NULL")]
SECOND = [*FIRST[1:], (3, "south", HOSTILE), (2**62 + 1, "north", "canary-7f3a")]


@dataclass
class Clinic:
    directory: Path
    north: InProcessNode
    south: InProcessNode
    credential: str

    async def materialize(self, name: str, rows: list[Any]) -> None:
        exchange = {SOUTH: str(self.directory / "shared")}
        store = comity.Files(self.directory / "own", exchange=exchange, publish=["visits"])
        table = pd.DataFrame(rows, columns=["patient", "ward", "note"] if name == "visits" else ["patient"])

        def write_table() -> None:
            output = comity.Asset(name, subject="patient")
            home = self.north.home.path
            with comity.step(outputs=[output], purpose="care", store=store, home=home) as step:
                step.write(name, table)

        await trio.to_thread.run_sync(write_table)

    async def type(self, *arguments: object, status: int = 0) -> CommandResult:
        return await run_cli(self.north, *arguments, status=status)

    async def show(self, *arguments: object, status: int = 0) -> CommandResult:
        key_options = ("--key", self.directory / "dpo.pem", "--credential", self.credential)
        return await self.type("release", "show", *arguments, *key_options, status=status)

    async def create_holder(self, name: str, node: InProcessNode, **changes: Any) -> SigningIdentity:
        create_key(key := self.directory / f"{name}.pem")
        options = CredentialOptions(
            name, "person", (OFFICER,), key.with_suffix(".pub.json"), actions=("approve",), assets=("**",)
        )
        record, _ = sign_credential(create_signing_context(node.home), replace(options, **changes))
        for recipient in (node, self.north):
            await submit_record(recipient, record)
        return create_signing_context(node.home).load_holder_identity(key, record)

    async def get_preview_error(self, record: SignedRecord | bytes) -> str:
        data = record if isinstance(record, bytes) else record.to_bytes()
        with pytest.raises(NodeError) as refused:
            await self.north.call_api(lambda client: client.preview_result(data), "operator")
        return refused.value.message


@asynccontextmanager
async def run_clinic(directory: Path, *data: str) -> AsyncGenerator[Clinic]:
    node_dirs = create_coalition(directory, (NORTH, SOUTH), policy=POLICY)
    enable_web_ui(node_dirs[NORTH], results_data=data)
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        clinic = Clinic(
            directory,
            nodes[NORTH],
            nodes[SOUTH],
            await create_approver(nodes[NORTH], directory / "dpo.pem", OFFICER),
        )
        await clinic.materialize("withdrawals", [9])
        await clinic.materialize("visits", FIRST)
        yield clinic


def build_preview_request(
    author: SigningIdentity, result: Any, late_s: int = 0, **changes: Any
) -> SignedRecord:
    body = {
        "claim": PREVIEW_CLAIM,
        "shown": bytes.fromhex(result["digest"]),
        "parameters": {"n": secrets.token_hex()},
    }
    version = bytes.fromhex(result["version"])
    timestamp = int(time.time()) - late_s
    return author.create_record(
        "observation",
        Observation(NO_SALT, **body | changes),
        timestamp,
        subject=(version,),
        outcome="observed",
    )


def open_result(page: Page, version: str) -> str:
    page.evaluate("hash => { location.hash = hash }", f"#/result/{version}")
    page.locator("#digest").wait_for()
    return page.locator("main").inner_text()


def import_key_and_open_result(page: Page, directory: Path, version: str) -> str:
    navigate_to(page, "Your key")
    import_key(page, directory / "dpo.pem")
    page.locator("#companion").wait_for(state="attached")
    return open_result(page, version)


def submit_review(page: Page, button: str, expected_text: str, reason: str = "") -> None:
    page.locator("button", has_text=button).click()
    if reason:
        page.locator("#reason").fill(reason)
    if button != "Withdraw":
        page.locator("#sign").click()
    page.locator(".labelled", has_text=expected_text).wait_for()


def read_cells(page: Page, part: str) -> list[list[str]]:
    rows = page.locator(f"#table-{part} tbody tr")
    return list(rows.evaluate_all("all => all.map((row) => [...row.cells].map((cell) => cell.textContent))"))


async def test_officer_previews_and_approves_result_until_consent_is_withdrawn(temp_dir, browser_session):
    async with run_clinic(temp_dir, str(temp_dir / "own")) as clinic:
        first = (await clinic.type("release", "show", "visits", "--json")).json
        assert first["parts"] == []
        assert TOTALS in " ".join((await clinic.type("release", "show", "visits")).output.split())
        await log_in(browser_session, clinic.north)
        assert "does not have the required credential" in await browser_session.run_in_first_tab(
            lambda page: open_result(page, first["version"])
        )

        def review_result(page: Page) -> None:
            facts = import_key_and_open_result(page, temp_dir, first["version"])
            assert f"{SOUTH} will receive a copy after approval" in facts
            assert TOTALS in facts
            submit_review(page, "Decline", "declined it", "too early")
            submit_review(page, "Withdraw", "will receive a copy after")
            submit_review(page, "Approve", "which has been approved")

        await browser_session.run_in_first_tab(review_result)
        copy = ReleaseRequest(first["version"], SOUTH, copying=True)
        assert (await clinic.north.call_api(lambda client: client.check_release(copy))).allowed
        await clinic.materialize("visits", SECOND)
        second = (await clinic.show("visits", "--json")).json
        parts = {part["name"]: part for part in second["parts"]}
        assert parts["changes"]["counts"] == {"added": 2, "removed": 1}
        assert parts["changes"]["rows"][0] == ["3", "south", HOSTILE]

        def read_result(page: Page) -> str:
            navigate_to(page, "Waiting")
            page.locator("main h2", has_text="created version 2 of").wait_for()
            open_result(page, second["version"])
            page.locator("h1 + .labelled", has_text="Version 2").wait_for()
            page.locator("#look").click()
            page.locator("#part-0").wait_for()
            assert read_cells(page, "columns")[1][::2] == ["ward", "quasi_identifier"]
            assert read_cells(page, "groups") == [["1", "2", "south"], ["2", "2", "north"]]
            assert read_cells(page, "rows")[2:] == [
                ["3", "south", HOSTILE.replace("\x1b", "\\u{1b}")],
                [str(2**62 + 1), "north", "canary-7f3a"],
            ]
            assert (page.locator("#table-rows em").count(), page.locator("main img").count()) == (1, 0)
            assert find_accessibility_violations(page) == []
            return page.locator("main").inner_text()

        page_text = await browser_session.run_in_first_tab(read_result)
        cli_output = (await clinic.show(second["version"][:12])).output
        assert "left since" not in page_text + cli_output + str(second)
        assert all(
            phrase in cli_output
            for phrase in ('"NULL"', r'"<img src=x>\u001b[2J _u\u002dYSBi_"', "Added rows: 2")
        )
        assert (await clinic.type("uses", "visits")).output.count("person/dpo viewed the rows") == 3
        await assert_only_officer_gets_rows(clinic, second)
        stored = b"".join(path.read_bytes() for path in clinic.north.home.path.rglob("*") if path.is_file())
        assert b"canary-7f3a" not in stored

        await clinic.materialize("withdrawals", [9, 3])
        assert "the list withdrawals has changed" in (await clinic.show("visits", status=1)).errors
        await browser_session.run_in_first_tab(
            lambda page: page.evaluate("dispatchEvent(new Event('hashchange'))")
        )
        await browser_session.run_in_first_tab(
            lambda page: page.locator("#no-look", has_text="has changed").wait_for()
        )
        assert (
            await browser_session.run_in_first_tab(
                lambda page: page.locator("main table, main button").count()
            )
            == 0
        )
        assert browser_session.errors == []


async def assert_only_officer_gets_rows(clinic: Clinic, result: Any) -> None:
    north = clinic.north
    before = (await clinic.type("uses", "visits", "--json")).json["looks"]
    others = [
        await clinic.create_holder("partner", clinic.south),
        await clinic.create_holder("agent", north, kind="agent"),
        await clinic.create_holder("steward", north, classes=("data-steward",)),
        await clinic.create_holder("elsewhere", north, assets=("*/withdrawals",)),
        await clinic.create_holder("reader", north, actions=("materialize",)),
    ]
    organization = create_signing_context(north.home).load_organization_identity(None, others[0].coalition)
    for author in (*others, organization):
        assert "who can approve this result can view its rows" in await clinic.get_preview_error(
            build_preview_request(author, result)
        )
    officer = await clinic.create_holder("deputy", north)
    valid_request = build_preview_request(officer, result)
    assert "Cannot verify the preview request" in await clinic.get_preview_error(
        valid_request.to_bytes().replace(valid_request.signatures[0].value, bytes(64))
    )
    assert "not a request to preview" in await clinic.get_preview_error(
        build_preview_request(officer, result, claim="approval")
    )
    assert "does not match the version" in await clinic.get_preview_error(
        build_preview_request(officer, result, shown=bytes(32))
    )
    assert "node's clock" in await clinic.get_preview_error(
        build_preview_request(officer, result, REQUEST_AGE_S_MAX + 1)
    )
    with pytest.raises(NodeError, match="only when the rows are displayed"):
        await submit_record(north, valid_request)
    assert (await clinic.type("uses", "visits", "--json")).json["looks"] == before
    assert await north.call_api(lambda client: client.preview_result(valid_request.to_bytes()), "operator")
    assert "already used" in await clinic.get_preview_error(valid_request)
    revoked = Revocation(NO_SALT, reason="withdrawn")
    await submit_record(
        north,
        organization.create_record(
            "revocation", revoked, int(time.time()), subject=(officer.authority or b"",)
        ),
    )
    assert "who can approve this result can view its rows" in await clinic.get_preview_error(
        build_preview_request(officer, result)
    )


async def test_without_runner_shows_metadata_and_setup_hint(
    temp_dir: Path, shared_browser: SharedBrowser
) -> None:
    async with run_clinic(temp_dir) as clinic:
        show_result = await clinic.show("visits", status=1)
        assert 'data = ["DATA DIRECTORY"]' in show_result.errors
        assert all(phrase in show_result.output for phrase in ("3 rows", "quasi_identifier", "withdrawals"))
        version = (await clinic.type("release", "show", "visits", "--json")).json["version"]
        with shared_browser.open_session() as browser_session:
            await log_in(browser_session, clinic.north)
            assert "not set up to display rows" in await browser_session.run_in_first_tab(
                lambda page: import_key_and_open_result(page, temp_dir, version)
            )
        with shared_browser.open_session() as browser_session:
            await log_in(browser_session, clinic.north, "reader")
            assert "session is read-only" in await browser_session.run_in_first_tab(
                lambda page: import_key_and_open_result(page, temp_dir, version)
            )
        await clinic.type("verification", "publish", version, "--failed", "--check", "wrong")
        assert "it is no longer valid" in (await clinic.show(version, status=1)).errors
        assert (await clinic.type("uses", "visits", "--json")).json["looks"] == []
