"""Tests that the official library for each format can read the output of `comity lineage export --format`."""

from __future__ import annotations

import base64
import hashlib
import json
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
import trio
from google.protobuf import json_format
from in_toto_attestation.predicates.provenance.v1.provenance_pb2 import Provenance
from in_toto_attestation.v1 import statement_pb2
from in_toto_attestation.v1.statement import Statement
from prov import model as prov
from securesystemslib.dsse import Envelope
from securesystemslib.exceptions import VerificationError
from securesystemslib.signer import SSlibKey
from structlog.testing import capture_logs

from api_calls import build_step_request, publish_automation_credential, submit_step
from comity.node.client import MaterializationRequest, StartRequest
from comity.node.formats.lineage_data import get_file_sha256
from comity.protocol.bodies.execution import Content
from comity.protocol.exchange.bundle import decode_bundle
from comity.protocol.serialization.envelope import PAYLOAD_TYPE, compute_record_id
from command_line import run_comity
from in_process_nodes import InProcessNode, create_coalition, create_short_temp_dir, run_connected_nodes
from memory_coalition import NORTH, SOUTH

pytestmark = pytest.mark.xdist_group("formats")
TABLE = "application/vnd.comity.table.v1"


def verify_envelopes(text: str, keys: list[dict[str, str]]) -> list[Any]:
    """The envelopes of a file, each verified by `securesystemslib` with one of the keys."""
    trusted_keys = [SSlibKey(key["id"], "ed25519", "ed25519", {"public": key["public"]}) for key in keys]
    envelopes = [Envelope.from_dict(json.loads(line)) for line in text.splitlines()]
    for envelope in envelopes:
        envelope.verify(trusted_keys, 1)
    return envelopes


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@dataclass
class Export:
    summary: Any
    data: bytes

    @property
    def text(self) -> str:
        return self.data.decode()


async def materialize_version(
    node: InProcessNode, asset: str, *inputs: str, step_options: Any = (), **content: Any
) -> str:
    """Make a version whose bytes are the name of its asset. Returns its permit."""
    response = await submit_step(
        node, build_step_request(asset, *inputs, purpose="survival_study", **dict(step_options))
    )
    started = await node.call_api(lambda client: client.start_output(StartRequest(response.intent, asset)))
    request = MaterializationRequest(
        response.intent, started.start, asset, sha256(asset), len(asset), "text/csv"
    )
    await node.call_api(lambda client: client.record_materialization(replace(request, **content)))
    return response.permit


@pytest.fixture(scope="module")
def exports() -> dict[str, Any]:
    """The exports of `plain/all`, which is made from a version of each kind."""
    results: dict[str, Any] = {}

    async def scenario(directory: Path) -> None:
        async with run_connected_nodes(create_coalition(directory, (NORTH, SOUTH))) as nodes:
            north = nodes[NORTH]
            south = nodes[SOUTH]
            await publish_automation_credential(north)
            await publish_automation_credential(south)
            await materialize_version(south, "plain/theirs")
            await materialize_version(north, "plain/file")
            await materialize_version(north, "plain/table", media_type=TABLE)
            await materialize_version(north, "plain/unbound", digest=sha256(""), size=0, bound_by="nothing")
            await materialize_version(
                north, "plain/old", step_options={"orchestrator": "comity", "step": "adopt"}
            )
            inputs = ("plain/file", "plain/table", "plain/unbound", "plain/old", f"{SOUTH}/plain/theirs")
            results["permit"] = await materialize_version(north, "plain/all", *inputs)

            def export(
                name: str, export_format: str, *more: str, status: int = 0, node: InProcessNode = north
            ) -> Any:
                arguments = (
                    "lineage",
                    "export",
                    name,
                    "--home",
                    node.home.path,
                    "--format",
                    export_format,
                    "--force",
                )
                return run_comity(*arguments, "--out", directory / "out", *more, status=status)

            def run_commands() -> None:
                for export_format in ("bundle", "dsse", "in-toto", "prov"):
                    results[export_format] = Export(
                        export("plain/all", export_format, "--json").json, (directory / "out").read_bytes()
                    )
                results["words"] = export("plain/all", "in-toto").output
                results["keys at a partner"] = export(
                    f"{NORTH}/plain/all", "dsse", "--json", node=south
                ).json["keys"]
                (directory / "out").unlink()
                results["no file"] = export("plain/table", "in-toto", status=2).errors
                results["no version"] = export(results["permit"], "prov", status=2).errors
                assert not (directory / "out").exists()

            await trio.to_thread.run_sync(run_commands)

    # The nodes' log would be among what the commands print.
    with create_short_temp_dir() as directory, capture_logs():
        trio.run(scenario, directory)
    return results


def test_securesystemslib_verifies_every_record(exports: dict[str, Any]) -> None:
    written = exports["dsse"]
    bundle = decode_bundle(exports["bundle"].data)
    envelopes = verify_envelopes(written.text, written.summary["keys"])
    assert [compute_record_id(envelope.payload) for envelope in envelopes] == [
        r.id for r in (*bundle.epochs, *bundle.records)
    ]
    for envelope, line in zip(envelopes, written.text.splitlines(), strict=True):
        body = base64.b64decode(json.loads(line)["body"])
        assert msgspec.msgpack.decode(envelope.payload)["body"]["digest"] == hashlib.sha256(body).digest()
    changed = json.loads(written.text.splitlines()[-1]) | {"payload": base64.b64encode(b"other").decode()}
    with pytest.raises(VerificationError):
        verify_envelopes(json.dumps(changed), written.summary["keys"])


def test_in_toto_parses_file_provenance(exports: dict[str, Any]) -> None:
    written = exports["in-toto"]
    last, first = verify_envelopes(written.text, written.summary["keys"])
    assert last.payload_type == "application/vnd.in-toto+json"
    assert json.loads(first.payload)["subject"][0]["name"] == f"{NORTH}/plain/file"
    statement = json_format.Parse(last.payload, statement_pb2.Statement())
    Statement.copy_from_pb(statement).validate()
    assert statement.predicate_type == "https://slsa.dev/provenance/v1"
    assert [dict(subject.digest) for subject in statement.subject] == [{"sha256": sha256("plain/all")}]
    provenance = json_format.ParseDict(json.loads(last.payload)["predicate"], Provenance())
    assert provenance.run_details.builder.id == f"spiffe://{NORTH}/node/n1"
    assert {
        dependency.name: dependency.digest.get("sha256")
        for dependency in provenance.build_definition.resolved_dependencies
    } == {
        f"{NORTH}/plain/file": sha256("plain/file"),
        f"{NORTH}/plain/old": sha256("plain/old"),
        f"{SOUTH}/plain/theirs": sha256("plain/theirs"),
        f"{NORTH}/plain/table": None,
        f"{NORTH}/plain/unbound": None,
    }
    assert provenance.build_definition.internal_parameters["governance"]["permit"] == exports["permit"]


def test_partner_verifies_statements_with_key_from_its_own_records(exports: dict[str, Any]) -> None:
    nodes = {
        key["member"]: [key] for key in exports["keys at a partner"] if key["kind"] == "node_certificate"
    }
    assert len(verify_envelopes(exports["in-toto"].text, nodes[NORTH])) == 2
    assert nodes[NORTH][0]["public"] in exports["words"]
    with pytest.raises(VerificationError):
        verify_envelopes(exports["in-toto"].text, nodes[SOUTH])


def test_statement_relabeled_as_record_fails_verification(exports: dict[str, Any]) -> None:
    written = exports["in-toto"]
    relabeled_envelope = json.loads(written.text.splitlines()[0]) | {"payloadType": PAYLOAD_TYPE}
    with pytest.raises(VerificationError):
        verify_envelopes(json.dumps(relabeled_envelope), written.summary["keys"])


def test_export_lists_omitted_versions_with_reasons(exports: dict[str, Any]) -> None:
    why = {entry["name"].rpartition("/")[2]: entry["why"] for entry in exports["in-toto"].summary["left_out"]}
    expected_reasons = {
        "theirs": f"it was materialized by {SOUTH}",
        "table": "not the SHA-256",
        "unbound": "no content hash",
        "old": "adopted",
    }
    assert why.keys() == expected_reasons.keys()
    for name, reason in expected_reasons.items():
        assert reason in why[name]
        assert why[name] in " ".join(exports["words"].split())
    assert why["table"] in " ".join(exports["no file"].split())
    assert "the record is a permit" in " ".join(exports["no version"].split())


def test_value_digest_is_not_used_as_file_digest() -> None:
    assert not get_file_sha256(Content(digest=bytes(32), size=1, media_type="text/csv", bound_by="value"))


@pytest.mark.slow
def test_prov_library_parses_exported_lineage(exports: dict[str, Any]) -> None:
    document = prov.ProvDocument.deserialize(content=exports["prov"].text, format="jsonld")
    label = {element.identifier: str(element.label) for element in document.get_records(prov.ProvElement)}

    def get_relations(kind: type, *positions: int) -> set[tuple[str, ...]]:
        return {tuple(label[relation.args[i]] for i in positions) for relation in document.get_records(kind)}

    target = f"{NORTH}/plain/all"
    inputs = {f"{SOUTH}/plain/theirs", *(f"{NORTH}/plain/{n}" for n in ("file", "table", "unbound", "old"))}
    assert get_relations(prov.ProvDerivation, 0, 1) == {(target, input_name) for input_name in inputs}
    assert get_relations(prov.ProvGeneration, 0) == {
        (input_name,) for input_name in {target, *inputs} - {f"{NORTH}/plain/old"}
    }
    assert (f"{SOUTH}/plain/theirs", SOUTH) in get_relations(prov.ProvAttribution, 0, 1)
    assert (f"make {target}", f"spiffe://{NORTH}/node/n1", "permit") in get_relations(
        prov.ProvAssociation, 0, 1, 2
    )
    (work,) = (
        activity
        for activity in document.get_records(prov.ProvActivity)
        if label[activity.identifier] == f"make {target}"
    )
    assert work.get_attribute("comity:votes") == {f"{NORTH} execute", f"{SOUTH} execute"}
    assert work.get_attribute("comity:purpose") == {"survival_study"}
    assert work.get_startTime() <= work.get_endTime()
