"""Tests that Comity and the independent reader agree on which columns a claim allows.

The rule is specified in `lineage.md`, section 3, row 11.
"""

from importlib import import_module
from pathlib import Path

import pytest
from msgspec.structs import replace

from comity.attestation.evaluation.claims import PermittedGroup
from comity.protocol.bodies.outcome import Extent, Obligation
from comity.protocol.decision_inputs.column_classes import (
    ClassifiedColumns,
    compute_exemption_key,
    compute_policy_column_key,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from sample_records import build_sample_records

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(str(Path(__file__).parent))
    reader = import_module("reader")

NAMES = ["WARD", "email", "has_email", "ward"]


@pytest.mark.parametrize(
    ("listed", "columns", "other_class", "allowed"),
    [
        (True, ("ward", "email"), "born", ["WARD", "ward"]),
        (True, (), "born", []),
        (False, ("ward", "email"), "born", ["ward"]),
        (False, (), "born", ["WARD", "has_email", "ward"]),
        (False, (), "*email", ["WARD", "ward"]),
    ],
)
def test_both_readers_agree_on_allowlists_and_exempting_keys(listed, columns, other_class, allowed):
    group = replace(decode_body(build_sample_records()["intent"]).classes[0], listed=listed, columns=columns)
    personal = [
        compute_policy_column_key("email"),
        compute_policy_column_key("has_email"),
        compute_exemption_key(group.asset, "has_email"),
    ]
    entries = (
        ClassifiedColumns("other", keys=compute_policy_column_key(other_class)),
        ClassifiedColumns("personal", keys=b"".join(sorted(personal))),
    )
    claim = decode_body(build_sample_records()["permit"]).claims[0]
    claim = replace(
        claim,
        extent=Extent(((0, 0),), ((0, 0),)),
        state=replace(claim.state, column_classes=entries),
        obligations=tuple(
            Obligation(code="without_class", parameters={"class": entry.column_class}) for entry in entries
        ),
    )
    assert [
        name for name in NAMES if not PermittedGroup(group, claim).find_disallowed_columns([name])
    ] == allowed
    decoded_structs = reader.decode(encode(group)), reader.decode(encode(claim))
    assert [name for name in NAMES if reader.is_allowed(name, *decoded_structs)] == allowed
