"""Tests that the field tables and examples in `docs/spec` match the code.

For each struct, the table must list every field, its type, and whether the field is required.
"""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path

import msgspec.inspect as mi
import pytest

from comity.attestation.authority.epochs import compute_fault_tolerance, compute_quorum_size
from comity.attestation.authority.signing import compute_key_id
from comity.protocol.bodies.governance import ColumnName, Suite
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Obligation,
    Outcome,
    OutcomeKind,
    Parameter,
    ParameterizedCode,
    Ranges,
    build_full_extent,
    combine_outcomes,
    supports_claim,
)
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.exchange import frames
from comity.protocol.limits import MEMBERS_MAX
from comity.protocol.serialization.encoding import CanonicalStruct, decode_value
from comity.protocol.serialization.envelope import PAYLOAD_TYPE, Header
from comity.protocol.serialization.identifiers import (
    AssetId,
    AssetPattern,
    ClassName,
    Code,
    Digest,
    Int,
    MemberId,
    Natural,
    PartsPerMillion,
    Realm,
    Recipient,
    ShortText,
    SpiffeId,
    Timestamp,
)
from sample_records import NORTH, build_sample_records, derive_sample_key
from strategies import list_protocol_structs

SPEC = Path(__file__).parents[2] / "docs" / "spec"
PAGES = (
    "record",
    "outcome",
    "governance",
    "execution",
    "accountability",
    "sealing",
    "sharing",
    "recognition",
    "pooling",
    "proofs",
)
TYPE_NAMES = {
    MemberId: "member",
    Recipient: "recipient",
    SpiffeId: "SPIFFE id",
    AssetId: "asset",
    AssetPattern: "pattern",
    ClassName: "class",
    Realm: "realm",
    Code: "code",
    Suite: "suite",
    Timestamp: "time",
    Natural: "natural",
    PartsPerMillion: "ppm",
    Int: "integer",
    Ranges: "ranges",
    OutcomeKind: "mode",
    Digest: "digest",
    ColumnName: "column",
    ShortText: "short text",
    Parameter: "parameter",
}
"""The types of docs/spec/names.md section 6, by their Python types."""
_NAMES = {repr(mi.type_info(kind)): name for kind, name in TYPE_NAMES.items()}

HEAD = "| Field | Type | Required | Meaning |\n|---|---|---|---|\n"
# As wide as a digest, and none.
NOT_DIGESTS = {"salt", "transport_key", "nonce"}
# `ParameterizedCode` is written by its three kinds; the others have tables of their own on the pages named.
ELSEWHERE = {ParameterizedCode, GovernanceState}


def format_type(info: mi.Type) -> str:
    """A type as the pages write it."""
    if repr(info) in _NAMES:
        return _NAMES[repr(info)]
    match info:
        case mi.BoolType():
            return "boolean"
        case mi.IntType():
            assert info.ge is not None
            high = info.le if info.le is not None else (info.lt or 0) - 1
            return f"{info.ge:,} to {high:,}"
        case mi.StrType():
            return f"text{format_bounds(info.min_length, info.max_length)}"
        case mi.BytesType():
            return f"bytes{format_bounds(info.min_length, info.max_length)}"
        case mi.LiteralType():
            return " or ".join(f"`{value}`" for value in info.values)
        case mi.VarTupleType():
            return f"array of {format_type(info.item_type)}{format_bounds(info.min_length, info.max_length)}"
        case mi.DictType():
            kinds = f"{format_type(info.key_type)} to {format_type(info.value_type)}"
            return f"map of {kinds}{format_bounds(info.min_length, info.max_length)}"
        case mi.StructType():
            return f"`{info.cls.__name__}`"
        case mi.UnionType():
            return " or ".join(format_type(part) for part in info.types if not isinstance(part, mi.NoneType))
        case _:
            raise AssertionError(info)


def format_bounds(low: int | None, high: int | None) -> str:
    if high is None:
        return f", at least {low:,}" if low else ""
    if low == high:
        return f", {high:,}"
    return f", {low:,} to {high:,}" if low else f", at most {high:,}"


def list_field_rows(struct: type[CanonicalStruct]) -> list[tuple[str, str, str]]:
    """Field, type and whether it is required, the required ones first as the form has them."""
    info = mi.type_info(struct)
    assert isinstance(info, mi.StructType)
    rows: list[tuple[str, str, str]] = []
    for field in info.fields:
        kind = "32 bytes" if field.name in NOT_DIGESTS else format_type(field.type)
        rows.append((f"`{field.encode_name}`", kind, "yes" if field.required else "no"))
    return rows


def iter_tables() -> Iterator[tuple[str, str, list[tuple[str, str, str]]]]:
    """Page, form and the first three columns of its table."""
    for page in PAGES:
        text = (SPEC / f"{page}.md").read_text(encoding="utf-8")
        for section in re.split(r"^##", text, flags=re.MULTILINE)[1:]:
            heading = section.partition("\n")[0]
            for name in re.findall(r"`([A-Z][A-Za-z]*)`", heading):
                table = section.partition(HEAD)[2].partition("\n\n")[0]
                rows = [
                    tuple(cell.strip() for cell in line.strip("|").split("|")) for line in table.splitlines()
                ]
                assert all(len(row) == 4 and row[3] for row in rows), f"{page}.md: {name}"
                yield page, name, [(row[0], row[1], row[2]) for row in rows]


def list_record_structs() -> list[type[CanonicalStruct]]:
    """The forms of which records are made: not the bundle's, which is on its own page, and not those of nodes."""
    others = (
        frames.__name__,
        "comity.protocol.exchange.notices",
        "comity.protocol.decision_inputs.extracts",
        "comity.protocol.decision_inputs.evidence",
        "comity.protocol.exchange.bundle",
        "comity.protocol.exchange.file_ranges",
    )
    excluded_structs = {struct for struct in list_protocol_structs() if struct.__module__ in others}
    return [struct for struct in list_protocol_structs() if struct not in excluded_structs | ELSEWHERE]


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize("struct", list_record_structs(), ids=lambda struct: struct.__name__)
def test_struct_fields_match_specification_table(struct: type[CanonicalStruct]) -> None:
    matching_tables = [rows for _, name, rows in iter_tables() if name == struct.__name__]
    assert matching_tables == [list_field_rows(struct)]


def test_specification_has_no_table_for_unknown_struct() -> None:
    known = {struct.__name__ for struct in list_record_structs()}
    assert [name for _, name, _ in iter_tables() if name not in known] == []


def test_expected_rows_include_field_type_and_required_flag() -> None:
    rows = list_field_rows(Header)
    assert ("`at`", "time", "yes") in rows
    assert ("`scopes`", "array of digest, at most 16", "no") in rows
    assert ("`name`", "short text", "no") in rows


# Examples


def read_code_blocks(page: str) -> list[str]:
    """The indented blocks of a page, without their indentation."""
    text = (SPEC / f"{page}.md").read_text(encoding="utf-8")
    blocks = re.findall(r"(?:^    \S.*\n(?:^    .*\n)*)", text, flags=re.MULTILINE)
    return [textwrap.dedent(block) for block in blocks]


def test_encoding_example_decodes_to_documented_value() -> None:
    hex_matches = [
        re.match(r"(?:[0-9a-f]{2} ?)+(?= )", line.strip())
        for line in read_code_blocks("encoding")[0].splitlines()
    ]
    data = bytes.fromhex("".join(match[0] for match in hex_matches if match))
    assert decode_value(data, 100) == {"code": "tier", "parameters": {"at_least": 1}}
    text = (SPEC / "encoding.md").read_text(encoding="utf-8")
    assert f"these {len(data)} bytes" in text
    for other in (b"\xd9\x04tier", b"\xcc\x01"):
        assert other.hex(" ") in text


def test_record_example_matches_golden_record() -> None:
    record = build_sample_records()["revocation"]
    text = (SPEC / "record.md").read_text(encoding="utf-8")
    expected_values = [
        record.id,
        record.header.body.digest,
        record.header.coalition,
        record.header.key,
        *record.header.subject,
    ]
    assert [d.hex() for d in expected_values if d is not None and f"{d.hex()[:8]}..." not in text] == []
    assert f"DSSEv1 40 {PAYLOAD_TYPE} {len(record.header_bytes)} " in text
    assert f"{len(record.body_bytes or b'')} bytes" in text


def test_key_example_matches_golden_key() -> None:
    public = derive_sample_key(NORTH).public_key
    block = read_code_blocks("signatures")[0]
    assert [line.split()[1] for line in block.splitlines()] == [
        "ed25519",
        public.value.hex(),
        compute_key_id(public).hex(),
    ]


def test_quorum_table_matches_code() -> None:
    text = (SPEC / "epochs.md").read_text(encoding="utf-8")
    table_rows = re.findall(r"^\| ([nfq]) \| ([0-9 |]+) \|$", text, re.MULTILINE)
    rows = {name: [int(cell) for cell in cells.split(" | ")] for name, cells in table_rows}
    assert rows["n"] == list(range(1, MEMBERS_MAX + 1))
    assert rows["f"] == [compute_fault_tolerance(n) for n in rows["n"]]
    assert rows["q"] == [compute_quorum_size(n) for n in rows["n"]]


def test_meet_example_matches_code() -> None:
    full = build_full_extent(1, 5)
    obligation = Obligation(code="min_group_rows", parameters={"column": "inst", "rows": 5})
    partial_extent = Extent(items=((0, 0),), columns=((1, 2), (4, 4)))
    left = Outcome(mode=OutcomeKind.RESTRICT, extent=partial_extent, causes=(Cause(code="quasi_identifier"),))
    right = Outcome(
        mode=OutcomeKind.RESTRICT, extent=full, causes=(Cause(code="small_group"),), obligations=(obligation,)
    )
    combined_outcome = combine_outcomes(left, right, full)
    assert combined_outcome.extent == partial_extent
    assert [cause.code for cause in combined_outcome.causes] == ["small_group", "quasi_identifier"]
    assert combined_outcome.obligations == (obligation,)
    time_outcome = Outcome(
        mode=OutcomeKind.RESTRICT, extent=Extent(((0, 0),), ((1, 1),)), obligations=(obligation,)
    )
    assert supports_claim(combined_outcome, time_outcome)
    age_outcome = Outcome(
        mode=OutcomeKind.RESTRICT, extent=Extent(((0, 0),), ((3, 3),)), obligations=(obligation,)
    )
    unobligated_outcome = Outcome(mode=OutcomeKind.RESTRICT, extent=partial_extent)
    all_of_it = Outcome(mode=OutcomeKind.EXECUTE, extent=partial_extent, obligations=(obligation,))
    assert [
        supports_claim(combined_outcome, claim) for claim in (age_outcome, unobligated_outcome, all_of_it)
    ] == [False, False, False]
