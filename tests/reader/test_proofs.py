"""Tests that Comity and a verifier based on `docs/spec/proofs.md` agree on proofs of pooled queries.

The cases include proofs that the requester has rewritten.
"""

from __future__ import annotations

import json
import re
import tarfile
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any, get_args

import msgspec
import msgspec.inspect as mi
import pytest
from msgspec.structs import replace

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import SigningKey
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.startup import read_node_directory
from comity.protocol.exchange.bundle import decode_bundle
from comity.protocol.pooling.aggregates import InexactCause, Number, SiteResponse, WholeNumber
from comity.protocol.pooling.files import AggregatesFile, decode_pooled_proof
from comity.protocol.pooling.merging import PooledResult, pool_responses
from comity.protocol.pooling.response_validation import decode_site_response
from comity.protocol.pooling.terms import Column, TableTerms
from comity.protocol.serialization.body_decoding import decode_body
from command_line import run_comity
from pooling_study import (
    TOTAL_SQL,
    build_pooling_policy,
    build_visits_table,
    create_pooling_study,
    get_roots_path,
    offer_table,
)
from study_coalitions import INSTITUTE, NORTH, SOUTH, run_study_harness

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(Path(__file__).parent))
    reader: Any = import_module("reader")
    proofs: Any = import_module("reader_proofs")

pytestmark = pytest.mark.xdist_group("pooled_proofs")
NAMED_TYPES = {
    "whole": mi.type_info(WholeNumber),
    "number": mi.type_info(Number),
    "cause": mi.type_info(InexactCause),
}
TERMS = TableTerms(
    name="visits",
    columns=(
        Column("key", "decimal", key=True, places=1),
        Column("dose", "float", measure=True, edges=("1", "2", "3")),
    ),
    least_group=5,
    questions_per_day=1,
    zeros=True,
)
GROUP_VALUES = {
    "text": ["", "nan", "10", "9", 'é"\\/\b\t\n\f\r\x1f\x7f\u2028', "\uffff", "\U0001f600"],
    "boolean": ["true", "false"],
    "date": ["0001-01-01", "2024-02-29"],
    "integer": ["-3", "9", "10", str(2**63 - 1), str(2**63 - 2)],
    "decimal": ["-0.0", "-1.5", "9.0", "10.0"],
    "float": ["-0", "3", "0.00001", "0.0001", "15e15", "-inf", "inf", "-nan"],
}


def describe_type(info: mi.Type, schema: dict[str, Any]) -> str:
    """Return a type in the page's notation, and add the structs that it uses to `schema`."""
    for name, type_info in NAMED_TYPES.items():
        if info == type_info:
            return name
    match info:
        case mi.StructType():
            return describe_struct(info, schema)
        case mi.LiteralType():
            return " or ".join(f'`"{value}"`' for value in info.values)
        case mi.UnionType():
            return " or ".join(describe_type(part, schema) for part in info.types)
        case mi.TupleType():
            return f"[{', '.join(describe_type(part, schema) for part in info.item_types)}]"
        case mi.VarTupleType():
            item = describe_type(info.item_type, schema)
            if isinstance(info.item_type, mi.UnionType | mi.VarTupleType):
                item = f"({item})"
            return f"array of {item}" + (f", at most {info.max_length:,}" if info.max_length else "")
    return {mi.StrType: "string", mi.IntType: "integer", mi.BoolType: "boolean", mi.NoneType: "null"}[
        type(info)
    ]


def describe_struct(info: mi.StructType, schema: dict[str, Any]) -> str:
    name = info.cls.__name__
    if name not in schema:
        rows = [(f"`{info.tag_field}`", f'`"{info.tag}"`', "")] if info.tag else []
        schema[name] = ("item" if info.array_like else "field", rows)
        for field in info.fields:
            default = "" if field.required else f"`{json.dumps(field.default)}`"
            rows.append((f"`{field.encode_name}`", describe_type(field.type, schema), default))
    return name


def test_specified_schema_matches_the_code():
    schema = {}
    for root in (SiteResponse, PooledResult):
        describe_type(mi.type_info(root), schema)
    assert schema == proofs.SCHEMA
    for name in ("whole", "number"):
        assert f"| {name} | matches `{NAMED_TYPES[name].pattern[1:-2]}`" in proofs.PAGE
    causes = " or ".join(f'`"{cause}"`' for cause in sorted(get_args(InexactCause)))
    assert f"| cause | {causes} |" in proofs.PAGE


def merge_with_both(table: TableTerms, responses: dict[str, Any], missing: list[str]) -> bytes:
    decoded = {
        site: decode_site_response(json.dumps(response).encode()) for site, response in responses.items()
    }
    result = msgspec.json.encode(pool_responses(table, decoded, missing))
    assert result == proofs.encode_json(proofs.merge(msgspec.to_builtins(table), responses, missing))
    return result


def test_merging_specification_example_yields_documented_bytes():
    north, south, result = re.findall(r"```json\n(.*)\n```", proofs.PAGE)
    assert merge_with_both(TERMS, {NORTH: json.loads(north), SOUTH: json.loads(south)}, []) == result.encode()


def generate_cells(rng: Random) -> list[dict[str, Any]]:
    def generate_count():
        high = rng.choice(["7", "07", "12", None])
        cause = rng.choice(get_args(InexactCause))
        return {"type": "count", "low": "7", "high": high, "cause": cause}

    def maybe_withhold(cell, *causes):
        return rng.choice([cell, cell, {"type": "withheld", "cause": rng.choice(causes)}])

    values = str(rng.randint(5, 13))
    totals = ["0", "1200", "0.050", "1e60", "3E-70", f"1.{'0' * 49}5"]
    others = [
        {"type": "sum", "total": rng.choice(["", "-"]) + rng.choice(totals), "values": values},
        {"type": "sum", "total": rng.choice(totals), "values": values},
        {"type": "bins", "runs": [[last, generate_count()] for last in (rng.randrange(3), 3)]},
    ]
    counts = [maybe_withhold(generate_count(), "threshold") for _ in range(3)]
    return counts + [maybe_withhold(cell, "values", "earlier", "full") for cell in others]


@pytest.mark.parametrize("kind", GROUP_VALUES)
def test_specified_merge_and_comity_produce_identical_bytes(kind):
    rng = Random(kind)
    aggregates = [{"column": "", "kind": "rows"}, {"kind": "persons"}]
    aggregates += [{"column": "dose", "kind": name} for name in ("values", "sum", "squares", "bins")]
    part = {
        "figures": aggregates,
        "table": "visits",
        "columns": ["dose"],
        "where": "",
        "groups": [],
        "parts": [],
    }
    plan = part | {"groups": [{"type": kind, "sql": '"key"'}], "parts": [part], "describes": kind == "text"}
    for _ in range(25):
        responses = {
            site: {
                "plan": plan,
                "least_group": rng.randint(5, 9),
                "rows": [
                    [[value], generate_cells(rng)] for value in rng.sample([None, *GROUP_VALUES[kind]], 2)
                ],
                "parts": [rng.choice([[], [[[], generate_cells(rng)]]])],
                "no_others": rng.random() < 0.5,
                "one_row_each": rng.random() < 0.5,
            }
            for site in rng.sample([INSTITUTE, NORTH, SOUTH], rng.randint(1, 3))
        }
        table = rng.choice([TERMS, replace(TERMS, person="id")])
        merge_with_both(table, responses, rng.choice([[], [], ["west.example", "east.example"]]))


def verify_with_both(proof: Path, roots_file: Path) -> dict[str, Any]:
    verified = run_comity("verify", proof, "--roots", roots_file, "--json").json
    assert verified["pooled"] == proofs.verify_proof(
        proof.read_bytes(), reader.read_roots(roots_file.read_bytes())
    )
    return verified


def extract_proof(release: str, name: str, folder: Path, coalition: str = "study") -> tuple[Path, Path]:
    files = folder / name, folder / f"{coalition}-roots.toml"
    with tarfile.open(Path(__file__).parents[1] / "released" / release / "study.tar.xz") as archive:
        for file in files:
            file.write_bytes(archive.extractfile(f"./{file.name}").read())
    return files


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "name"),
    [("8a8ae316", "wards.proof"), ("ff3d8104", "table-one.proof"), ("ff3d8104", "partial.proof")],
)
def test_proofs_of_earlier_releases_verify(release, name, tmp_path):
    assert verify_with_both(*extract_proof(release, name, tmp_path))["omitted_sites"] == []


def test_older_proof_omitting_queried_site_is_not_exact(tmp_path):
    proof, roots_file = extract_proof("ff3d8104", "one-site.proof", tmp_path)
    verified = verify_with_both(proof, roots_file)
    assert verified["pooled"]["missing"] == verified["omitted_sites"] == ["practice.example"]
    ((_, (count,)),) = verified["pooled"]["rows"]
    assert (count["low"], count["high"], count["exact"]) == ("80", None, False)
    output = " ".join(run_comity("verify", proof, "--roots", roots_file).output.split())
    assert "The requester's recorded result does not list practice.example as missing" in output
    assert "does not compare the query's SQL with the plan" in output
    assert "does not check approvals" in output


def test_verify_attributes_content_claims_to_writer(tmp_path):
    bundle, roots_file = extract_proof("ff3d8104", "export.bundle", tmp_path, "own")
    output = " ".join(run_comity("verify", bundle, "--roots", roots_file).output.split())
    for claim in ("the file's SHA-256 digest is", "the columns are: email", "Comity withheld notes"):
        assert f"According to the writer, {claim}" in output
    assert "sha256" in run_comity("verify", bundle, "--roots", roots_file, "--json").json["writer_claims"]


@pytest.fixture(scope="module")
def requester():
    """The institute, which is also a site. The south has too few patients to count, and does not offer `age`."""
    with run_study_harness() as harness:
        institute, north, south = create_pooling_study(harness, build_pooling_policy("visits"))
        offer_table(institute, institute, "visits", build_visits_table(east=20))
        offer_table(north, institute, "visits", build_visits_table(east=22))
        offer_table(south, institute, "visits", build_visits_table(east=4), "--without", "age")
        yield institute


def rewrite_proof(file: Path, requester, missing: tuple[str, ...]) -> None:
    """Remove the south from a proof, and re-sign the pooled version with only the asker's node key."""
    proof = decode_pooled_proof(file.read_bytes())
    bundle = decode_bundle(proof.bundle)
    records = {record.id: record for record in bundle.records}
    bodies = {record_id: decode_body(record) for record_id, record in records.items()}
    (old,) = (
        records[target] for target in bundle.targets if "/_pooled/" in getattr(bodies[target], "asset", "")
    )
    (table,) = {table for body in bodies.values() for table in getattr(body, "tables", ())}
    files = {site: response for site, response in proof.answers.items() if site != SOUTH}
    result = pool_responses(
        table, {site: decode_site_response(files[site].content) for site in files}, missing
    )
    body, header = bodies[old.id], old.header
    body = replace(
        body,
        inputs=tuple(version for version in body.inputs if records[version].header.member != SOUTH),
        content=replace(body.content, digest=AggregatesFile(msgspec.json.encode(result), proof.salt).digest),
    )
    key = SigningKey.from_seed(read_node_directory(NodeDirectory(requester.home)).node_seed)
    author = SigningIdentity(
        INSTITUTE, key, bytes(32), coalition=header.coalition, authority=header.authority
    )
    new = author.create_record(
        "actuation", body, header.at, subject=header.subject, outcome="promoted", governance=header.governance
    )
    del records[old.id]
    records[new.id] = new
    bundle_fields = msgspec.msgpack.decode(proof.bundle) | {
        "targets": sorted({*bundle.targets, new.id} - {old.id}),
        "records": [records[record_id].to_bytes() for record_id in sorted(records)],
    }
    file.write_bytes(
        replace(proof, bundle=reader.encode(bundle_fields), answers=files, missing=missing).to_bytes()
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "missing", "error"),
    [
        pytest.param("", (), f"omits {SOUTH}", id="answer removed"),
        pytest.param(
            "", (SOUTH,), "differ from those covered by the result's permit", id="answer relabeled as missing"
        ),
        pytest.param(" WHERE age > 0", (), f"omits {SOUTH}", id="missing site removed"),
    ],
)
def test_requester_cannot_remove_site_from_proof(requester, tmp_path, condition, missing, error):
    proof = tmp_path / "proof"
    requester.comity("pool", TOTAL_SQL.format("visits") + condition, "--partial", "--proof", proof)
    ((_, (count, *_)),) = verify_with_both(proof, get_roots_path(requester))["pooled"]["rows"]
    assert (count["low"], count["high"]) == ("42", None if condition else "46")
    rewrite_proof(proof, requester, missing)
    assert (
        error
        in run_comity("verify", proof, "--roots", get_roots_path(requester), "--json", status=1).json[
            "error"
        ]["message"]
    )
    with pytest.raises(reader.Bad, match="pooling_wrong"):
        proofs.verify_proof(proof.read_bytes(), reader.read_roots(get_roots_path(requester).read_bytes()))


@pytest.mark.slow
def test_selecting_fewer_sites_runs_new_query_with_exact_proof(requester, tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_STORE", str(tmp_path))
    sql = TOTAL_SQL.format("visits")
    proof = tmp_path / "proof"
    requester.comity("pool", sql)
    requester.comity("pool", sql, "--sites", NORTH, "--proof", proof, "--asset", "total")
    verified = verify_with_both(proof, get_roots_path(requester))
    ((_, (count, *_)),) = verified["pooled"]["rows"]
    assert (verified["asked"], count["low"], count["exact"]) == ([NORTH], "22", True)
