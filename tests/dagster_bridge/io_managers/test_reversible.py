"""Tests that reversibility is known before the decision, and that a policy can require more for irreversible writes."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

from api_calls import build_step_request, run_solo_node, submit_record, submit_step
from comity.dagster_bridge import GovernedFilesIOManager, govern
from comity.dagster_bridge.gate.govern import warn_about_misspelled_publish
from comity.dagster_bridge.introspection.asset_facts import iter_output_specs
from comity.dagster_bridge.introspection.gate_facts import (
    ConflictingGatesError,
    GateFacts,
    read_gate_facts,
    write_gate_facts,
)
from comity.dagster_bridge.introspection.reversibility import NO_VERSIONED_STORES, collect_reversibility
from comity.node.client import OutputSpec, StepMeasurement
from comity.node.coalition.policy_templates import RULES_TEMPLATE
from comity.node.node_dir.keystore import create_key
from comity.node.signing.approvals_and_tickets import sign_approval
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import decode_record
from dagster_runs import get_materialization_metadata, get_step_failure, materialize_in_thread
from fake_node import FakeNode, create_fake_node_directory, decide_execute
from in_process_nodes import InProcessNode, create_signing_context
from launch_gate_project import open_launch_queue
from memory_coalition import RULES, build_policy_body
from node_barrier import UNTIL_SETTLED_S

pytestmark = pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning")

CAREFUL = """
@id("irreversible") @mode("defer") @reason("cannot_be_taken_back") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource in DataClass::"plain")
unless { context.reversible || context.approvals.contains("data-protection-officer") };
"""


@dg.asset
def kept() -> pd.DataFrame:
    return pd.DataFrame()


@dg.asset
def by_itself() -> None: ...


@dg.asset(io_manager_key="swapped")
def swapped() -> pd.DataFrame:
    return pd.DataFrame()


@dg.asset(io_manager_key="nobody")
def unknown() -> pd.DataFrame:
    return pd.DataFrame()


@dg.asset(io_manager_key="elsewhere")
def pickled() -> pd.DataFrame:
    return pd.DataFrame()


@dg.multi_asset(outs={"l": dg.AssetOut(key=["deep", "l"]), "r": dg.AssetOut(io_manager_key="elsewhere")})
def both() -> tuple[Any, Any]:
    return 1, 2


def test_only_assets_in_governed_io_managers_are_reversible(tmp_path: Path) -> None:
    resources = {
        "io_manager": GovernedFilesIOManager(base=str(tmp_path)),
        "swapped": GovernedFilesIOManager(base=str(tmp_path), versions=0),
        "elsewhere": dg.FilesystemIOManager(base_dir=str(tmp_path)),
    }
    assets = [kept, by_itself, swapped, unknown, pickled, both]
    assert collect_reversibility(dg.Definitions(assets=assets, resources=resources)) == {
        "kept": "versioned",
        "deep/l": "versioned",
        "swapped": "swap",
    }
    assert collect_reversibility(dg.Definitions(assets=assets)) == {}


def test_warns_about_misspelled_asset_in_publish(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Names of other code locations, which share the IO manager, are not."""
    publish = ["kpet", "deep/l", "swapped", "of/another/location", "pickle*"]
    resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path), publish=publish), "other": object()}
    warn_about_misspelled_publish(dg.Definitions(assets=[kept, swapped, pickled, both], resources=resources))
    assert [each.message for each in caplog.records] == [
        "`publish` lists kpet, which is not an asset in this code location. Did you mean kept?"
    ]


def said(**changes: Any) -> GateFacts:
    context = StepMeasurement("3", "x", "00", 1, "00", 1)
    fields: dict[str, Any] = {"code": "00", "context": context, **changes}
    return GateFacts(**fields)


def test_gates_differing_only_in_assets_are_merged() -> None:
    defs = dg.Definitions()
    write_gate_facts(defs, said(stores={"b": "swap", "a": "versioned"}))
    write_gate_facts(defs, said(stores={"c": "versioned"}))
    found = read_gate_facts(defs.metadata)
    assert found is not None
    assert found.stores == {"a": "versioned", "b": "swap", "c": "versioned"}
    write_gate_facts(defs, said(purpose="other"))
    with pytest.raises(ConflictingGatesError):
        read_gate_facts(defs.metadata)


@pytest.mark.parametrize("said", [True, False, dg.MetadataValue.bool(True), "yes", 1, None])
def test_external_effect_metadata_must_be_boolean(said: object) -> None:
    letters = dg.AssetSpec("letters", metadata={"comity/external_effect": said})
    graph = dg.Definitions(assets=[letters]).resolve_asset_graph()
    outputs = iter_output_specs("step letters", graph, [letters.key], (), NO_VERSIONED_STORES, ())
    declared = said.value if isinstance(said, dg.BoolMetadataValue) else said
    if not isinstance(declared, bool):
        with pytest.raises(ConfigError, match="comity/external_effect metadata on letters"):
            list(outputs)
        return
    (output,) = outputs
    assert output.external_effect is declared


@pytest.mark.slow
async def test_policy_defers_irreversible_write(place: Path) -> None:
    async with run_solo_node(place, policy=build_policy_body(RULES + CAREFUL)) as house:
        for reversible, outcome in ((True, "execute"), (False, "defer")):
            name = f"plain/{'kept' if reversible else 'lost'}"
            form = build_step_request(
                name, outputs=[OutputSpec(name, reversible=reversible)], wait_s=UNTIL_SETTLED_S
            )
            answer = await submit_step(house, form)
            causes = [] if reversible else ["cannot_be_taken_back"]
            assert (answer.outcome, [cause.code for cause in answer.causes]) == (outcome, causes)


async def approved(house: InProcessNode, place: Path, intent: str) -> None:
    """A data protection officer approves, with an own key."""
    create_key(place / "own.pem")
    officer = ("data-protection-officer",)
    public = place / "own.pub.json"
    wish = CredentialOptions(
        "officer/1", "person", officer, public=public, actions=("approve",), assets=("**",)
    )
    hand = create_signing_context(house.home)
    credential, _ = sign_credential(hand, wish)
    await submit_record(house, credential)
    shown = await house.call_api(lambda client: client.get_record(intent), "reader")
    holder = hand.load_holder_identity(place / "own.pem", credential)
    record = sign_approval(holder, decode_record(base64.b64decode(shown["record"])), hours=1)
    await submit_record(house, record)


@pytest.mark.slow
async def test_asset_with_external_effect_waits_for_approval(place: Path) -> None:
    """By the rules that `comity policy template` writes, through `govern`, to the file that is there in the end."""
    sent: list[str] = []

    @dg.asset(key=["plain", "letters"], metadata={"comity/external_effect": True})
    def letters() -> pd.DataFrame:
        sent.append("to the clinics")
        return pd.DataFrame({"clinic": ["north"]})

    @dg.asset(key=["plain", "numbers"])
    def numbers() -> pd.DataFrame:
        return pd.DataFrame({"n": [1]})

    async with run_solo_node(place, policy=build_policy_body(RULES_TEMPLATE)) as house:
        io_manager = GovernedFilesIOManager(base=str(place / "own"), home=str(house.home.path))
        assets = [letters, numbers]
        resources = {"io_manager": io_manager}
        defs = dg.Definitions(assets=assets, resources=resources)
        govern(defs, home=house.home.path, purpose="care", wait_max_s=1.0)

        async def run() -> dg.ExecuteInProcessResult:
            return await materialize_in_thread(assets, resources=resources)

        first = await run()
        assert (set(get_materialization_metadata(first)), sent) == ({"plain/numbers"}, [])
        _, said = get_step_failure(first, "plain__letters")
        assert [cause["code"] for cause in said["comity/causes"]] == ["cannot_be_taken_back"]
        assert [need["parameters"] for need in said["comity/needs"]] == [{"class": "data-protection-officer"}]
        await approved(house, place, said["comity/intent"])
        second = await run()
        assert (set(get_materialization_metadata(second)), sent) == (
            {"plain/numbers", "plain/letters"},
            ["to the clinics"],
        )


DEFINITIONS = """
import dagster as dg
import pandas as pd
from comity.dagster_bridge import GovernedFilesIOManager, govern

@dg.asset
def a() -> pd.DataFrame:
    return pd.DataFrame({"n": [1]})

@dg.asset(metadata={"comity/external_effect": True})
def other() -> None: ...

defs = dg.Definitions(assets=[a, other], resources={"io_manager": GovernedFilesIOManager(base="BASE")})
GOVERN
"""


@pytest.mark.slow
def test_launch_request_includes_reversibility_and_external_effect(tmp_path: Path) -> None:
    with create_fake_node_directory() as home, FakeNode(home, otherwise=decide_execute).serve() as node:
        node.set_governed_patterns("*/**")
        text = DEFINITIONS.replace("BASE", str(tmp_path / "own"))
        with open_launch_queue(tmp_path, node, definitions=text) as made:
            made.submit("a", "other")
            made.run_daemon_iterations()
            (form,) = node.launches
            (a,), (other,) = (unit.outputs for unit in sorted(form.steps, key=lambda unit: unit.step))
            assert (a.reversible, a.external_effect) == (True, False)
            assert (other.reversible, other.external_effect) == (False, True)
