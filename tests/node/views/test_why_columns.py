"""Tests `comity why` for undeclared columns, and for intents that are followed by many newer intents."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from api_calls import build_step_request, materialize_output, run_solo_node, submit_step
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.node.client import ColumnAnnotationSpec, OutputSpec
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Purpose
from command_line import run_comity
from in_process_nodes import InProcessNode
from memory_coalition import build_policy_body

RULES = """
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
ASSETS = (
    AssetRule(
        "*/patients", "health", columns=(ColumnClass("name", "personal"), ColumnClass("days", "plain"))
    ),
    AssetRule("*/export", "outgoing"),
    AssetRule("*/**", "internal"),
)
POLICY = build_policy_body(RULES, assets=ASSETS, purposes=(Purpose("care"),))


async def run_why(node: InProcessNode, what: str) -> str:
    result = await trio.to_thread.run_sync(
        lambda: run_comity("why", what, "--full", "--home", node.home.path)
    )
    return " ".join(result.output.split())


def test_lint_accepts_rule_on_inherited_column_class() -> None:
    assert lint_rules(RULES, PolicyNames.from_policy(POLICY)) == ()


async def test_undeclared_column_is_explained_as_withheld_or_permitted(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        await materialize_output(
            node, await submit_step(node, build_step_request("patients", purpose="care")), b"patients"
        )
        await materialize_output(
            node,
            await submit_step(node, build_step_request("export", "patients", purpose="care")),
            b"export",
        )
        assert (await run_why(node, "export.Name")).startswith(
            "The permit for clinic-north.example/export drops the column Name: a rule does not allow these"
            " columns in this asset [personal-stays]. Comity did not observe the columns of this version."
            " The column has the class personal, inherited from column name of clinic-north.example/patients."
        )
        assert "does not forbid it. Comity did not observe the columns" in await run_why(node, "export.days")
        assert "The column Days of clinic-north.example/patients was kept." in await run_why(
            node, "patients.Days"
        )


@pytest.mark.slow
async def test_older_intent_is_found_despite_newer_intents(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        # Intents of one second are ordered by their ids, so any of them can be the oldest.
        responses = [
            await submit_step(node, build_step_request(f"a{n}", purpose="care", run=f"the-{n}-th-run"))
            for n in range(5)
        ]
        for number, response in enumerate(responses):
            for what in (f"a{number}", f"a{number}.days", f"the-{number}-th"):
                assert f"Intent {response.intent[:16]}" in await run_why(node, what)


@pytest.mark.slow
async def test_name_without_its_prefix_suggests_the_known_asset(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=POLICY) as node:
        await submit_step(node, build_step_request("hd/users", purpose="care"))
        assert "Did you mean hd/users?" in await run_why(node, "users")
        assert "Did you mean hd/users.tier?" in await run_why(node, "users.tier")
        assert "Did you mean" not in await run_why(node, "sers")


@pytest.mark.slow
async def test_only_a_class_from_the_policy_is_called_assigned(temp_dir: Path) -> None:
    entry = AssetRule("*/users", "internal", column_classes=(ColumnClass("*name", "personal"),))
    policy = build_policy_body(RULES, assets=(entry, *ASSETS), purposes=(Purpose("care"),))
    notes = [ColumnAnnotationSpec("label", sources=["last_name"]), ColumnAnnotationSpec("tier", ["personal"])]
    output = OutputSpec("users", columns=["last_name", "label", "tier"], column_notes=notes)
    request = build_step_request("users", purpose="care", outputs=[output])
    async with run_solo_node(temp_dir, policy=policy) as node:
        await materialize_output(node, await submit_step(node, request), b"users")
        assert "personal, assigned by the policy" in await run_why(node, "users.last_name")
        assert "personal, inherited from a source column" in await run_why(node, "users.label")
        assert "personal, declared in" in await run_why(node, "users.tier")
