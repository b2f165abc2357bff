"""Golden vectors: the specimens, and a bundle, as files that any other implementation can read.

There is one JSON file for each kind, and one for the bundle. tests/vectors/README.md has the formats. `scripts/vectors`
compares the files with the output of the present code, and `--write` rewrites them.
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
from next_epochs import after_two_ballots
from specimens import NORTH, SOUTH, key, seed_of, specimens

FOLDER = Path(__file__).parents[1] / "vectors"
RECORDS, BALLOTS = "records", "bundles/ballots.json"
KEYS = (NORTH, SOUTH, f"{NORTH}/node/n1", f"{SOUTH}/node/n1", f"{NORTH}/operator/7f3a")
_NAMES = {key(name).key_id: name for name in KEYS}


def readable(value: Any) -> Any:
    """A value of the model as JSON. Bytes become `{"$hex": ...}`; nothing else is a map with that one key."""
    if isinstance(value, bytes):
        return {"$hex": value.hex()}
    if isinstance(value, dict):
        return {name: readable(item) for name, item in value.items()}
    return [readable(item) for item in value] if isinstance(value, list) else value


def vector_of(record: SignedRecord) -> dict[str, Any]:
    """Everything that a reader needs to make the record again, and to check what it made."""
    body = record.body_bytes or b""
    return {
        "kind": record.header.kind,
        "number": record.kind.number,
        "header": readable(decode_value(record.header_bytes, HEADER_BYTES_MAX)),
        "header_bytes": record.header_bytes.hex(),
        "body": readable(decode_value(body, BODY_BYTES_MAX)),
        "body_bytes": body.hex(),
        "signed_bytes": encode_dsse_pae(PAYLOAD_TYPE, record.header_bytes).hex(),
        "id": record.id.hex(),
        "signatures": [_signature(s.key, s.suite, s.value) for s in record.signatures],
        "record": record.to_bytes().hex(),
    }


def _signature(signer: bytes, suite: str, value: bytes) -> dict[str, str]:
    name = _NAMES[signer]
    public = key(name).public_key
    return {
        "test_only_seed": seed_of(name).hex(),
        "suite": suite,
        "public_key": public.value.hex(),
        "key_id": compute_key_id(public).hex(),
        "value": value.hex(),
    }


def ballots() -> dict[str, Any]:
    """A bundle whose epochs were chosen in ballots, with the roots that it verifies by."""
    bundle, roots = after_two_ballots()
    return {"roots": format_roots(roots), "bundle": bundle.to_bytes().hex()}


def files() -> dict[str, str]:
    """Every golden file by its name, as the code writes it now."""
    vectors = {f"{RECORDS}/{kind}.json": vector_of(record) for kind, record in sorted(specimens().items())}
    vectors[BALLOTS] = ballots()
    return {name: json.dumps(vector, indent=2, ensure_ascii=False) + "\n" for name, vector in vectors.items()}


def _found(folder: Path) -> dict[str, Path]:
    """The files in a folder that may be golden, by their names. `report_vectors` writes the reports."""
    paths = (path for path in folder.glob("*/*") if not path.parent.name.startswith("reports"))
    return {path.relative_to(folder).as_posix(): path for path in paths}


def differences(folder: Path = FOLDER) -> list[str]:
    """How the files in a folder differ from what the code writes: one sentence each."""
    wanted = files()
    found = {name: path.read_text(encoding="utf-8") for name, path in _found(folder).items()}
    problems = [f"{name}: the file is missing" for name in sorted(wanted.keys() - found.keys())]
    problems += [
        f"{name}: the code does not generate this file" for name in sorted(found.keys() - wanted.keys())
    ]
    for name in sorted(wanted.keys() & found.keys()):
        if wanted[name] != found[name]:
            old, new = json.loads(found[name]), json.loads(wanted[name])
            fields = ", ".join(field for field in new if old.get(field) != new[field])
            change = f"these fields differ: {fields}" if fields else "the layout of the file differs"
            problems.append(f"{name}: {change}")
    return problems


def write(folder: Path = FOLDER) -> None:
    """Make the folder hold exactly what the code writes."""
    wanted = files()
    for name, path in _found(folder).items():
        if name not in wanted:
            path.unlink()
    for name, text in wanted.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
