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


def verified(text: str, keys: list[dict[str, str]]) -> list[Any]:
    """The envelopes of a file, each verified by `securesystemslib` with one of the keys."""
    trusted = [SSlibKey(key["id"], "ed25519", "ed25519", {"public": key["public"]}) for key in keys]
    envelopes = [Envelope.from_dict(json.loads(line)) for line in text.splitlines()]
    for envelope in envelopes:
        envelope.verify(trusted, 1)
    return envelopes


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@dataclass
class Export:
    said: Any
    data: bytes

    @property
    def text(self) -> str:
        return self.data.decode()


async def made(house: InProcessNode, asset: str, *inputs: str, asked: Any = (), **content: Any) -> str:
    """Make a version whose bytes are the name of its asset. Returns its permit."""
    answer = await submit_step(
        house, build_step_request(asset, *inputs, purpose="survival_study", **dict(asked))
    )
    started = await house.call_api(lambda client: client.start_output(StartRequest(answer.intent, asset)))
    form = MaterializationRequest(answer.intent, started.start, asset, sha256(asset), len(asset), "text/csv")
    await house.call_api(lambda client: client.record_materialization(replace(form, **content)))
    return answer.permit


@pytest.fixture(scope="module")
def exports() -> dict[str, Any]:
    """The exports of `plain/all`, which is made from a version of each kind."""
    said: dict[str, Any] = {}

    async def story(place: Path) -> None:
        async with run_connected_nodes(create_coalition(place, (NORTH, SOUTH))) as houses:
            north = houses[NORTH]
            south = houses[SOUTH]
            await publish_automation_credential(north)
            await publish_automation_credential(south)
            await made(south, "plain/theirs")
            await made(north, "plain/file")
            await made(north, "plain/table", media_type=TABLE)
            await made(north, "plain/unbound", digest=sha256(""), size=0, bound_by="nothing")
            await made(north, "plain/old", asked={"orchestrator": "comity", "step": "adopt"})
            inputs = ("plain/file", "plain/table", "plain/unbound", "plain/old", f"{SOUTH}/plain/theirs")
            said["permit"] = await made(north, "plain/all", *inputs)

            def export(name: str, form: str, *more: str, status: int = 0, at: InProcessNode = north) -> Any:
                words = ("lineage", "export", name, "--home", at.home.path, "--format", form, "--force")
                return run_comity(*words, "--out", place / "out", *more, status=status)

            def commands() -> None:
                for form in ("bundle", "dsse", "in-toto", "prov"):
                    said[form] = Export(
                        export("plain/all", form, "--json").json, (place / "out").read_bytes()
                    )
                said["words"] = export("plain/all", "in-toto").output
                said["keys at a partner"] = export(f"{NORTH}/plain/all", "dsse", "--json", at=south).json[
                    "keys"
                ]
                (place / "out").unlink()
                said["no file"] = export("plain/table", "in-toto", status=2).errors
                said["no version"] = export(said["permit"], "prov", status=2).errors
                assert not (place / "out").exists()

            await trio.to_thread.run_sync(commands)

    # The nodes' log would be among what the commands print.
    with create_short_temp_dir() as place, capture_logs():
        trio.run(story, place)
    return said


def test_securesystemslib_verifies_every_record(exports: dict[str, Any]) -> None:
    written = exports["dsse"]
    bundle = decode_bundle(exports["bundle"].data)
    envelopes = verified(written.text, written.said["keys"])
    assert [compute_record_id(each.payload) for each in envelopes] == [
        r.id for r in (*bundle.epochs, *bundle.records)
    ]
    for envelope, line in zip(envelopes, written.text.splitlines(), strict=True):
        body = base64.b64decode(json.loads(line)["body"])
        assert msgspec.msgpack.decode(envelope.payload)["body"]["digest"] == hashlib.sha256(body).digest()
    changed = json.loads(written.text.splitlines()[-1]) | {"payload": base64.b64encode(b"other").decode()}
    with pytest.raises(VerificationError):
        verified(json.dumps(changed), written.said["keys"])


def test_in_toto_parses_file_provenance(exports: dict[str, Any]) -> None:
    written = exports["in-toto"]
    last, first = verified(written.text, written.said["keys"])
    assert last.payload_type == "application/vnd.in-toto+json"
    assert json.loads(first.payload)["subject"][0]["name"] == f"{NORTH}/plain/file"
    statement = json_format.Parse(last.payload, statement_pb2.Statement())
    Statement.copy_from_pb(statement).validate()
    assert statement.predicate_type == "https://slsa.dev/provenance/v1"
    assert [dict(each.digest) for each in statement.subject] == [{"sha256": sha256("plain/all")}]
    provenance = json_format.ParseDict(json.loads(last.payload)["predicate"], Provenance())
    assert provenance.run_details.builder.id == f"spiffe://{NORTH}/node/n1"
    assert {
        each.name: each.digest.get("sha256") for each in provenance.build_definition.resolved_dependencies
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
    assert len(verified(exports["in-toto"].text, nodes[NORTH])) == 2
    assert nodes[NORTH][0]["public"] in exports["words"]
    with pytest.raises(VerificationError):
        verified(exports["in-toto"].text, nodes[SOUTH])


def test_statement_relabeled_as_record_fails_verification(exports: dict[str, Any]) -> None:
    written = exports["in-toto"]
    relabelled = json.loads(written.text.splitlines()[0]) | {"payloadType": PAYLOAD_TYPE}
    with pytest.raises(VerificationError):
        verified(json.dumps(relabelled), written.said["keys"])


def test_export_lists_omitted_versions_with_reasons(exports: dict[str, Any]) -> None:
    why = {each["name"].rpartition("/")[2]: each["why"] for each in exports["in-toto"].said["left_out"]}
    words = {
        "theirs": f"it was materialized by {SOUTH}",
        "table": "not the SHA-256",
        "unbound": "no content hash",
        "old": "adopted",
    }
    assert why.keys() == words.keys()
    for name, reason in words.items():
        assert reason in why[name]
        assert why[name] in " ".join(exports["words"].split())
    assert why["table"] in " ".join(exports["no file"].split())
    assert "the record is a permit" in " ".join(exports["no version"].split())


def test_value_digest_is_not_used_as_file_digest() -> None:
    assert not get_file_sha256(Content(digest=bytes(32), size=1, media_type="text/csv", bound_by="value"))


@pytest.mark.slow
def test_prov_library_parses_exported_lineage(exports: dict[str, Any]) -> None:
    document = prov.ProvDocument.deserialize(content=exports["prov"].text, format="jsonld")
    label = {each.identifier: str(each.label) for each in document.get_records(prov.ProvElement)}

    def related(kind: type, *places: int) -> set[tuple[str, ...]]:
        return {tuple(label[each.args[i]] for i in places) for each in document.get_records(kind)}

    target = f"{NORTH}/plain/all"
    inputs = {f"{SOUTH}/plain/theirs", *(f"{NORTH}/plain/{n}" for n in ("file", "table", "unbound", "old"))}
    assert related(prov.ProvDerivation, 0, 1) == {(target, each) for each in inputs}
    assert related(prov.ProvGeneration, 0) == {(each,) for each in {target, *inputs} - {f"{NORTH}/plain/old"}}
    assert (f"{SOUTH}/plain/theirs", SOUTH) in related(prov.ProvAttribution, 0, 1)
    assert (f"make {target}", f"spiffe://{NORTH}/node/n1", "permit") in related(prov.ProvAssociation, 0, 1, 2)
    (work,) = (
        each for each in document.get_records(prov.ProvActivity) if label[each.identifier] == f"make {target}"
    )
    assert work.get_attribute("comity:votes") == {f"{NORTH} execute", f"{SOUTH} execute"}
    assert work.get_attribute("comity:purpose") == {"survival_study"}
    assert work.get_startTime() <= work.get_endTime()
