"""Check the vouchers behind the permits of a verified bundle, by docs/spec/recognition.md sections 3 and 4.

It evaluates no policy, and of the adverse records it weighs only later epochs of a recognised coalition.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from reader import Bundle, carriers, covering_claim, relied_on, terms
from reader_forms import Bad, encode, known
from reader_records import (
    Key,
    Record,
    check_epoch,
    need,
    own_keys,
    quorum,
    read_body,
    read_record,
    verify_record,
)

VOUCHER_S = 86_400
Form = dict[str, Any]
Covered = dict[tuple[str, bytes, bytes], tuple[str, ...]]
"""The signers by carrier, coalition and entry."""
Vouching = tuple[str, bytes, tuple[str, ...]]
"""An asset, the coalition that vouched for a crossing into it, and the members that signed."""


def digest_of(domain: str, **fields: Any) -> bytes:
    return hashlib.sha256(encode({"domain": f"comity {domain} v1", **fields})).digest()


# Section 3 ------------------------------------------------------------------------------------------------


def recognitions(bundle: Bundle, epoch: Record, t: int) -> dict[bytes, Form]:
    policies = {r.header["body"]["digest"]: r for r in bundle.records.values() if r.kind == "policy"}
    first: dict[bytes, Form] = {}
    for policy in epoch.body["policies"]:
        for entry in policies[policy].body.get("recognises", []):
            first.setdefault(entry["coalition"], entry)
    return {coalition: entry for coalition, entry in first.items() if not 0 < entry.get("not_after", 0) <= t}


def chain_of(carried: list[Record]) -> list[Record]:
    chain: list[Record] = []
    for record in carried:
        need(record.kind == "recognised_epoch", "epoch_missing")
        epoch = read_body(read_record(record.body["epoch"]))
        need(epoch.kind == "epoch", "epoch_wrong")
        commits = record.body.get("commits", []) if chain else []
        check_epoch(epoch, chain, [read_record(commit) for commit in commits])
        chain.append(epoch)
    return chain


def author_of(word: Form, statement: Form, epoch: Record) -> tuple[str, bytes]:
    """The member and key of a sound word."""
    certificate = read_record(word["certificate"])
    said = read_record(word["observation"])
    need((certificate.kind, said.kind) == ("node_certificate", "observation"), "word_wrong")
    need(
        certificate.header["coalition"] == said.header["coalition"] == statement["coalition"], "word_foreign"
    )
    keys: dict[bytes, Key] = {}
    verify_record(certificate, own_keys(epoch), keys)
    said = verify_record(said, {}, keys)
    meant = [digest_of("voucher", statement=known("VoucherStatement", statement))]
    stated = said.header["outcome"], said.body["claim"], said.header.get("subject")
    need(stated == ("observed", "vouched", meant), "word_wrong")
    key = keys[certificate.id]
    at = said.header["at"]
    need(key.begin <= at < key.end and statement["not_after"] <= at + VOUCHER_S, "word_untimely")
    return said.author


def signers_of(bundle: Bundle, voucher: Record, recognised: dict[bytes, Form], t: int) -> tuple[str, ...]:
    """The signers of a voucher that counts; else `Bad`, with a reason in this file's own words."""
    statement = voucher.body["statement"]
    need(statement["coalition"] in recognised, "not_recognised")
    need(statement["to"] == bundle.coalition, "for_another_coalition")
    need(statement["carrier"] == voucher.header["member"], "for_another_carrier")
    need(t < statement["not_after"], "ended")
    chain = chain_of([bundle.records[i] for i in voucher.body["epochs"]])
    need((chain[0].id, chain[-1].id) == (statement["coalition"], statement["epoch"]), "chain_other")
    need(recognised[statement["coalition"]]["epoch"] in {epoch.id for epoch in chain}, "pin_missed")
    members, keys = zip(*(author_of(w, statement, chain[-1]) for w in voucher.body["words"]), strict=True)
    need(len(set(members)) == len(set(keys)) == len(members), "word_twice")
    need(len(members) >= quorum(chain[-1]), "words_few")
    return tuple(sorted(members))


def is_superseded(bundle: Bundle, voucher: Record, adverse: list[Record], t: int) -> bool:
    """Section 3.1."""
    for record in adverse:
        if voucher.body["statement"]["epoch"] in record.header.get("subject", []):
            with suppress(Bad):
                if (
                    chain_of([*(bundle.records[i] for i in voucher.body["epochs"]), record])[-1].body[
                        "started"
                    ]
                    <= t
                ):
                    return True
    return False


def covered_under(bundle: Bundle, permit: Record, recognised: dict[bytes, Form]) -> tuple[Covered, list[str]]:
    """The keys that the ask's vouchers cover, and why the other vouchers do not count."""
    t = permit.body["t"]
    relied = sorted(set(relied_on(bundle, bundle.records[permit.body["ask"]])))
    named = [i for vote in permit.body["votes"] for i in bundle.records[vote].body.get("adverse", [])]
    adverse = [record for i in relied + named if (record := bundle.find(i, "recognised_epoch"))]
    covered: Covered = {}
    left = set()
    reasons = []
    vouchers = filter(None, (bundle.find(i, "voucher") for i in relied))
    for voucher in sorted(vouchers, key=lambda voucher: (voucher.body["statement"]["not_after"], voucher.id)):
        try:
            signers = signers_of(bundle, voucher, recognised, t)
        except Bad as error:
            reasons.append(error.reason)
            continue
        said = voucher.body["statement"]
        keys = {(said["carrier"], said["coalition"], entry): signers for entry in said["entries"]}
        covered |= keys
        left |= set() if is_superseded(bundle, voucher, adverse, t) else set(keys)
    need(left == set(covered), "voucher_struck", permit)
    return covered, reasons


# Section 4 ------------------------------------------------------------------------------------------------


def stand_in(recognition: Form) -> str:
    label = "-".join(re.findall("[A-Za-z0-9]+", recognition["name"])).lower()[:32].rstrip("-")
    return ".".join(filter(None, (label, recognition["coalition"].hex()[:16], "invalid")))


def keys_in(entry: Form) -> set[bytes]:
    keys = entry.get("keys", b"")
    return {keys[at : at + 4] for at in range(0, len(keys), 4)}


def check_crossing(crossing: Form, recognition: Form, epoch: Record, permit: Record) -> None:
    """Section 4.1."""
    state = crossing["state"]
    below = crossing["vouched"]["state"]
    classes = recognition.get("classes", {})
    data = below.get("data_classes", [])
    columns = below.get("column_classes", [])
    need(
        classes.keys() >= {*data, *(entry["column_class"] for entry in columns)}, "class_untranslated", permit
    )
    owners = {stand_in(recognition)} | set(below["owners"]) & {m["id"] for m in epoch.body["members"]}
    kept = [
        (state["realm"], state["purpose"]) == (below["realm"], below["purpose"]),
        state["tier"] >= below["tier"],
        owners <= set(state["owners"]),
        {classes[name] for name in data} <= set(state.get("data_classes", [])),
        terms(below, "restrictions").keys() <= terms(state, "restrictions").keys(),
    ]
    for entry in columns:
        name = classes[entry["column_class"]]
        own = [each for each in state.get("column_classes", []) if each["column_class"] == name]
        listed = not {"every", "listing"} & entry.keys() and keys_in(entry) <= {
            k for e in own for k in keys_in(e)
        }
        kept.append(name == "plain" or listed or any("every" in each for each in own))
    need(all(kept), "crossing_altered", permit)


def keys_of(intent: Record, group: Form) -> list[tuple[str, bytes, bytes]]:
    """The keys of the crossings of a class that have `vouched`."""
    work = {"asset": group["asset"], "purpose": intent.body["purpose"]}
    return [
        (
            intent.header["member"],
            said["coalition"],
            digest_of(
                "entry", origin=crossing["origin"], state=known("GovernanceState", said["state"]), **work
            ),
        )
        for crossing in group.get("crossings", [])
        if (said := crossing.get("vouched"))
    ]


def keys_behind(intent: Record, asset: str) -> Iterator[tuple[str, bytes, bytes]]:
    behind: set[int] = set()
    for index, group in reversed(list(enumerate(intent.body["classes"]))):
        if group["asset"] == asset or index in behind:
            behind.update(group.get("parents", []))
            yield from keys_of(intent, group)


def flags_of(bundle: Bundle, intent: Record, covered: Covered) -> list[bool]:
    """Section 4.2: `input_vouched` of each class."""
    flags: list[bool] = []
    for group in intent.body["classes"]:
        sources = ["vouched" in crossing for crossing in group.get("crossings", [])]
        sources += [index < len(flags) and flags[index] for index in group.get("parents", [])]
        needed = keys_of(intent, group)
        for input_id in {i for part in (group, *group["items"]) for i in part.get("inputs", [])}:
            made = bundle.find(input_id, "actuation")
            work = made and bundle.find(made.body["intent"], "intent")
            sources.append(bool(made and work and "vouched" in made.header["governance"]))
            needed += keys_behind(work, made.body["asset"]) if made and work else []
        flags.append(bool(sources) and all(sources) and covered.keys() >= set(needed))
    return flags


def check_permit(bundle: Bundle, permit: Record) -> Covered:
    intent = bundle.records[permit.body["intent"]]
    epoch = bundle.epochs[permit.body["epoch"]]
    recognised = recognitions(bundle, epoch, permit.body["t"])
    covered, reasons = covered_under(bundle, permit, recognised)
    flags = flags_of(bundle, intent, covered)
    for claim in permit.body["claims"]:
        for crossing in intent.body["classes"][claim["index"]].get("crossings", []):
            if recognition := recognised.get(crossing.get("vouched", {}).get("coalition")):
                check_crossing(crossing, recognition, epoch, permit)
        flagged = "vouched" in claim["state"]
        need(flags[claim["index"]] or not flagged, min(reasons, default="not_covered"), permit)
        need(flagged or not flags[claim["index"]], "flag_missing", permit)
    return covered


def vouchings(bundle: Bundle) -> set[Vouching]:
    """Section 4.3; `Bad` where a carrying permit claims what its vouchers do not give."""
    carrying = [bundle.records[i] for i in sorted(carriers(bundle))]
    covered = {record.id: check_permit(bundle, record) for record in carrying if record.kind == "permit"}
    found: set[Vouching] = set()
    for made in (record for record in carrying if record.kind == "actuation"):
        permit = bundle.records[made.body["permit"]]
        intent = bundle.records[made.body["intent"]]
        claim = covering_claim(made, permit, intent)
        assert claim is not None
        keys = covered[permit.id].keys() & keys_of(intent, intent.body["classes"][claim["index"]])
        found |= {(made.body["asset"], key[1], covered[permit.id][key]) for key in keys}
    return found
