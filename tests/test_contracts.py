"""Pins the external contracts that are derived from Python names, so that a rename cannot change them unnoticed.

The snapshots in `tests/snapshots` contain no Python names of their own. After an intentional change, such as a new
field or option, run this file with `COMITY_UPDATE_SNAPSHOTS=1` and check that the diff only adds things.
"""

import dataclasses
import enum
import importlib
import os
import pickle
import pkgutil
import re
import tomllib
import typing
from importlib.util import find_spec
from pathlib import Path

import msgspec
import pytest

import comity
from comity.dagster_bridge.io_managers.sealed_values import SealedValue
from comity.node.api.app import build_api_document
from comity.node.cli.authority import mcp_server
from comity.node.client.agent_schemas import TOOLS
from comity.node.coalition import invitation_messages
from surface import build_command_surface

ROOT = Path(__file__).parents[1]
SNAPSHOTS = ROOT / "tests" / "snapshots"
OTHER_SERIALIZED_TYPES = {
    "comity.attestation.bundles.offline:MembershipChange",
    "comity.attestation.evidence.verdict:CheckLine",
    "comity.attestation.policy.nesting_guard:LintProblem",
    "comity.node.coalition.cards:Card",
    "comity.node.core.intent_state:IntentState",
    "comity.node.core.partner_listings:PartnerListing",
    "comity.node.core.partner_listings:PartnerShares",
    "comity.node.derived_state.held_run_lookup:HeldRun",
    "comity.node.derived_state.held_run_lookup:HeldStep",
    "comity.node.maintenance.doctor_findings:DoctorFinding",
    "comity.node.maintenance.restores:AffectedCredential",
    "comity.node.maintenance.restores:RestoreReport",
    "comity.node.node_dir.config:Config",
    "comity.node.node_dir.config:ExternalWitness",
    "comity.node.store.rows:FeedCursor",
    "comity.node.store.rows:FeedPage",
    "comity.node.store.rows:Head",
    "comity.node.store.rows:IntentRow",
    "comity.node.store.rows:ObservationRow",
    "comity.node.store.rows:RunRow",
    "comity.node.store.rows:WithheldRow",
    "comity.node.views.outflow:EgressPath",
    "comity.protocol.decision_inputs.masked_columns:MaskedColumn",
    "comity.protocol.decision_inputs.masked_columns:UpstreamMasking",
    "comity.steps.dbt.plan:DbtPlan",
    "comity.steps.dbt.plan:ModelResult",
    "comity.steps.exec.governed_process:OutputReport",
    "comity.steps.exec.governed_process:ProcessReport",
    "comity.steps.lakes.searching:WithheldDataFinding",
    "comity.steps.node_access.governed_assets:GovernedAssets",
    "comity.steps.pooling.response_history:RowNumbering",
    "comity.steps.pooling.spans:Span",
    "comity.steps.storage.files.sealing_in_place:SealingResult",
    "comity.steps.storage.interfaces:AssetPartition",
}
"""The dataclasses and named tuples outside `comity.node.client` whose field names become JSON keys or SQL columns."""


def assert_matches_snapshot(name, lines):
    path = SNAPSHOTS / f"{name}.txt"
    actual = sorted(lines)
    if os.environ.get("COMITY_UPDATE_SNAPSHOTS"):
        path.write_text("".join(f"{line}\n" for line in actual), encoding="utf-8")
    assert actual == path.read_text(encoding="utf-8").splitlines()


def list_classes():
    """Return every top-level class of the seven packages."""
    names = (module.name for module in pkgutil.walk_packages(comity.__path__, "comity."))
    modules = [importlib.import_module(name) for name in names if not name.endswith("__main__")]
    return {
        value
        for module in modules
        for value in vars(module).values()
        if isinstance(value, type) and value.__module__ == module.__name__
    }


def describe_serialized_type(cls):
    """Return the tag and fields of a class, or an empty string if the class is not serialized."""
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        tag = [f"{config.tag_field}={config.tag}"] if config.tag is not None else []
        return " ".join(["struct", *tag, *cls.__struct_encode_fields__])
    if typing.is_typeddict(cls):
        return " ".join(["dict", *cls.__annotations__])
    if issubclass(cls, enum.Enum):
        return " ".join(["enum", *(str(member.value) for member in cls)])
    is_listed = f"{cls.__module__}:{cls.__name__}" in OTHER_SERIALIZED_TYPES
    if dataclasses.is_dataclass(cls) and (is_listed or cls.__module__.startswith("comity.node.client.")):
        return " ".join(["dataclass", *(field.name for field in dataclasses.fields(cls))])
    if is_listed:
        return " ".join(["tuple", *cls._fields])
    return ""


def test_cli_options_match_snapshot():
    assert_matches_snapshot(
        "cli_options", (" ".join([name, *sorted(parts)]) for name, parts in build_command_surface().items())
    )


def test_openapi_operation_ids_and_schema_names_match_snapshot():
    document = build_api_document()
    operations = (operation for path in document["paths"].values() for operation in path.values())
    schemas = document["components"]["schemas"]
    assert set(re.findall(r"#/components/schemas/(\w+)", str(document))) == schemas.keys()
    assert all(schema["title"] == name for name, schema in schemas.items())
    assert_matches_snapshot(
        "openapi_names",
        [
            *(f"operation {operation['operationId']}" for operation in operations),
            *(" ".join(["schema", name, *schema.get("properties", ())]) for name, schema in schemas.items()),
        ],
    )


def test_mcp_schema_names_match_snapshot():
    lines = []
    for tool, types in TOOLS.items():
        for schema in map(mcp_server._build_json_schema, types):
            assert set(re.findall(r"#/\$defs/(\w+)", str(schema))) == schema.get("$defs", {}).keys()
            lines.append(" ".join([tool, schema["title"], *sorted(schema.get("$defs", ()))]))
    assert_matches_snapshot("mcp_names", lines)


@pytest.mark.slow
def test_fields_and_tags_of_serialized_types_match_snapshot():
    assert_matches_snapshot("serialized_types", filter(None, map(describe_serialized_type, list_classes())))


def test_invitation_files_keep_their_names(tmp_path):
    invitation_messages.InvitationFolder(tmp_path).write(invitation_messages.Founders())
    assert [path.name for path in tmp_path.iterdir()] == ["founders"]
    assert {
        invitation_messages.Invitation: "invitation",
        invitation_messages.InvitationOffer: "offer",
        invitation_messages.Founders: "founders",
        invitation_messages.SignedDraftState: "signed",
    } == invitation_messages._FILE_NAMES


def test_sealed_value_keeps_its_pickled_path():
    pickled = pickle.dumps(SealedValue(b"sealed"), protocol=0)
    assert b"ccomity.dagster_bridge.io_managers.sealed_values\nSealedValue\n" in pickled
    assert [field.name for field in dataclasses.fields(SealedValue)] == ["data"]


def test_entry_points_keep_their_targets():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    groups = [project["scripts"], *project["entry-points"].values()]
    targets = [target for group in groups for target in group.values()]
    assert targets == [
        "comity.node.cli:main",
        "comity.node.cli:main_dbt",
        "comity.steps.exec.governed_process:run_process",
        "comity.dagster_bridge.adoption:adopt",
        "comity.dagster_bridge.inspection:inspect",
        "comity.steps.dbt_command.command:run_dbt_command",
        "comity.steps.dbt_command.parsing:describe_project",
        "comity.steps.dbt_command.stored_project:adopt",
        "comity.steps.dbt_command.stored_project:inspect",
    ]
    assert all(callable(pkgutil.resolve_name(target)) for target in targets)


def test_modules_that_other_interpreters_run_are_still_runnable():
    # A node starts these with the project's own Python, which may have a different release of Comity.
    for name in (SNAPSHOTS / "runnable_modules.txt").read_text(encoding="utf-8").split():
        spec = find_spec(name)
        assert spec is not None, name
        assert spec.loader.get_code(name) is not None, name
