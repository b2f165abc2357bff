"""Tests the log's signed notes, checkpoints, cosignatures, and origins.

Each has exactly one valid encoding, and changed bytes never verify as different content.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from comity.attestation.logs.notes import (
    COSIGNATURE_KEY_TYPE,
    SIGNATURE_KEY_TYPE,
    SignatureLine,
    SignedNote,
    Verifier,
    cosign,
    parse_checkpoint,
    parse_note,
    parse_verifier,
    sign_note,
    to_base64,
)
from comity.attestation.logs.origins import build_log_origin, is_origin_in_coalition, verify_checkpoint
from comity.attestation.logs.witness import AddCheckpointRequest, parse_add_checkpoint_request
from comity.protocol.bodies.governance import PublicKey
from comity.protocol.errors import DecodeError
from comity.protocol.limits import INT_MAX, NAME_BYTES_MAX, NOTE_BYTES_MAX, NOTE_LINES_MAX
from merkle_reference import (
    COALITION,
    KEY,
    MEMBER,
    ORIGIN,
    OTHER_KEY,
    build_node_certificate,
    build_signed_checkpoint,
    flip_bit,
    generate_record_ids,
)

(ROOT,) = generate_record_ids(1)
SIGNED = build_signed_checkpoint(7, ROOT)
LOG = Verifier(ORIGIN, SIGNATURE_KEY_TYPE, KEY.public_key)
WITNESS = Verifier("witness.example", COSIGNATURE_KEY_TYPE, OTHER_KEY.public_key)
TIMESTAMP = 1_800_000_000
LINE = cosign(SIGNED.note, WITNESS.name, OTHER_KEY, TIMESTAMP)
NOTE = SIGNED.note.with_signatures(LINE)
PIECES = [text.encode() for text in ("", *"\n\r\t\0 +=/-0A—\x85\u2028٣", "\n\n", "9" * 20)] + [b"\xff"]


def generate_mutations(data, count):
    """The bytes with up to three ranges replaced, removed or repeated."""
    rng = Random(data)
    for _ in range(count):
        changed = data
        for _ in range(rng.choice((1, 1, 2, 3))):
            offset = rng.randrange(len(changed) + 1)
            width = rng.choice((0, 1, 1, 4, 45))
            piece = rng.choice([*PIECES, rng.randbytes(1), changed[offset : offset + width] * 2])
            changed = changed[:offset] + piece + changed[offset + width :]
        yield changed


@pytest.mark.parametrize(
    ("data", "round_trip"),
    [
        (NOTE.to_bytes(), lambda data: parse_note(data).to_bytes()),
        (
            AddCheckpointRequest(3, tuple(generate_record_ids(3)), b"note").to_bytes(),
            lambda data: parse_add_checkpoint_request(data).to_bytes(),
        ),
        (str(WITNESS).encode(), lambda data: str(parse_verifier(as_text(data))).encode()),
    ],
    ids=["note", "request", "verifier"],
)
def test_mutated_input_is_rejected_or_round_trips_exactly(data, round_trip, thorough):
    results = Counter()
    for changed in (data, *generate_mutations(data, 500_000 if thorough else 3_000)):
        try:
            results[round_trip(changed) == changed] += 1
        except DecodeError:
            results["refused"] += 1
    assert set(results) == {True, "refused"}


def as_text(data):
    return data.decode(errors="surrogateescape")


def test_mutated_note_never_yields_different_checkpoint_or_timestamp(thorough):
    checkpoints = set()
    times = set()
    for changed in generate_mutations(NOTE.to_bytes(), 200_000 if thorough else 2_000):
        checkpoints.add(checkpoint := verify_checkpoint(changed, [build_node_certificate()]))
        if checkpoint is not None:
            times.add(parse_note(changed).find_valid_cosignature(WITNESS))
    assert (checkpoints, times) == ({None, SIGNED}, {None, (TIMESTAMP, LINE)})


@pytest.mark.parametrize(
    "text",
    ["o\n{root}\n", "\n7\n{root}\n", "o\n7\nAAAA\n", "o\n7\n{root}\n\nmore\n", "o\n7\n{root} \n"]
    + [f"o\n{size}\n{{root}}\n" for size in ("07", "+7", "-7", "7 ", "", "\u0667", "1_0", INT_MAX + 1)],
)
def test_rejects_malformed_checkpoint(text):
    with pytest.raises(DecodeError):
        parse_checkpoint(SignedNote(text.format(root=to_base64(ROOT)), ()))


def test_note_enforces_size_limits_but_fits_16_large_signatures():
    many_lines = [
        SignatureLine(f"witness-{number}.example", bytes(4), b"x") for number in range(NOTE_LINES_MAX)
    ]
    full = NOTE.with_signatures(LINE, *many_lines)
    assert parse_note(full.to_bytes()).lines == (*NOTE.lines, *many_lines[:-2])
    large = NOTE.with_signatures(*(replace(line, signature=bytes(8 + 2_420)) for line in many_lines[:16]))
    assert parse_note(large.to_bytes()) == large
    for oversized_note in (
        SignedNote(NOTE.text, (*full.lines, LINE)),
        SignedNote("x" * NOTE_BYTES_MAX + "\n", NOTE.lines),
    ):
        with pytest.raises(DecodeError, match="at most"):
            parse_note(oversized_note.to_bytes())


def test_only_first_signature_line_per_key_counts():
    corrupted_lines = tuple(replace(line, signature=flip_bit(line.signature, -1)) for line in NOTE.lines)
    before = SignedNote(NOTE.text, corrupted_lines + NOTE.lines)
    after = SignedNote(NOTE.text, NOTE.lines + corrupted_lines)
    assert (before.is_signed_by(LOG), before.find_valid_cosignature(WITNESS)) == (False, None)
    assert (after.is_signed_by(LOG), after.find_valid_cosignature(WITNESS)) == (True, (TIMESTAMP, LINE))


def test_a_key_verifies_only_signatures_of_its_type():
    signs = replace(WITNESS, type=SIGNATURE_KEY_TYPE)
    cosigner_key = replace(LOG, type=COSIGNATURE_KEY_TYPE)
    note = SignedNote(
        NOTE.text, (replace(NOTE.lines[0], key_id=cosigner_key.id), replace(LINE, key_id=signs.id))
    )
    assert (note.is_signed_by(cosigner_key), note.find_valid_cosignature(signs)) == (False, None)


@pytest.mark.parametrize(("offset", "counts"), [(0, False), (1, True), (INT_MAX, True), (INT_MAX + 1, False)])
def test_cosignature_requires_valid_timestamp(offset, counts):
    note = SIGNED.note.with_signatures(cosign(SIGNED.note, WITNESS.name, OTHER_KEY, offset))
    assert (note.find_valid_cosignature(WITNESS) is not None) == counts


def test_rejects_small_order_verifier_key():
    identity = PublicKey(suite="ed25519", value=b"\x01" + bytes(31))
    with pytest.raises(DecodeError, match="not an Ed25519 key"):
        parse_verifier(str(replace(WITNESS, key=identity)))


def test_checkpoint_must_be_signed_by_member_and_key_of_its_origin():
    known = [
        build_node_certificate(OTHER_KEY),
        build_node_certificate(member="south.example"),
        build_node_certificate(),
    ]
    assert verify_checkpoint(NOTE.to_bytes(), known) == SIGNED
    assert verify_checkpoint(NOTE.to_bytes(), known[:2]) is None
    for invalid_note in (
        build_signed_checkpoint(7, ROOT, key=OTHER_KEY).note,
        build_signed_checkpoint(0, ROOT).note,
        build_signed_checkpoint(7, ROOT, f"{ORIGIN}/more").note,
        sign_note(f"{NOTE.text}extension\n", ORIGIN, KEY),
    ):
        assert verify_checkpoint(invalid_note.to_bytes(), known) is None


def test_longest_origin_fits_name_limit_and_verifies():
    member = ".".join(["m" * 56] * 4)
    origin = build_log_origin(member, COALITION, KEY.public_key, reset_at=10**12 - 1)
    assert len(origin) <= NAME_BYTES_MAX
    assert verify_checkpoint(
        build_signed_checkpoint(7, ROOT, origin).note.to_bytes(), [build_node_certificate(member=member)]
    )


def test_coalitions_with_same_id_prefix_have_different_log_origins():
    """A founder can search for two such ids. An honest member of both would then sign two histories of one origin."""
    similar_coalition = flip_bit(COALITION, 15)
    assert build_log_origin(MEMBER, similar_coalition, KEY.public_key) != ORIGIN
    assert (is_origin_in_coalition(ORIGIN, COALITION), is_origin_in_coalition(ORIGIN, similar_coalition)) == (
        True,
        False,
    )
