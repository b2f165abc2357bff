"""Tests the signed usage statement from `comity usage`, and its comparison with the payer's own records."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec

from api_calls import build_step_request, materialize_output, submit_step
from audit_scenario import CONTEXT, run_audit_scenario, run_cli
from comity.node.audit.report_context import open_report_context
from comity.node.audit.usage import UsageLine, UsageStatement, write_usage_lines
from command_line import run_comity
from in_process_nodes import create_signing_context
from memory_coalition import NORTH, SOUTH


def resign_statement(folder: Path, node, change) -> Path:
    """The statement again, after its node has changed the lines."""
    lines = msgspec.json.Decoder(UsageLine).decode_lines((folder / "usage.jsonl").read_bytes())
    change({line.asset.partition("/plain/")[2]: line for line in lines})
    for line in lines:
        line.materializations = len(line.records)
    other = folder.with_name("restated")
    shutil.rmtree(other, ignore_errors=True)
    other.mkdir()
    write_usage_lines(other, lines)
    with open_report_context(create_signing_context(node.home), names=False) as context:
        context.sign_report(
            other, msgspec.json.decode((folder / "statement.json").read_bytes(), type=UsageStatement)
        )
    return other


def use_payer_version(line: UsageLine, version: str) -> None:
    line.member = SOUTH
    line.records = [(version, version)]


async def test_payer_disputes_usage_line_and_lists_affected_records(temp_dir: Path) -> None:
    async with run_audit_scenario(temp_dir, with_activity=False) as m:
        for name, asset in (("1", "a"), ("2", "a"), ("3", "b")):
            await materialize_output(m.north, await m.submit_named_step(name, f"plain/{asset}"), b"xy")
        await m.submit_named_step("refused", "forbidden/x")
        await materialize_output(
            m.south,
            await submit_step(
                m.south, build_step_request("plain/c", f"{NORTH}/plain/b", purpose="care", context=CONTEXT)
            ),
            b"z",
        )
        folder = temp_dir / "usage"
        statement = (await run_cli(m.north, "usage", "--since", "2020-01-01", "--out", folder, "--json")).json
        counted = [(line["asset"], line["materializations"], line["size"]) for line in statement["lines"]]
        # The partner's version may have arrived, too.
        assert counted[:2] == [(f"{NORTH}/plain/a", 2, 4), (f"{NORTH}/plain/b", 1, 2)]
        assert run_comity("verify", folder, "--roots", m.south.home.roots, "--json").json["claim"] == "usage"
        comparison = (await run_cli(m.south, "usage", "--compare", folder, "--json")).json
        assert (comparison["disputed"], comparison["materializations"]) == (
            [],
            sum(entry[1] for entry in counted),
        )
        unknown_id = "ab" * 32
        for change, reason in (
            (
                lambda lines: lines["a"].records.append((unknown_id, "cd" * 32)),
                "neither the version nor its intent",
            ),
            (lambda lines: lines["a"].records.append((unknown_id, m.intents["1"])), "was not requested"),
            (
                lambda lines: lines["a"].records.append((unknown_id, m.intents["refused"])),
                "was not requested",
            ),
            (lambda lines: lines["a"].records.append(lines["b"].records.pop()), "a different line"),
            (lambda lines: lines["b"].records.clear(), "omits this version"),
            (lambda lines: setattr(lines["b"], "size", 2_000), "1 rows and 2 bytes"),
            (lambda lines: use_payer_version(lines["a"], unknown_id), "no record of writing"),
        ):
            other = resign_statement(folder, m.north, change)
            disputes = (await run_cli(m.south, "usage", "--compare", other, "--json", status=1)).json[
                "disputed"
            ]
            assert any(reason in why for entry in disputes for why in entry["records"].values()), disputes
        (folder / "usage.csv").write_text("less")
        assert "was changed" in (await run_cli(m.south, "usage", "--compare", folder, status=1)).errors
