"""Generates and checks the golden vectors: sample records and a bundle that other implementations can read.

There is one JSON file for each record kind, and one for the bundle. tests/vectors/README.md describes the formats.
`scripts/vectors` compares the files with the output of the current code, and rewrites them if you pass `--write`.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.roots import format_roots
from comity.protocol.limits import BODY_BYTES_MAX, HEADER_BYTES_MAX
from comity.protocol.serialization.encoding import decode_value
from comity.protocol.serialization.envelope import PAYLOAD_TYPE, SignedRecord, encode_dsse_pae
from next_epochs import build_bundle_after_two_ballots
from sample_records import NORTH, SOUTH, build_sample_records, derive_sample_key, derive_sample_seed

FOLDER = Path(__file__).parents[1] / "vectors"
RECORDS = "records"
BALLOTS = "bundles/ballots.json"
KEYS = (NORTH, SOUTH, f"{NORTH}/node/n1", f"{SOUTH}/node/n1", f"{NORTH}/operator/7f3a")
_KEY_NAMES_BY_ID = {derive_sample_key(name).key_id: name for name in KEYS}


def to_json_value(value: Any) -> Any:
    """Convert a decoded protocol value to JSON. Bytes become `{"$hex": ...}`, a shape that no other value has."""
    if isinstance(value, bytes):
        return {"$hex": value.hex()}
    if isinstance(value, dict):
        return {name: to_json_value(item) for name, item in value.items()}
    return [to_json_value(item) for item in value] if isinstance(value, list) else value


def build_record_vector(record: SignedRecord) -> dict[str, Any]:
    """Return everything that another implementation needs to recreate `record` and check its own result."""
    body = record.body_bytes or b""
    return {
        "kind": record.header.kind,
        "number": record.kind.number,
        "header": to_json_value(decode_value(record.header_bytes, HEADER_BYTES_MAX)),
        "header_bytes": record.header_bytes.hex(),
        "body": to_json_value(decode_value(body, BODY_BYTES_MAX)),
        "body_bytes": body.hex(),
        "signed_bytes": encode_dsse_pae(PAYLOAD_TYPE, record.header_bytes).hex(),
        "id": record.id.hex(),
        "signatures": [_describe_signature(s.key, s.suite, s.value) for s in record.signatures],
        "record": record.to_bytes().hex(),
    }


def _describe_signature(signer: bytes, suite: str, value: bytes) -> dict[str, str]:
    name = _KEY_NAMES_BY_ID[signer]
    public = derive_sample_key(name).public_key
    return {
        "test_only_seed": derive_sample_seed(name).hex(),
        "suite": suite,
        "public_key": public.value.hex(),
        "key_id": compute_key_id(public).hex(),
        "value": value.hex(),
    }


def build_ballot_vector() -> dict[str, Any]:
    """Return a vector with a bundle whose epochs were chosen by ballot, and the roots that verify the bundle."""
    bundle, roots = build_bundle_after_two_ballots()
    return {"roots": format_roots(roots), "bundle": bundle.to_bytes().hex()}


def generate_files() -> dict[str, str]:
    """Return the content that the current code generates for each golden file, keyed by relative path."""
    vectors = {
        f"{RECORDS}/{kind}.json": build_record_vector(record)
        for kind, record in sorted(build_sample_records().items())
    }
    vectors[BALLOTS] = build_ballot_vector()
    return {name: json.dumps(vector, indent=2, ensure_ascii=False) + "\n" for name, vector in vectors.items()}


def _find_existing_files(folder: Path) -> dict[str, Path]:
    """Return the golden files in `folder` by relative path, except the reports that `report_vectors` writes."""
    paths = (path for path in folder.glob("*/*") if not path.parent.name.startswith("reports"))
    return {path.relative_to(folder).as_posix(): path for path in paths}


def find_differences(folder: Path = FOLDER) -> list[str]:
    """Return one message for each golden file in `folder` that is missing, unexpected, or out of date."""
    expected = generate_files()
    existing = {name: path.read_text(encoding="utf-8") for name, path in _find_existing_files(folder).items()}
    problems = [f"{name}: the file is missing" for name in sorted(expected.keys() - existing.keys())]
    problems += [
        f"{name}: the code does not generate this file" for name in sorted(existing.keys() - expected.keys())
    ]
    for name in sorted(expected.keys() & existing.keys()):
        if expected[name] != existing[name]:
            old, new = json.loads(existing[name]), json.loads(expected[name])
            fields = ", ".join(field for field in new if old.get(field) != new[field])
            change = f"these fields differ: {fields}" if fields else "the layout of the file differs"
            problems.append(f"{name}: {change}")
    return problems


def write_files(folder: Path = FOLDER) -> None:
    """Write the golden files to `folder`, and delete those that the code no longer generates."""
    expected = generate_files()
    for name, path in _find_existing_files(folder).items():
        if name not in expected:
            path.unlink()
    for name, text in expected.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
