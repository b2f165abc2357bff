"""Verify a bundle to the level `signed`, by what docs/spec says and nothing else.

A second reader: it shares no code with the product, so that what both accept is what the pages say. It is no
part of the product, evaluates no policy and judges no vote again.

    python tests/reader/reader.py BUNDLE ROOTS      ends with 0 where the bundle verifies, else with 1
"""

from __future__ import annotations

import datetime as dt
import hashlib
import hmac
import re
import sys
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from reader_forms import (
    BUNDLE_RECORDS_MAX,
    Bad,
    decode,
    encode,
    fits,
    matches_schema,
    strip_unknown_fields,
)
from reader_records import (
    Key,
    Record,
    check_epoch,
    collect_member_keys,
    compute_quorum,
    ensure,
    is_ascending,
    is_valid_signature,
    iter_dependencies,
    list_epoch_keys,
    read_body,
    read_record,
    verify_record,
)

BUNDLE_BYTES_MAX = 64 << 20
ROOTS_BYTES_MAX = 64 << 10
LEASE_S = 600
TERMS_MAX = 32
MODES = ("refuse", "defer", "restrict", "execute")


# bundle.md ------------------------------------------------------------------------------------------------


@dataclass
class Bundle:
    """A bundle as it was read; `epochs` and `vouched` are filled, and `records` replaced, by what verified.

    `chosen_by` are the commits of the ballots that chose its epochs.
    """

    coalition: bytes
    targets: list[bytes]
    chain: list[Record]
    records: dict[bytes, Record]
    epochs: dict[bytes, Record] = field(default_factory=dict)
    chosen_by: set[bytes] = field(default_factory=set)
    vouched: dict[bytes, Key] = field(default_factory=dict)

    def find(self, record_id: bytes, kind: str) -> Record | None:
        record = self.records.get(record_id)
        return record if record is not None and record.kind == kind else None


def read_bundle(data: bytes) -> Bundle:
    """Sections 1 and 3.1."""
    ensure(len(data) <= BUNDLE_BYTES_MAX, "malformed")
    value = decode(data, BUNDLE_RECORDS_MAX)
    ensure(matches_schema("Bundle", value) and is_ascending(value["targets"]), "malformed")
    epochs = [read_record(record) for record in value["epochs"]]
    records = [read_record(record) for record in value["records"]]
    ensure(all(r.kind == "epoch" for r in epochs) and all(r.kind != "epoch" for r in records), "malformed")
    ensure(is_ascending([r.id for r in records]), "malformed")
    return Bundle(value["coalition"], value["targets"], epochs, {r.id: r for r in records})


def verify_chain(bundle: Bundle, coalition: bytes, number: int, pinned_epoch: bytes) -> None:
    """Section 3.2."""
    chain = [epoch.id for epoch in bundle.chain]
    ensure(chain[0] == bundle.coalition == coalition, "roots_other")
    for raw_epoch in bundle.chain:
        try:
            epoch = read_body(raw_epoch)
        except Bad as error:
            raise Bad("malformed", raw_epoch.id) from error
        commits = check_epoch(epoch, list(bundle.epochs.values()), bundle.records.values())
        bundle.chosen_by |= {commit.id for commit in commits}
        bundle.epochs[epoch.id] = epoch
    ensure(len(chain) > number, "pin_not_reached")
    ensure(chain[number] == pinned_epoch, "pin_missed")


def verify_records(bundle: Bundle) -> None:
    """Section 3.3: records are verified as soon as what vouches for their keys is."""
    for record in bundle.records.values():
        ensure(record.header["coalition"] == bundle.coalition, "record_foreign", record)
    member_keys = {
        key_name: key
        for epoch in bundle.epochs.values()
        for key_name, key in collect_member_keys(epoch).items()
    }
    waiting: dict[bytes | None, list[Record]] = {}
    proofs = [record for record in bundle.records.values() if record.kind == "misbehaviour"]
    for record in bundle.records.values():
        if record not in proofs:
            waiting.setdefault(record.header.get("authority"), []).append(record)
    verified: dict[bytes, Record] = {}
    ready = waiting.pop(None, [])
    while ready:
        record = verify_record(ready.pop(), member_keys, bundle.vouched)
        verified[record.id] = record
        ready += waiting.pop(record.id, [])
    for orphans in waiting.values():
        raise Bad("authority_missing", orphans[0].id)
    # A proof vouches for nobody, and needs who vouches for what it shows.
    verified |= {proof.id: verify_record(proof, member_keys, bundle.vouched) for proof in proofs}
    bundle.records = dict(sorted(verified.items()))


def compute_closure(bundle: Bundle, ids: Iterable[bytes]) -> set[bytes]:
    """Section 2; `record_missing` where the bundle lacks one of them."""
    reached_ids: set[bytes] = set()
    pending_ids = list(ids)
    while pending_ids:
        record_id = pending_ids.pop()
        if record_id not in reached_ids:
            reached_ids.add(record_id)
            if record_id not in bundle.records:
                raise Bad("record_missing", record_id)
            record = bundle.records[record_id]
            pending_ids += iter_dependencies(record.header, record.body)
            if record.kind == "ask":
                relied_ids = list_relied_ids(bundle, record)
                pending_ids += relied_ids
                relied_records = [bundle.records[i] for i in relied_ids if i in bundle.records]
                pending_ids += [
                    relied_record.body["credential"]
                    for relied_record in relied_records
                    if relied_record.kind == "intent"
                ]
    return reached_ids


def list_relied_ids(bundle: Bundle, vote_request: Record) -> list[bytes]:
    """All that an ask names, its vouchers' epochs, and with `lineage` that of every input (decision.md section 1)."""
    relied_ids = list(vote_request.body.get("relied", ()))
    relied_ids += [
        i
        for record_id in relied_ids
        if (voucher := bundle.find(record_id, "voucher"))
        for i in voucher.body["epochs"]
    ]
    intent = bundle.find(vote_request.body["intent"], "intent")
    if not vote_request.body.get("lineage") or intent is None:
        return relied_ids
    inputs = {
        i
        for group in intent.body["classes"]
        for part in (group, *group["items"])
        for i in part.get("inputs", [])
    }
    for materialization in (bundle.find(i, "actuation") for i in inputs):
        if materialization is not None:
            relied_ids += [materialization.body[name] for name in ("start", "intent", "permit")]
            permit = bundle.find(materialization.body["permit"], "permit")
            relied_ids += permit.body["votes"] if permit is not None else []
            input_intent = bundle.find(materialization.body["intent"], "intent")
            if input_intent is not None and any(
                group.get("parents") for group in input_intent.body["classes"]
            ):
                declared_inputs = {
                    i
                    for group in input_intent.body["classes"]
                    for part in (group, *group["items"])
                    for i in part.get("inputs", [])
                }
                relied_ids += [i for i in materialization.body.get("inputs", []) if i not in declared_inputs]
    return relied_ids + sorted(inputs)


def verify_closure(bundle: Bundle) -> None:
    """Section 3.4."""
    reached_ids = compute_closure(bundle, bundle.targets)
    voted_epochs = {bundle.records[i].body["epoch"] for i in reached_ids if bundle.records[i].kind == "vote"}
    # Records ascend by id, so of several with one body the smallest id stays.
    ids_by_body = {(r.kind, r.header["body"]["digest"]): i for i, r in reversed(bundle.records.items())}
    for epoch in (bundle.epochs[i] for i in sorted(voted_epochs) if i in bundle.epochs):
        for rule in (("taxonomy", epoch.body["taxonomy"]), *(("policy", p) for p in epoch.body["policies"])):
            ensure(rule in ids_by_body, "record_missing", epoch)
            reached_ids |= compute_closure(bundle, [ids_by_body[rule]])
    reached_ids |= bundle.chosen_by
    for record in bundle.records.values():
        ensure(record.id in reached_ids, "record_foreign", record)
    ensure(voted_epochs <= bundle.epochs.keys(), "epoch_missing")


# decision.md section 5 -------------------------------------------------------------------------------------


def check_certificate(bundle: Bundle, record: Record) -> None:
    """Permit or refusal: bundle.md section 3.5."""
    intent = bundle.find(record.body["intent"], "intent")
    vote_request = bundle.find(record.body["ask"], "ask")
    epoch = bundle.epochs.get(record.body["epoch"])
    if epoch is None or intent is None or vote_request is None:
        raise Bad("permit_wrong", record.id)
    is_same_round = (vote_request.body["intent"], vote_request.body["t"]) == (intent.id, record.body["t"])
    ensure(is_same_round and vote_request.header["member"] == intent.header["member"], "ask_mixed", record)
    (check_permit if record.kind == "permit" else check_refusal)(bundle, record, intent, epoch)


def check_vote(bundle: Bundle, vote_id: bytes, record: Record, intent: Record, epoch: Record) -> Record:
    """A vote that counts for the certificate (sections 5.1, 5.4 rows 3a and 3b)."""
    vote = bundle.records.get(vote_id)
    if vote is None:
        raise Bad("vote_missing", vote_id)
    ensure(vote.kind == "vote", "vote_wrong", vote)
    round_fields = ("ask", "intent", "t")
    ensure(
        [vote.body[name] for name in round_fields] == [record.body[name] for name in round_fields],
        "vote_spliced",
        vote,
    )
    epoch_context = (vote.body["epoch"], vote.body["scope"], vote.header["coalition"])
    ensure(epoch_context == (epoch.id, bundle.coalition, bundle.coalition), "vote_of_another_epoch", vote)
    ensure(vote.body["t"] >= epoch.body["started"], "vote_before_epoch", vote)
    member = vote.header["member"]
    ensure(member in {m["id"] for m in epoch.body["members"]}, "vote_by_stranger", vote)
    key = bundle.vouched[vote.header["authority"]]
    is_rooted = list_epoch_keys(epoch).get(key.root, ("",))[0] == member
    ensure(is_rooted and key.begin <= vote.body["t"] < key.end, "vote_key_not_in_force", vote)
    ensure(vote.body["engine"] in epoch.body["engines"], "engine_unknown", vote)
    ensure(len(vote.body["judgements"]) == len(intent.body["classes"]), "vote_wrong", vote)
    ensure(0 < vote.body["expires"] - vote.body["t"] <= LEASE_S, "vote_wrong", vote)
    return vote


def check_permit(bundle: Bundle, permit: Record, intent: Record, epoch: Record) -> None:
    """Section 5.4."""
    body = permit.body
    matches_intent = body["intent"] == intent.id and permit.header["member"] == intent.header["member"]
    ensure(matches_intent, "permit_foreign", permit)
    epoch_context = (permit.header["coalition"], body["scope"], body["epoch"])
    ensure(epoch_context == (bundle.coalition, bundle.coalition, epoch.id), "permit_of_another_epoch", permit)
    votes: list[Record] = []
    for vote_id in body["votes"]:
        vote = check_vote(bundle, vote_id, permit, intent, epoch)
        is_duplicate = any(v.header[name] == vote.header[name] for v in votes for name in ("member", "key"))
        ensure(not is_duplicate, "vote_twice", vote)
        ensure(all(is_claim_supported(vote, claim) for claim in body["claims"]), "claim_unsupported", vote)
        votes.append(vote)
    ensure(len(votes) >= compute_quorum(epoch), "no_quorum", permit)
    ensure(is_ascending(claim["index"] for claim in body["claims"]), "permit_wrong", permit)
    voters = {vote.header["member"] for vote in votes}
    ensure(all(voters.issuperset(c.get("live", [])) for c in body["claims"]), "owner_silent", permit)
    ensure(body["expires"] <= min(vote.body["expires"] for vote in votes), "permit_wrong", permit)
    ensure(all(len(compute_restrictions(c)) <= TERMS_MAX for c in body["claims"]), "classes_many", permit)


def compute_restrictions(claim: dict[str, Any]) -> dict[bytes, Any]:
    """lineage.md section 1: those of the state after the claim, by their canonical bytes."""
    return index_terms(strip_unknown_fields("GovernanceState", claim["state"]), "restrictions") | index_terms(
        claim, "obligations"
    )


def check_refusal(bundle: Bundle, refusal: Record, intent: Record, epoch: Record) -> None:
    """Section 5.5."""
    epoch_context = (refusal.body["intent"], refusal.body["scope"], refusal.body["epoch"])
    ensure(epoch_context == (intent.id, bundle.coalition, epoch.id), "refusal_foreign", refusal)
    voters: dict[bytes, str] = {}
    for vote_id in refusal.body["votes"]:
        vote = check_vote(bundle, vote_id, refusal, intent, epoch)
        modes = {evaluation["outcome"]["mode"] for evaluation in vote.body["judgements"]}
        ensure(modes == {"refuse"}, "claim_unsupported", vote)
        ensure(vote.header["key"] not in voters, "vote_twice", vote)
        voters[vote.header["key"]] = vote.header["member"]
    ensure(len(set(voters.values())) >= compute_quorum(epoch), "no_quorum", refusal)


def is_claim_supported(vote: Record, claim: dict[str, Any]) -> bool:
    """Section 5.2."""
    if claim["index"] >= len(vote.body["judgements"]):
        return False
    evaluation = vote.body["judgements"][claim["index"]]
    vote_outcome = evaluation["outcome"]
    return (
        2 <= MODES.index(claim["mode"]) <= MODES.index(vote_outcome["mode"])
        and all(
            expand_indices(claim["extent"], s) <= expand_indices(vote_outcome["extent"], s)
            for s in ("items", "columns")
        )
        and index_terms(vote_outcome, "obligations").keys() <= index_terms(claim, "obligations").keys()
        and strip_unknown_fields("GovernanceState", evaluation["state"])
        == strip_unknown_fields("GovernanceState", claim["state"])
        and set(evaluation.get("live", [])) <= set(claim.get("live", []))
    )


def index_terms(mapping: dict[str, Any], name: str) -> dict[bytes, Any]:
    """A set of obligations by their canonical bytes, which have known fields only."""
    return {encode(term): term for term in strip_unknown_fields("Term[0-10000]", mapping.get(name, []))}


def expand_indices(extent: dict[str, Any], name: str) -> set[int]:
    return {index for first, last in extent.get(name, []) for index in range(first, last + 1)}


# bundle.md section 3.5, lineage.md section 3 ---------------------------------------------------------------


def find_carriers(bundle: Bundle) -> set[bytes]:
    """The records that the targets stand on, with the targets."""
    carrier_ids: set[bytes] = set()
    pending_ids = list(bundle.targets)
    while pending_ids:
        record = bundle.records[pending_ids.pop()]
        if record.id in carrier_ids:
            continue
        carrier_ids.add(record.id)
        body = record.body
        if record.kind in {"permit", "refusal"}:
            pending_ids += body["votes"]
        if record.kind in {"start", "actuation"}:
            pending_ids.append(body["permit"])
        if record.kind == "actuation":
            pending_ids += [body["start"], *body.get("inputs", [])]
        if record.kind == "permit":
            pending_ids += list_permit_inputs(bundle, record)
    return carrier_ids


def list_permit_inputs(bundle: Bundle, permit: Record) -> set[bytes]:
    """The inputs of the classes that a permit claims which its ask relies on."""
    intent = bundle.find(permit.body["intent"], "intent")
    vote_request = bundle.find(permit.body["ask"], "ask")
    if intent is None or vote_request is None:
        return set()
    classes = intent.body["classes"]
    claimed = [classes[c["index"]] for c in permit.body["claims"] if c["index"] < len(classes)]
    input_ids = {i for group in claimed for part in (group, *group["items"]) for i in part.get("inputs", [])}
    return input_ids if vote_request.body.get("lineage") else input_ids & set(vote_request.body["relied"])


def check_start(bundle: Bundle, start: Record) -> None:
    permit = bundle.find(start.body["permit"], "permit")
    if permit is None:
        raise Bad("start_foreign", start.id)
    ensure(start.header["member"] == permit.header["member"], "start_foreign", start)
    ensure(start.body["intent"] == permit.body["intent"], "start_foreign", start)
    ensure(start.header["at"] < permit.body["expires"], "permit_expired", start)


def check_actuation(bundle: Bundle, materialization: Record) -> None:
    permit = bundle.find(materialization.body["permit"], "permit")
    intent = bundle.find(materialization.body["intent"], "intent")
    if permit is None or intent is None:
        raise Bad("lineage_wrong", materialization.id)
    epoch = bundle.epochs.get(permit.body["epoch"])
    if epoch is None:
        raise Bad("epoch_unknown", materialization.id)
    ensure(
        materialization.header["coalition"] == epoch.header.get("coalition", epoch.id),
        "lineage_foreign",
        materialization,
    )
    check_permit(bundle, permit, intent, epoch)
    start = bundle.find(materialization.body["start"], "start")
    if start is None or start.header["member"] != materialization.header["member"]:
        raise Bad("start_foreign", materialization.id)
    shared_fields = ("permit", "intent", "asset", "attempt")
    ensure(
        all(start.body.get(n) == materialization.body.get(n) for n in shared_fields),
        "start_foreign",
        materialization,
    )
    first = start.body.get("partition", "")
    partition = materialization.body.get("partition", "")
    ensure(
        first == partition or first < partition <= start.body.get("last", ""),
        "start_foreign",
        materialization,
    )
    ensure(start.header["at"] < permit.body["expires"], "permit_expired", materialization)
    ensure(materialization.body["attempt"] <= intent.body["attempts_max"], "attempts_used", materialization)
    claim = find_covering_claim(materialization, permit, intent)
    if claim is None or materialization.header["member"] != intent.header["member"]:
        raise Bad("not_permitted", materialization.id)
    group = intent.body["classes"][claim["index"]]
    columns = materialization.body["content"].get("columns", [])
    ensure(all(is_allowed(name, group, claim) for name in columns), "column_not_permitted", materialization)
    inputs = {i for part in (group, *group["items"]) for i in part.get("inputs", [])}
    parents = {intent.body["classes"][i]["asset"] for i in group.get("parents", [])}
    for other in (
        bundle.find(i, "actuation") for i in materialization.body.get("inputs", []) if i not in inputs
    ):
        ensure(other and other.header["outcome"] == "promoted", "lineage_wrong", materialization)
        same_work = other is not None and other.body["permit"] == permit.id and other.body["asset"] in parents
        ensure(same_work, "lineage_wrong", materialization)
    state = strip_unknown_fields("GovernanceState", claim["state"])
    context_key = state.pop("context_key", b"")
    if restrictions := compute_restrictions(claim):
        state["restrictions"] = [restrictions[term_bytes] for term_bytes in sorted(restrictions)]
    stated_state = strip_unknown_fields("GovernanceState", materialization.header["governance"])
    ensure(
        stated_state == state and materialization.header["realm"] == state["realm"],
        "governance_state_wrong",
        materialization,
    )
    if context_key and materialization.header["outcome"] == "promoted":
        ensure(is_signed_by(context_key, materialization.body), "output_unsigned", materialization)
    for input_id in materialization.body.get("inputs", []):
        input_record = bundle.find(input_id, "actuation")
        ensure(
            input_record and input_record.header["outcome"] == "promoted",
            "input_not_promoted",
            materialization,
        )


def is_content(content: dict[str, Any], data: bytes, salt: bytes = b"") -> bool:
    """Whether some bytes, with the salt that lies beside them, are a content (sealing.md section 5)."""
    digest = hashlib.sha256(data).digest()
    if content.get("salted"):
        digest = hmac.digest(salt, digest, "sha256") if len(salt) == 32 else b""
    return bool((digest, len(data)) == (content["digest"], content["size"]))


def is_signed_by(key: bytes, body: dict[str, Any]) -> bool:
    content = body["content"]
    payload = {"asset": body["asset"], "bound_by": content.get("bound_by", ""), "digest": content["digest"]}
    payload |= {"domain": "comity output v1", "partition": body.get("partition", ""), "size": content["size"]}
    return len(key) == 32 and is_valid_signature(
        "ed25519", key, (b"", "ed25519", body.get("signature", b"")), encode(payload)
    )


def fold_case(name: str) -> str:
    return "".join(c.casefold() if c <= "\u052f" or "\u1e00" <= c <= "\u1eff" else c for c in name)


def compute_column_key(name: str) -> bytes:
    return hashlib.sha256(fold_case(name).encode()).digest()[:4]


def compute_keys(name: str, endings: int = 4) -> set[bytes]:
    """Return the keys of a name, its stems, and their wildcards (lineage.md section 6)."""
    boundary = r"[\x00-@\[-`{-\x7f]+|(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])"
    name_parts = list(filter(None, re.split(boundary, name)))[-4:]
    keys = {
        compute_column_key(name),
        *(compute_column_key("\0" + "_".join(name_parts[offset:])) for offset in range(len(name_parts))),
    }
    stem = re.fullmatch(r"(?s)(.+)(_x|_y|_left|_right|[_.:][0-9]{1,3})", name)
    return keys | compute_keys(stem[1], endings - 1) if stem and endings else keys


def is_allowed(name: str, group: dict[str, Any], claim: dict[str, Any]) -> bool:
    """Apply row 11 of lineage.md section 3 to one column."""
    columns = group.get("columns", [])
    allowed_columns = {columns[i] for i in expand_indices(claim["extent"], "columns") if i < len(columns)}
    if group.get("listed"):
        return fold_case(name) in map(fold_case, allowed_columns)
    if columns:
        return name in allowed_columns
    obligations = [
        obligation for obligation in claim.get("obligations", []) if obligation["code"] == "without_class"
    ]
    classes = {obligation.get("parameters", {}).get("class") for obligation in obligations}
    entries = claim["state"].get("column_classes", [])
    packed_keys = [entry.get("keys", b"") for entry in entries if entry["column_class"] in classes]
    withheld = [{keys[offset : offset + 4] for offset in range(0, len(keys), 4)} for keys in packed_keys]
    if not any(compute_column_key(name) in keys for keys in withheld):
        return True
    exemption_key = compute_column_key(f"\1{group['asset']}\0{name}")
    return all(exemption_key in keys for keys in withheld if keys & compute_keys(name))


def get_slot(body: dict[str, Any]) -> tuple[Any, ...]:
    return body.get("partition", ""), body["generation"], body.get("previous")


def find_covering_claim(materialization: Record, permit: Record, intent: Record) -> dict[str, Any] | None:
    """The first claim that covers the actuation's slot."""
    for claim in permit.body["claims"]:
        if claim["index"] >= len(intent.body["classes"]):
            return None
        group = intent.body["classes"][claim["index"]]
        if group["asset"] != materialization.body["asset"]:
            continue
        claimed = sorted(expand_indices(claim["extent"], "items"))
        if claimed and claimed[-1] >= len(group["items"]):
            return None
        if any(get_slot(group["items"][index]) == get_slot(materialization.body) for index in claimed):
            return dict(claim)
    return None


def verified(bundle: bytes, coalition: bytes, epoch_number: int, epoch: bytes) -> Bundle:
    """The bundle, verified to the level `signed`; `Bad` where anything does not hold (bundle.md section 3)."""
    verified_bundle = read_bundle(bundle)
    verify_chain(verified_bundle, coalition, epoch_number, epoch)
    verify_records(verified_bundle)
    verify_closure(verified_bundle)
    rules = {
        "permit": check_certificate,
        "refusal": check_certificate,
        "start": check_start,
        "actuation": check_actuation,
    }
    slots = set()
    carrier_records = [verified_bundle.records[i] for i in sorted(find_carriers(verified_bundle))]
    for record in carrier_records:
        if record.kind in rules:
            rules[record.kind](verified_bundle, record)
    for record in carrier_records:
        if record.header.get("outcome") == "promoted":
            body = record.body
            claimed = record.header["member"], body["asset"], body.get("partition", ""), body["generation"]
            ensure(claimed not in slots, "slot_twice", record)
            slots.add(claimed)
    return verified_bundle


def verify(bundle: bytes, coalition: bytes, epoch_number: int, epoch: bytes) -> dict[str, Any]:
    """What was verified."""
    verified_bundle = verified(bundle, coalition, epoch_number, epoch)
    return {
        "level": "signed",
        "not_higher": "this reader has no engine: it judged no vote again",
        "coalition": coalition.hex(),
        "pin": "genesis: all past members are trusted" if epoch_number == 0 else f"epoch {epoch_number}",
        "targets": [target.hex() for target in verified_bundle.targets],
        "epochs": len(verified_bundle.epochs),
        "records": len(verified_bundle.records),
    }


# Roots (bundle.md section 4) ---------------------------------------------------------------------------------


def read_roots(data: bytes) -> dict[str, Any]:
    """Roots from TOML, with ids in bytes and `made` in seconds since 1970."""
    ensure(len(data) <= ROOTS_BYTES_MAX, "roots_wrong")
    try:
        roots = tomllib.loads(data.decode())
    except ValueError as error:
        raise Bad("roots_wrong") from error
    ensure(roots.keys() == {"name", "coalition", "epoch_number", "epoch", "made"}, "roots_wrong")
    ensure(fits("short", roots["name"]) and fits("natural", roots["epoch_number"]), "roots_wrong")
    for name in ("coalition", "epoch"):
        value = roots[name]
        ensure(type(value) is str and re.fullmatch("[0-9a-f]{64}", value), "roots_wrong")
        roots[name] = bytes.fromhex(value)
    made = roots["made"]
    is_utc = isinstance(made, dt.datetime) and made.utcoffset() == dt.timedelta(0)
    ensure(is_utc and made.microsecond == 0 and made.year >= 1970, "roots_wrong")
    roots["made"] = int(made.timestamp())
    ensure(roots["epoch_number"] or roots["epoch"] == roots["coalition"], "roots_wrong")
    return roots


def fingerprint(roots: dict[str, Any]) -> str:
    return hashlib.sha256(encode(roots)).hexdigest()


def main(arguments: list[str]) -> int:
    if len(arguments) != 2:
        sys.stderr.write("usage: reader.py BUNDLE ROOTS\n")
        return 2
    try:
        roots = read_roots(Path(arguments[1]).read_bytes())
        data = Path(arguments[0]).read_bytes()
        result = verify(data, roots["coalition"], roots["epoch_number"], roots["epoch"])
    except (Bad, OSError) as error:
        sys.stderr.write(f"not verified: {error}\n")
        return 1
    sys.stdout.writelines(f"{name}: {value}\n" for name, value in result.items())
    sys.stdout.write(f"roots: {roots['name']} {fingerprint(roots)}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
