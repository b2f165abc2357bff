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
    assert [record.getMessage() for record in caplog.records] == [
        "`publish` lists kpet, which is not an asset in this code location. Did you mean kept?"
    ]


def read_facts(**changes: Any) -> GateFacts:
    context = StepMeasurement("3", "x", "00", 1, "00", 1)
    fields: dict[str, Any] = {"code": "00", "context": context, **changes}
    return GateFacts(**fields)


def test_gates_differing_only_in_assets_are_merged() -> None:
    defs = dg.Definitions()
    write_gate_facts(defs, read_facts(stores={"b": "swap", "a": "versioned"}))
    write_gate_facts(defs, read_facts(stores={"c": "versioned"}))
    facts = read_gate_facts(defs.metadata)
    assert facts is not None
    assert facts.stores == {"a": "versioned", "b": "swap", "c": "versioned"}
    write_gate_facts(defs, read_facts(purpose="other"))
    with pytest.raises(ConflictingGatesError):
        read_gate_facts(defs.metadata)


@pytest.mark.parametrize("metadata_value", [True, False, dg.MetadataValue.bool(True), "yes", 1, None])
def test_external_effect_metadata_must_be_boolean(metadata_value: object) -> None:
    letters = dg.AssetSpec("letters", metadata={"comity/external_effect": metadata_value})
    graph = dg.Definitions(assets=[letters]).resolve_asset_graph()
    outputs = iter_output_specs("step letters", graph, [letters.key], (), NO_VERSIONED_STORES, ())
    declared = metadata_value.value if isinstance(metadata_value, dg.BoolMetadataValue) else metadata_value
    if not isinstance(declared, bool):
        with pytest.raises(ConfigError, match="comity/external_effect metadata on letters"):
            list(outputs)
        return
    (output,) = outputs
    assert output.external_effect is declared


@pytest.mark.slow
async def test_policy_defers_irreversible_write(temp_dir: Path) -> None:
    async with run_solo_node(temp_dir, policy=build_policy_body(RULES + CAREFUL)) as node:
        for reversible, outcome in ((True, "execute"), (False, "defer")):
            name = f"plain/{'kept' if reversible else 'lost'}"
            request = build_step_request(
                name, outputs=[OutputSpec(name, reversible=reversible)], wait_s=UNTIL_SETTLED_S
            )
            response = await submit_step(node, request)
            causes = [] if reversible else ["cannot_be_taken_back"]
            assert (response.outcome, [cause.code for cause in response.causes]) == (outcome, causes)


async def approve_as_officer(node: InProcessNode, directory: Path, intent: str) -> None:
    """A data protection officer approves, with an own key."""
    create_key(directory / "own.pem")
    officer = ("data-protection-officer",)
    public = directory / "own.pub.json"
    credential_options = CredentialOptions(
        "officer/1", "person", officer, public=public, actions=("approve",), assets=("**",)
    )
    signing_context = create_signing_context(node.home)
    credential, _ = sign_credential(signing_context, credential_options)
    await submit_record(node, credential)
    record_response = await node.call_api(lambda client: client.get_record(intent), "reader")
    holder = signing_context.load_holder_identity(directory / "own.pem", credential)
    record = sign_approval(holder, decode_record(base64.b64decode(record_response["record"])), hours=1)
    await submit_record(node, record)


@pytest.mark.slow
async def test_asset_with_external_effect_waits_for_approval(temp_dir: Path) -> None:
    """By the rules that `comity policy template` writes, through `govern`, to the file that is there in the end."""
    sent: list[str] = []

    @dg.asset(key=["plain", "letters"], metadata={"comity/external_effect": True})
    def letters() -> pd.DataFrame:
        sent.append("to the clinics")
        return pd.DataFrame({"clinic": ["north"]})

    @dg.asset(key=["plain", "numbers"])
    def numbers() -> pd.DataFrame:
        return pd.DataFrame({"n": [1]})

    async with run_solo_node(temp_dir, policy=build_policy_body(RULES_TEMPLATE)) as node:
        io_manager = GovernedFilesIOManager(base=str(temp_dir / "own"), home=str(node.home.path))
        assets = [letters, numbers]
        resources = {"io_manager": io_manager}
        defs = dg.Definitions(assets=assets, resources=resources)
        govern(defs, home=node.home.path, purpose="care", wait_max_s=1.0)

        async def run() -> dg.ExecuteInProcessResult:
            return await materialize_in_thread(assets, resources=resources)

        first = await run()
        assert (set(get_materialization_metadata(first)), sent) == ({"plain/numbers"}, [])
        _, metadata = get_step_failure(first, "plain__letters")
        assert [cause["code"] for cause in metadata["comity/causes"]] == ["cannot_be_taken_back"]
        assert [need["parameters"] for need in metadata["comity/needs"]] == [
            {"class": "data-protection-officer"}
        ]
        await approve_as_officer(node, temp_dir, metadata["comity/intent"])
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
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as node,
    ):
        node.set_governed_patterns("*/**")
        text = DEFINITIONS.replace("BASE", str(tmp_path / "own"))
        with open_launch_queue(tmp_path, node, definitions=text) as queue:
            queue.submit("a", "other")
            queue.run_daemon_iterations()
            (request,) = node.launches
            (a,), (other,) = (unit.outputs for unit in sorted(request.steps, key=lambda unit: unit.step))
            assert (a.reversible, a.external_effect) == (True, False)
            assert (other.reversible, other.external_effect) == (False, True)
