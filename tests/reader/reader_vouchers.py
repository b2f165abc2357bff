"""Check the vouchers behind the permits of a verified bundle, by docs/spec/recognition.md sections 3 and 4.

It evaluates no policy, and of the adverse records it weighs only later epochs of a recognised coalition.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from reader import Bundle, find_carriers, find_covering_claim, index_terms, list_relied_ids
from reader_forms import Bad, encode, strip_unknown_fields
from reader_records import (
    Key,
    Record,
    check_epoch,
    collect_member_keys,
    compute_quorum,
    ensure,
    read_body,
    read_record,
    verify_record,
)

VOUCHER_S = 86_400
Fields = dict[str, Any]
Covered = dict[tuple[str, bytes, bytes], tuple[str, ...]]
"""The signers by carrier, coalition and entry."""
Vouching = tuple[str, bytes, tuple[str, ...]]
"""An asset, the coalition that vouched for a crossing into it, and the members that signed."""


def compute_digest(domain: str, **fields: Any) -> bytes:
    return hashlib.sha256(encode({"domain": f"comity {domain} v1", **fields})).digest()


# Section 3 ------------------------------------------------------------------------------------------------


def collect_recognitions(bundle: Bundle, epoch: Record, t: int) -> dict[bytes, Fields]:
    policies = {r.header["body"]["digest"]: r for r in bundle.records.values() if r.kind == "policy"}
    first: dict[bytes, Fields] = {}
    for policy in epoch.body["policies"]:
        for entry in policies[policy].body.get("recognises", []):
            first.setdefault(entry["coalition"], entry)
    return {coalition: entry for coalition, entry in first.items() if not 0 < entry.get("not_after", 0) <= t}


def verify_carried_chain(carried_records: list[Record]) -> list[Record]:
    chain: list[Record] = []
    for record in carried_records:
        ensure(record.kind == "recognised_epoch", "epoch_missing")
        epoch = read_body(read_record(record.body["epoch"]))
        ensure(epoch.kind == "epoch", "epoch_wrong")
        commits = record.body.get("commits", []) if chain else []
        check_epoch(epoch, chain, [read_record(commit) for commit in commits])
        chain.append(epoch)
    return chain


def verify_signature_author(signature: Fields, statement: Fields, epoch: Record) -> tuple[str, bytes]:
    """The member and key of a sound word."""
    certificate = read_record(signature["certificate"])
    observation = read_record(signature["observation"])
    ensure((certificate.kind, observation.kind) == ("node_certificate", "observation"), "word_wrong")
    ensure(
        certificate.header["coalition"] == observation.header["coalition"] == statement["coalition"],
        "word_foreign",
    )
    keys: dict[bytes, Key] = {}
    verify_record(certificate, collect_member_keys(epoch), keys)
    observation = verify_record(observation, {}, keys)
    expected_subject = [
        compute_digest("voucher", statement=strip_unknown_fields("VoucherStatement", statement))
    ]
    stated_fields = (
        observation.header["outcome"],
        observation.body["claim"],
        observation.header.get("subject"),
    )
    ensure(stated_fields == ("observed", "vouched", expected_subject), "word_wrong")
    key = keys[certificate.id]
    timestamp = observation.header["at"]
    ensure(
        key.begin <= timestamp < key.end and statement["not_after"] <= timestamp + VOUCHER_S, "word_untimely"
    )
    return observation.author


def verify_voucher_signers(
    bundle: Bundle, voucher: Record, recognitions: dict[bytes, Fields], t: int
) -> tuple[str, ...]:
    """The signers of a voucher that counts; else `Bad`, with a reason in this file's own words."""
    statement = voucher.body["statement"]
    ensure(statement["coalition"] in recognitions, "not_recognised")
    ensure(statement["to"] == bundle.coalition, "for_another_coalition")
    ensure(statement["carrier"] == voucher.header["member"], "for_another_carrier")
    ensure(t < statement["not_after"], "ended")
    chain = verify_carried_chain([bundle.records[i] for i in voucher.body["epochs"]])
    ensure((chain[0].id, chain[-1].id) == (statement["coalition"], statement["epoch"]), "chain_other")
    ensure(recognitions[statement["coalition"]]["epoch"] in {epoch.id for epoch in chain}, "pin_missed")
    members, keys = zip(
        *(verify_signature_author(signature, statement, chain[-1]) for signature in voucher.body["words"]),
        strict=True,
    )
    ensure(len(set(members)) == len(set(keys)) == len(members), "word_twice")
    ensure(len(members) >= compute_quorum(chain[-1]), "words_few")
    return tuple(sorted(members))


def is_superseded(bundle: Bundle, voucher: Record, adverse: list[Record], t: int) -> bool:
    """Section 3.1."""
    for record in adverse:
        if voucher.body["statement"]["epoch"] in record.header.get("subject", []):
            with suppress(Bad):
                if (
                    verify_carried_chain([*(bundle.records[i] for i in voucher.body["epochs"]), record])[
                        -1
                    ].body["started"]
                    <= t
                ):
                    return True
    return False


def find_covered_keys(
    bundle: Bundle, permit: Record, recognitions: dict[bytes, Fields]
) -> tuple[Covered, list[str]]:
    """The keys that the ask's vouchers cover, and why the other vouchers do not count."""
    t = permit.body["t"]
    relied_ids = sorted(set(list_relied_ids(bundle, bundle.records[permit.body["ask"]])))
    adverse_ids = [i for vote in permit.body["votes"] for i in bundle.records[vote].body.get("adverse", [])]
    adverse = [record for i in relied_ids + adverse_ids if (record := bundle.find(i, "recognised_epoch"))]
    covered: Covered = {}
    remaining_keys = set()
    reasons = []
    vouchers = filter(None, (bundle.find(i, "voucher") for i in relied_ids))
    for voucher in sorted(vouchers, key=lambda voucher: (voucher.body["statement"]["not_after"], voucher.id)):
        try:
            signers = verify_voucher_signers(bundle, voucher, recognitions, t)
        except Bad as error:
            reasons.append(error.reason)
            continue
        statement = voucher.body["statement"]
        keys = {
            (statement["carrier"], statement["coalition"], entry): signers for entry in statement["entries"]
        }
        covered |= keys
        remaining_keys |= set() if is_superseded(bundle, voucher, adverse, t) else set(keys)
    ensure(remaining_keys == set(covered), "voucher_struck", permit)
    return covered, reasons


# Section 4 ------------------------------------------------------------------------------------------------


def build_placeholder_owner(recognition: Fields) -> str:
    label = "-".join(re.findall("[A-Za-z0-9]+", recognition["name"])).lower()[:32].rstrip("-")
    return ".".join(filter(None, (label, recognition["coalition"].hex()[:16], "invalid")))


def split_keys(entry: Fields) -> set[bytes]:
    keys = entry.get("keys", b"")
    return {keys[offset : offset + 4] for offset in range(0, len(keys), 4)}


def check_crossing(crossing: Fields, recognition: Fields, epoch: Record, permit: Record) -> None:
    """Section 4.1."""
    state = crossing["state"]
    lower_state = crossing["vouched"]["state"]
    classes = recognition.get("classes", {})
    data = lower_state.get("data_classes", [])
    columns = lower_state.get("column_classes", [])
    ensure(
        classes.keys() >= {*data, *(entry["column_class"] for entry in columns)}, "class_untranslated", permit
    )
    owners = {build_placeholder_owner(recognition)} | set(lower_state["owners"]) & {
        m["id"] for m in epoch.body["members"]
    }
    checks = [
        (state["realm"], state["purpose"]) == (lower_state["realm"], lower_state["purpose"]),
        state["tier"] >= lower_state["tier"],
        owners <= set(state["owners"]),
        {classes[name] for name in data} <= set(state.get("data_classes", [])),
        index_terms(lower_state, "restrictions").keys() <= index_terms(state, "restrictions").keys(),
    ]
    for entry in columns:
        name = classes[entry["column_class"]]
        matching_entries = [
            class_entry
            for class_entry in state.get("column_classes", [])
            if class_entry["column_class"] == name
        ]
        listed = not {"every", "listing"} & entry.keys() and split_keys(entry) <= {
            k for e in matching_entries for k in split_keys(e)
        }
        checks.append(
            name == "plain" or listed or any("every" in class_entry for class_entry in matching_entries)
        )
    ensure(all(checks), "crossing_altered", permit)


def list_crossing_keys(intent: Record, group: Fields) -> list[tuple[str, bytes, bytes]]:
    """The keys of the crossings of a class that have `vouched`."""
    work = {"asset": group["asset"], "purpose": intent.body["purpose"]}
    return [
        (
            intent.header["member"],
            vouched["coalition"],
            compute_digest(
                "entry",
                origin=crossing["origin"],
                state=strip_unknown_fields("GovernanceState", vouched["state"]),
                **work,
            ),
        )
        for crossing in group.get("crossings", [])
        if (vouched := crossing.get("vouched"))
    ]


def iter_upstream_keys(intent: Record, asset: str) -> Iterator[tuple[str, bytes, bytes]]:
    upstream_indices: set[int] = set()
    for index, group in reversed(list(enumerate(intent.body["classes"]))):
        if group["asset"] == asset or index in upstream_indices:
            upstream_indices.update(group.get("parents", []))
            yield from list_crossing_keys(intent, group)


def compute_vouched_flags(bundle: Bundle, intent: Record, covered: Covered) -> list[bool]:
    """Section 4.2: `input_vouched` of each class."""
    flags: list[bool] = []
    for group in intent.body["classes"]:
        sources = ["vouched" in crossing for crossing in group.get("crossings", [])]
        sources += [index < len(flags) and flags[index] for index in group.get("parents", [])]
        needed = list_crossing_keys(intent, group)
        for input_id in {i for part in (group, *group["items"]) for i in part.get("inputs", [])}:
            materialization = bundle.find(input_id, "actuation")
            input_intent = materialization and bundle.find(materialization.body["intent"], "intent")
            sources.append(
                bool(materialization and input_intent and "vouched" in materialization.header["governance"])
            )
            needed += (
                iter_upstream_keys(input_intent, materialization.body["asset"])
                if materialization and input_intent
                else []
            )
        flags.append(bool(sources) and all(sources) and covered.keys() >= set(needed))
    return flags


def check_permit(bundle: Bundle, permit: Record) -> Covered:
    intent = bundle.records[permit.body["intent"]]
    epoch = bundle.epochs[permit.body["epoch"]]
    recognitions = collect_recognitions(bundle, epoch, permit.body["t"])
    covered, reasons = find_covered_keys(bundle, permit, recognitions)
    flags = compute_vouched_flags(bundle, intent, covered)
    for claim in permit.body["claims"]:
        for crossing in intent.body["classes"][claim["index"]].get("crossings", []):
            if recognition := recognitions.get(crossing.get("vouched", {}).get("coalition")):
                check_crossing(crossing, recognition, epoch, permit)
        is_flagged = "vouched" in claim["state"]
        ensure(flags[claim["index"]] or not is_flagged, min(reasons, default="not_covered"), permit)
        ensure(is_flagged or not flags[claim["index"]], "flag_missing", permit)
    return covered


def vouchings(bundle: Bundle) -> set[Vouching]:
    """Section 4.3; `Bad` where a carrying permit claims what its vouchers do not give."""
    carrier_records = [bundle.records[i] for i in sorted(find_carriers(bundle))]
    covered = {
        record.id: check_permit(bundle, record) for record in carrier_records if record.kind == "permit"
    }
    results: set[Vouching] = set()
    for materialization in (record for record in carrier_records if record.kind == "actuation"):
        permit = bundle.records[materialization.body["permit"]]
        intent = bundle.records[materialization.body["intent"]]
        claim = find_covering_claim(materialization, permit, intent)
        assert claim is not None
        keys = covered[permit.id].keys() & list_crossing_keys(intent, intent.body["classes"][claim["index"]])
        results |= {(materialization.body["asset"], key[1], covered[permit.id][key]) for key in keys}
    return results
