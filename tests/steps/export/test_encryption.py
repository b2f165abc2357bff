"""Tests encrypted exports with a real node, and decrypts them with real `gpg`."""

import gzip
import json
import os
import resource
import shlex
import time
import tracemalloc
import zipfile
from dataclasses import replace
from hashlib import sha256
from itertools import repeat
from pathlib import Path

import pytest

from audit_scenario import read_decision_rows
from comity.libraries import openpgp
from comity.node.client.recipient_client import publish_recipients
from comity.node.client.recipient_schemas import Feed, RecipientEntry, RecipientsRequest
from comity.protocol.errors import ConfigError
from comity.steps.export import command
from command_line import run_comity
from openpgp_keys import DAY_S, open_keyring
from recipient_shop import PLAIN, start_project

pytestmark = pytest.mark.slow
SENT = b"007"


@pytest.fixture(scope="module")
def keyring():
    with open_keyring() as ring:
        yield ring


@pytest.fixture(scope="module")
def fingerprint(keyring):
    return keyring.create_key()


def publish(shop, key, name="a.csv.pgp", more="", status=0, options=("--accept-loss",)):
    if not Path("comity").exists():
        start_project(shop, {"vendor": PLAIN})
    Path("out").mkdir(exist_ok=True)
    Path("comity/key.asc").write_bytes(key)
    Path("comity/recipients.toml").write_text(
        f'[rx]\nname = "Rx"\npurpose = "pharmacy"\nto = "out"\nencrypt_to = "key.asc"\n{more}\n'
        f'[[rx.files]]\nexport = "exports/vendor"\nfrom = "customers.csv"\nname = "{name}"\n'
    )
    return shop.node.comity("policy", "publish", "--yes", *options, status=status)


def send(shop, *options, status=0):
    (feed,) = shop.node.comity("export", "--recipient", "rx", *options, status=status)["feeds"]
    return feed


def verify(shop, record, file, status=0):
    fetched = shop.node.bridge.fetch_version_bundle(record)
    Path("sent.bundle").write_bytes(fetched.bundle)
    arguments = ("verify", "sent.bundle", "--fingerprint", fetched.fingerprint, "--data", file, "--json")
    return run_comity(*arguments, status=status).json


def list_key_problems(shop):
    problems = shop.node.comity("node", "status")["problems"]
    return [each["about"] for each in problems if each["check"] == "recipient_keys"]


@pytest.mark.parametrize("name", ["a.csv.pgp", "a.parquet.gpg", "a.txt.gz.asc"])
def test_single_export_is_decrypted_as_advised_and_verifies(shop, keyring, fingerprint, name):
    shop.start()
    Path("key.gpg").write_bytes(keyring.run("--export", fingerprint))
    report = shop.export("--encrypt-to", "key.gpg", to=name)
    assert b"north" not in Path(name).read_bytes()
    assert Path(name).read_bytes().startswith(b"-----BEGIN PGP MESSAGE") == name.endswith(".asc")

    error = verify(shop, report["version"]["record"], name, status=1)["error"]
    assert error["code"] == "data_not_comparable"
    keyring.run(*shlex.split(json.dumps(error).split("`")[1])[1:])
    assert {"sha256", "columns", "rows"} <= verify(shop, report["version"]["record"], "decrypted")["data"][
        "checked"
    ].keys()
    if ".gz" in name:
        assert SENT in gzip.decompress(Path("decrypted").read_bytes())


def test_encrypted_zip_is_recorded_with_its_key_and_name(shop, keyring, fingerprint):
    result = publish(shop, keyring.export(fingerprint), "inner.csv", 'zip = "all.zip.pgp"')
    assert fingerprint in result["recipients"][0]
    record = send(shop)["version"]["record"]
    Path("all.zip").write_bytes(keyring.decrypt("out/all.zip.pgp"))
    assert SENT in zipfile.Path("all.zip", "inner.csv").read_bytes()
    assert {"zip", "sha256", "columns"} <= verify(shop, record, "all.zip")["data"]["checked"].keys()

    (delivery,) = shop.node.comity("uses", "exports/vendor")["deliveries"]
    shop.node.comity("audit", "--out", "report")
    (row,) = (each for each in read_decision_rows(Path("report")) if each["outcome"] == "delivery_reported")
    for shown in (delivery, row):
        assert (shown["key_fingerprint"], shown["name_in_zip"]) == (fingerprint, "inner.csv")
    assert row["uploaded_sha256"] == sha256(Path("out/all.zip.pgp").read_bytes()).hexdigest()


def test_recipient_gets_only_files_that_are_encrypted_to_its_published_key(shop, keyring):
    own = keyring.create_key()
    Path("earlier.asc").write_bytes(keyring.export(own))
    Path("other.asc").write_bytes(keyring.export(keyring.create_key()))
    keyring.add_subkey(own)
    publish(shop, keyring.export(own))

    for name, *options in (
        ["out/a.csv"],
        ["out/a.csv", "--dry-run"],
        ["out/a.csv.pgp"],
        ["out/a.csv.pgp", "--encrypt-to", "other.asc"],
        ["out/a.csv.pgp", "--encrypt-to", "earlier.asc"],
    ):
        assert shop.list_refusal_codes(*options, to=name) == ["destination_not_allowed"]
    assert not list(Path("out").iterdir())
    shop.export("--encrypt-to", "comity/key.asc", to="out/b.csv.pgp")
    send(shop)
    assert keyring.decrypt("out/a.csv.pgp") == keyring.decrypt("out/b.csv.pgp")


def test_name_must_say_whether_the_file_is_encrypted(shop, keyring, fingerprint):
    shop.start()
    Path("key.asc").write_bytes(keyring.export(fingerprint))
    for name, *options in (["a.pgp"], ["a.csv.GPG"], ["a.csv.asc"], ["a.csv", "--encrypt-to", "key.asc"]):
        assert shop.list_refusal_codes(*options, to=name) == ["destination_not_allowed"]
        assert not Path(name).exists()


def test_revoked_or_replaced_key_stops_the_feed_until_a_valid_one_is_published(shop, keyring, fingerprint):
    old = keyring.create_key()
    publish(shop, keyring.export(old))
    publish(shop, keyring.export(old) + keyring.read_revocation(old), status=2)
    assert send(shop, status=1)["error"]["code"] == "export_not_sendable"
    publish(shop, keyring.export(keyring.create_key(-1)), status=2)
    publish(shop, keyring.export(fingerprint), status=2, options=())
    assert send(shop, status=1)["error"]["code"] == "export_not_sendable"
    assert not list(Path("out").iterdir())
    publish(shop, keyring.export(fingerprint))
    send(shop)


def test_node_warns_30_days_before_a_key_expires(shop, keyring):
    publish(shop, keyring.export(keyring.create_key(32)))
    assert not list_key_problems(shop)
    expiring = keyring.export(keyring.create_key(subkeys=(29,)))
    publish(shop, expiring)
    assert list_key_problems(shop) == ["rx"]
    send(shop)
    publish(shop, expiring, more=f"until = {time.strftime('%Y-%m-%d', time.gmtime(time.time() + DAY_S))}")
    assert not list_key_problems(shop)


def test_key_that_has_expired_since_it_was_published_is_refused(shop, keyring, monkeypatch):
    shop.start()
    key = openpgp.parse_public_key(keyring.export(keyring.create_key(-1)))
    Path("out").mkdir()
    feed = Feed("exports/vendor", "customers.csv", "a.csv.pgp")
    entry = RecipientEntry("rx", "Rx", "study", f"{Path('out').resolve()}/", [feed], encrypt_to=key.text)
    publish_recipients(shop.node.reader(), RecipientsRequest([replace(entry, key_details=key.details)]))
    assert list_key_problems(shop) == ["rx"]
    assert send(shop, status=1)["error"]["code"] == "export_not_sendable"

    # The node refuses the key too, even if the job's clock is behind.
    monkeypatch.setattr(command, "load_recipient_key", lambda _: key)
    assert send(shop, "--dry-run", status=1)["error"]["code"] == "export_not_sendable"
    assert not list(Path("out").iterdir())


def test_unusable_keys_are_rejected(keyring, fingerprint):
    revoked = keyring.create_key()
    keyring.run("--import", data=keyring.read_revocation(revoked))
    revoked_subkey = keyring.create_key()
    keyring.run("--command-fd=0", "--edit-key", revoked_subkey, data=b"key 1\nrevkey\ny\n0\n\ny\nsave\n")
    for data in (
        b"",
        b"-----BEGIN PGP PUBLIC KEY BLOCK-----\nnot a key\n",
        keyring.export(revoked),
        keyring.export(revoked_subkey),
        keyring.export(keyring.create_key(subkeys=())),
        keyring.export(fingerprint, keyring.create_key()),
        keyring.run("--pinentry-mode=loopback", "--export-secret-keys", fingerprint),
    ):
        with pytest.raises(ConfigError):
            openpgp.parse_public_key(data)


@pytest.mark.parametrize(
    ("days", "subkeys", "expected"),
    [(5, (None,), 5), (None, (-3, 7), 7), (9, (-3,), -3), (None, (4, None), None)],
)
def test_key_expires_with_its_primary_key_or_its_last_subkey(keyring, days, subkeys, expected):
    details = openpgp.parse_public_key(keyring.export(keyring.create_key(days, subkeys))).details
    assert (round((details.expires_at - time.time()) / DAY_S) if details.expires_at else None) == expected


def test_encryption_streams_and_ignores_the_users_keyring(keyring, fingerprint, tmp_path, monkeypatch):
    key = openpgp.parse_public_key(keyring.export(fingerprint))
    (tmp_path / "gpg.conf").write_text("not-an-option\n")
    monkeypatch.setenv("GNUPGHOME", str(tmp_path))
    size = 256 * 2**20
    peak_before = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
    tracemalloc.start()
    try:
        with Path(os.devnull).open("wb") as output:
            openpgp.encrypt(key, repeat(bytes(2**20), size // 2**20), output, "a.pgp")
        assert tracemalloc.get_traced_memory()[1] < size / 32
    finally:
        tracemalloc.stop()
    # A child's peak includes its parent's memory before `exec`.
    limit = max(peak_before, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
    assert resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss <= limit
    assert [path.name for path in tmp_path.iterdir()] == ["gpg.conf"]


def test_failure_of_gpg_or_of_the_stream_is_raised(keyring, tmp_path, monkeypatch):
    def read_chunks():
        yield b"rows"
        raise KeyError

    valid = openpgp.parse_public_key(keyring.export(keyring.create_key()))
    expired = openpgp.parse_public_key(keyring.export(keyring.create_key(-1)))
    with (tmp_path / "a.pgp").open("wb") as output:
        with pytest.raises(KeyError):
            openpgp.encrypt(valid, read_chunks(), output, "a.pgp")
        with pytest.raises(ConfigError):
            openpgp.encrypt(expired, repeat(bytes(2**20), 4), output, "a.pgp")
        monkeypatch.setenv("PATH", str(tmp_path))
        with pytest.raises(ConfigError):
            openpgp.encrypt(valid, [b"rows"], output, "a.pgp")
