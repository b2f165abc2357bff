"""Tests the records that the web UI encodes and signs in a browser against the golden test vectors."""

from __future__ import annotations

import base64
import json
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from playwright.sync_api import Page

from comity.node.node_dir.keystore import create_key
from comity.node.web_ui import views as page_views
from comity.protocol.bodies.execution import (
    CodeReference,
    Intent,
    OutputPartition,
    PartitionGroup,
    RunReference,
)
from web_ui_actions import import_key, log_in, navigate_to

pytestmark = pytest.mark.xdist_group("browser")
VECTORS = Path(__file__).resolve().parents[2] / "vectors"

SPELL = """async ([accepted, rejected]) => {
  const { decode, encode } = await import("/files/msgpack.js");
  const { hex, unhex } = await import("/files/records.js");
  const wrong = [];
  for (const { name, hex: spelt } of accepted) {
    try {
      if (hex(encode(decode(unhex(spelt)))) !== spelt) wrong.push(`${name}: written otherwise`);
    } catch (error) {
      wrong.push(`${name}: ${error.message}`);
    }
  }
  for (const { name, hex: spelt } of rejected) {
    try {
      decode(unhex(spelt));
      wrong.push(`${name}: read`);
    } catch {}
  }
  return wrong;
}"""
READ = """async ({ header_bytes, body_bytes, id, record, signed_bytes, header, kind }) => {
  const { decode, encode } = await import("/files/msgpack.js");
  const { hex, preAuthentication, sha256, unhex } = await import("/files/records.js");
  const plain = (value) => {
    if (value instanceof Uint8Array) return { $hex: hex(value) };
    if (Array.isArray(value)) return value.map(plain);
    if (typeof value !== "object") return value;
    return Object.fromEntries(Object.keys(value).sort().map((name) => [name, plain(value[name])]));
  };
  const parts = decode(unhex(record));
  const message = preAuthentication(parts[1]);
  return {
    header_bytes: hex(encode(decode(parts[1]))),
    body_bytes: hex(encode(decode(parts[3]))),
    signed_bytes: hex(message),
    id: hex(await sha256(message)),
    record: hex(encode(parts)),
    header: plain(decode(parts[1])),
  };
}"""
SIGN = """async ({ header, body_bytes, signatures: [{ test_only_seed, public_key }] }) => {
  const { hex, sealed, unhex } = await import("/files/records.js");
  const der = unhex("302e020100300506032b657004220420" + test_only_seed);
  const key = await crypto.subtle.importKey("pkcs8", der, "Ed25519", false, ["sign"]);
  const bytes = (value) => value.$hex;
  const person = {
    member: header.member,
    coalition: bytes(header.coalition),
    credential: header.authority ? bytes(header.authority) : "",
    publicKey: unhex(public_key),
    sign: (message) => crypto.subtle.sign("Ed25519", key, message),
  };
  const more = { realm: header.realm, subject: header.subject.map((each) => unhex(bytes(each))) };
  if (header.outcome) more.outcome = header.outcome;
  if (!header.authority) more.authority = undefined;
  const made = await sealed(person, header.kind, unhex(body_bytes), header.at, more);
  return { id: made.id, record: hex(made.bytes) };
}"""

# Under "secret". The wrong passphrase "guess 219" leaves a valid padding.
PADDED = """-----BEGIN ENCRYPTED PRIVATE KEY-----
MIGjMF8GCSqGSIb3DQEFDTBSMDEGCSqGSIb3DQEFDDAkBBDQiJDzChr8FSfYwlwP
qnv4AgIIADAMBggqhkiG9w0CCQUAMB0GCWCGSAFlAwQBKgQQ7oY9Tna2paNonRSO
pnQUBARATI7GEhOO0dF4VLsh8DZrVx94b+giuDS7eTtB1jRvuA9dYS91BTBRXiBP
/KKWowgs5ynP7kzWKOaSkjphrY8QxA==
-----END ENCRYPTED PRIVATE KEY-----
"""


def load_vector(kind: str) -> Any:
    return json.loads((VECTORS / f"records/{kind}.json").read_text())


@pytest.mark.slow
async def test_browser_decoding_encoding_and_signing_match_vectors(browser_session, solo_web_ui_node):
    known = json.loads((VECTORS / "encoding.json").read_text())
    assert len(known["accepted"]) > 30
    assert len(known["rejected"]) > 40
    vectors = [json.loads(path.read_text()) for path in sorted((VECTORS / "records").glob("*.json"))]
    assert len(vectors) > 30
    signed = [load_vector(kind) for kind in ("observation", "revocation")]

    def run_in_browser(page: Page) -> tuple[Any, ...]:
        mismatches = page.evaluate(SPELL, [known["accepted"], known["rejected"]])
        return (
            mismatches,
            [page.evaluate(READ, vector) for vector in vectors],
            [page.evaluate(SIGN, x) for x in signed],
        )

    await log_in(browser_session, solo_web_ui_node)
    mismatches, read, created_records = await browser_session.run_in_first_tab(run_in_browser)
    assert mismatches == []
    for actual, expected in zip(read, vectors, strict=True):
        assert actual == {name: expected[name] for name in actual}, expected["kind"]
    assert created_records == [{"id": record["id"], "record": record["record"]} for record in signed]


@pytest.mark.slow
async def test_key_import_accepts_cli_pem_and_rejects_invalid_files(
    temp_dir, browser_session, solo_web_ui_node
):
    """A PEM that a command made is imported, and what is no such file is refused with a sentence."""
    create_key(temp_dir / "own.pem")
    create_key(temp_dir / "locked.pem", passphrase=b"secret")
    (temp_dir / "none.pem").write_text("nothing")
    (temp_dir / "padded.pem").write_text(PADDED)
    # Of another length of key: AES-192 in the place of AES-256.
    text = (temp_dir / "locked.pem").read_text()
    der = bytearray(base64.b64decode("".join(text.splitlines()[1:-1])))
    cipher_offset = der.index(bytes.fromhex("60864801650304012a"))
    der[cipher_offset + 8] = 0x16
    lines = base64.encodebytes(bytes(der)).decode()
    other = f"-----BEGIN ENCRYPTED PRIVATE KEY-----\n{lines}-----END ENCRYPTED PRIVATE KEY-----\n"
    (temp_dir / "other.pem").write_text(other)
    (temp_dir / "no.pem").write_text("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n")
    expected = json.loads((temp_dir / "own.pub.json").read_text())

    def import_keys(page: Page) -> Any:
        navigate_to(page, "Your key")

        def assert_rejected(name: str, passphrase: str, message: str) -> None:
            import_key(page, temp_dir / name, passphrase)
            page.locator("#outcome", has_text=message).wait_for()
            assert page.locator("#companion").count() == 0

        assert_rejected("locked.pem", "", "Enter its passphrase")
        assert_rejected("locked.pem", "guessed", "The passphrase is incorrect")
        assert_rejected("other.pem", "secret", "an encryption scheme that the web UI does not support")
        assert_rejected("padded.pem", "guess 219", "The passphrase is incorrect")
        assert_rejected("no.pem", "", "does not contain an Ed25519 key")
        assert_rejected("none.pem", "", "does not contain a private key in PEM format")
        import_key(page, temp_dir / "locked.pem", "secret")
        encrypted_key_info = json.loads(page.locator("#companion").inner_text())
        page.locator("#forget").click()
        page.locator("#forget-yes").click()
        page.locator("#make").wait_for()
        import_key(page, temp_dir / "own.pem")
        key_info = json.loads(page.locator("#companion").inner_text())
        # Nobody reads it out again, whatever script runs here.
        stored_key = page.evaluate(
            """async () => {
              const opening = indexedDB.open("comity", 1);
              await new Promise((done) => { opening.onsuccess = done; });
              const store = opening.result.transaction("keys").objectStore("keys").get("person");
              await new Promise((done) => { store.onsuccess = done; });
              const { privateKey } = store.result;
              const out = await crypto.subtle.exportKey("pkcs8", privateKey).catch((error) => error.name);
              return [privateKey.extractable, out];
            }"""
        )
        page.reload()
        page.locator("#companion").wait_for()
        page.locator("#forget").click()
        page.locator("#forget-yes").click()
        page.locator("#make").wait_for()
        return key_info, stored_key, encrypted_key_info

    await log_in(browser_session, solo_web_ui_node)
    key_info, stored_key, encrypted_key_info = await browser_session.run_in_first_tab(import_keys)
    assert key_info == expected
    assert encrypted_key_info == json.loads((temp_dir / "locked.pub.json").read_text())
    assert stored_key == [False, "InvalidAccessError"]


def test_approval_view_shows_every_intent_field() -> None:
    """What is added to an intent is added to what an approver is shown."""
    text = (Path(page_views.__file__).parent / "static/approve.js").read_text()
    listed = dict(re.findall(r'^  (\w+): "([a-z_ ]+)",$', text, re.MULTILINE))
    structs: dict[str, type[msgspec.Struct]] = {
        "body": Intent,
        "class": PartitionGroup,
        "item": OutputPartition,
        "code": CodeReference,
        "run": RunReference,
    }
    assert listed.keys() == structs.keys()
    for name, struct in structs.items():
        fields = {field.name for field in msgspec.structs.fields(struct)} - {"critical"}
        assert set(listed[name].split()) == fields, name
        # Named is not yet shown: each is used, but for the salt, which says nothing.
        for field in fields - {"salt"}:
            assert re.search(rf"\.{field}\b", text), (name, field)
