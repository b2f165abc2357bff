"""Tests the roots file: parsing, formatting, its fingerprint, and the errors for invalid input."""

from __future__ import annotations

import hashlib

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.attestation.bundles.roots import (
    FINGERPRINT_DIGITS,
    FINGERPRINT_DIGITS_MIN,
    Roots,
    compute_roots_fingerprint,
    format_roots,
    parse_roots,
    require_fingerprint,
)
from comity.protocol.errors import ConfigError, VerificationError
from comity.protocol.limits import INT_MAX, ROOTS_BYTES_MAX
from comity.protocol.serialization.identifiers import UNPRINTABLE_CHARS
from comity.protocol.serialization.toml_document import parse_toml
from comity.protocol.serialization.toml_values import format_utc_timestamp, quote_toml_string, to_unix_seconds

DIGESTS = st.binary(min_size=32, max_size=32)
TEXT = st.from_regex(f"[^{UNPRINTABLE_CHARS}]{{0,255}}", fullmatch=True)
ROOTS = st.builds(
    Roots,
    coalition=DIGESTS,
    epoch_number=st.integers(1, INT_MAX),
    epoch=DIGESTS,
    name=TEXT,
    made=st.integers(0, 253_402_300_799),
)
EXAMPLE = Roots(
    coalition=b"\x01" * 32,
    epoch_number=3,
    epoch=b"\x02" * 32,
    name='the "lung" coalition',
    made=1_767_225_600,
)
TEXT_OF_EXAMPLE = f"""
name = 'the "lung" coalition'
coalition = "{"01" * 32}"
epoch_number = 3
epoch = "{"02" * 32}"
made = 2026-01-01T00:00:00Z
"""


def test_parses_handwritten_roots_file() -> None:
    assert parse_roots(TEXT_OF_EXAMPLE) == EXAMPLE
    assert parse_roots(TEXT_OF_EXAMPLE.encode()) == EXAMPLE


@pytest.mark.slow
@given(ROOTS)
def test_roots_round_trip_through_text(roots: Roots) -> None:
    assert parse_roots(format_roots(roots)) == roots


def test_fingerprint_is_digest_of_canonical_encoding() -> None:
    value = {
        "coalition": b"\x01" * 32,
        "epoch": b"\x02" * 32,
        "epoch_number": 3,
        "made": 1_767_225_600,
        "name": 'the "lung" coalition',
    }
    assert compute_roots_fingerprint(EXAMPLE) == hashlib.sha256(msgpack.packb(value)).digest()
    assert compute_roots_fingerprint(EXAMPLE).hex() in format_roots(EXAMPLE)


@pytest.mark.slow
@given(ROOTS, ROOTS)
def test_fingerprints_are_equal_only_for_equal_roots(left: Roots, right: Roots) -> None:
    assert (left == right) == (compute_roots_fingerprint(left) == compute_roots_fingerprint(right))


@pytest.mark.parametrize(
    ("line", "key", "allowed"),
    [
        ("name = 7", "name", "a string"),
        (f'name = "{"x" * 256}"', "name", "255"),
        (f'coalition = "{"01" * 31}"', "coalition", "64 lowercase hex digits"),
        (f'coalition = "{"0A" * 32}"', "coalition", "lowercase"),
        (f'coalition = "{"0 1 " * 16}"', "coalition", "64 lowercase hex digits"),
        (f'coalition = "{"zz" * 32}"', "coalition", "64 lowercase hex digits"),
        ("coalition = 1", "coalition", "64 lowercase hex digits"),
        ("epoch_number = -1", "epoch_number", "non-negative integer"),
        ("epoch_number = true", "epoch_number", "non-negative integer"),
        ("epoch_number = 3.0", "epoch_number", "non-negative integer"),
        ("epoch_number = 9223372036854775808", "epoch_number", "non-negative integer"),
        ("epoch_number = 0", "epoch", "genesis"),
        ("epoch = []", "epoch", "64 lowercase hex digits"),
        ("made = 2026-01-01T00:00:00", "made", "UTC"),
        ("made = 2026-01-01T00:00:00+01:00", "made", "UTC"),
        ("made = 2026-01-01T00:00:00.5Z", "made", "whole seconds"),
        ("made = 1969-12-31T23:59:59Z", "made", "UTC"),
        ("made = 2026-01-01", "made", "UTC"),
        ("made = 1767225600", "made", "UTC"),
    ],
)
def test_invalid_value_error_reports_key_and_allowed_values(line: str, key: str, allowed: str) -> None:
    changed = line.split(" ", maxsplit=1)[0]
    text = "\n".join(
        line if other_line.startswith(f"{changed} ") else other_line
        for other_line in TEXT_OF_EXAMPLE.splitlines()
    )
    with pytest.raises(ConfigError, match=rf"^my roots:\d+: {key}: .*{allowed}"):
        parse_roots(text, "my roots")


@pytest.mark.parametrize("key", ["name", "coalition", "epoch_number", "epoch", "made"])
def test_error_reports_missing_key(key: str) -> None:
    text = "\n".join(line for line in TEXT_OF_EXAMPLE.splitlines() if not line.startswith(f"{key} "))
    with pytest.raises(ConfigError, match=f"roots.toml: {key}: required key is missing"):
        parse_roots(text)


def test_rejects_unknown_key() -> None:
    with pytest.raises(ConfigError, match="witness: unknown key"):
        parse_roots(TEXT_OF_EXAMPLE + 'witness = "x"')


@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize(
    "malicious_input",
    [
        "x" * (ROOTS_BYTES_MAX + 1),
        "ä" * (ROOTS_BYTES_MAX // 2 + 1),
        b"name = '\xff'",
        "name = '\ud800'",
        "a = " + "[" * 30_000,
        "a = " + "9" * 5_000,
        "a = 2026-99-99T00:00:00Z",
        "a." * 5_000 + "a = 1",
        "name = 'x'\nname = 'y'",
        "[name]\n[name]",
        "\0",
    ],
)
def test_malicious_input_raises_config_error(malicious_input: str | bytes) -> None:
    with pytest.raises(ConfigError, match=r"roots.toml:"):
        parse_roots(malicious_input)


@pytest.mark.slow
@given(st.one_of(st.text(max_size=300), st.binary(max_size=300)))
def test_random_input_raises_config_error(text: str | bytes) -> None:
    with pytest.raises(ConfigError):
        parse_roots(text)


@pytest.mark.slow
@given(st.text(st.characters(codec="utf-8")))
def test_quoted_string_round_trips_through_toml(text: str) -> None:
    assert parse_toml(f"a = {quote_toml_string(text)}", 10_000, "x").values == {"a": text}


@pytest.mark.slow
@given(st.integers(0, 253_402_300_799))
def test_date_round_trips_through_toml(seconds: int) -> None:
    assert (
        to_unix_seconds(parse_toml(f"a = {format_utc_timestamp(seconds)}", 100, "x").values["a"]) == seconds
    )


def test_fingerprint_check_requires_at_least_half_of_digits() -> None:
    """Whoever may choose roots finds some with any short beginning: 128 bits are compared at least."""
    fingerprint = compute_roots_fingerprint(EXAMPLE).hex()
    for candidate in (
        fingerprint,
        fingerprint.upper(),
        f" {fingerprint[:32]} {fingerprint[32:]}\n",
        fingerprint[:FINGERPRINT_DIGITS_MIN],
    ):
        require_fingerprint(candidate, EXAMPLE)
    for candidate in (
        "",
        " ",
        fingerprint[0],
        fingerprint[: FINGERPRINT_DIGITS_MIN - 1],
        fingerprint + "0",
        f"{fingerprint[:-1]}g",
        "é" * FINGERPRINT_DIGITS,
    ):
        with pytest.raises(ConfigError, match="Invalid fingerprint"):
            require_fingerprint(candidate, EXAMPLE)
    other = format(int(fingerprint[0], 16) ^ 1, "x") + fingerprint[1:]
    for candidate in (other, other[:FINGERPRINT_DIGITS_MIN], fingerprint[1:]):
        with pytest.raises(VerificationError, match="does not match the one you provided"):
            require_fingerprint(candidate, EXAMPLE)


@pytest.mark.parametrize(
    ("text", "expected_message"),
    [
        ('name = "x"\nmembers = []\ncoalition = "ab"\nepoch_number = 0\nepoch = "ab"\n', "a coalition file"),
        ("[records]\nepoch = []\n", "a coalition file"),
        ("organization_key = 1\n", "a node card"),
        ("[[classes]]\n", "a taxonomy file"),
        ('rules = "policy.cedar"\n', "a policy file"),
        ('listen = "x"\n', "a node settings file"),
    ],
)
def test_error_identifies_wrong_file_type(text: str, expected_message: str) -> None:
    with pytest.raises(ConfigError, match=f"my roots: expected a roots file, but this is {expected_message}"):
        parse_roots(text, "my roots")


def test_rejects_non_utf8_file() -> None:
    with pytest.raises(ConfigError, match="Expected a roots file: my roots:1: the file is not valid UTF-8"):
        parse_roots(b"\xff\x00", "my roots")
