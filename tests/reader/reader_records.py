"""Records, keys and epochs as docs/spec says: the first half of the second reader."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, utils
from cryptography.hazmat.primitives.hashes import SHA256
from nacl.bindings import crypto_core_ed25519_is_valid_point
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey
from reader_forms import (
    KINDS,
    SCHEMAS,
    TYPE,
    Bad,
    compute_key_id,
    decode,
    fits,
    iter_referenced_ids,
    matches_schema,
    strip_unknown_fields,
)

RECORD_BYTES_MAX = 1_318_912
HEADER_BYTES_MAX = 8_192
BODY_BYTES_MAX = 1 << 20
SMALLER = {"vote": 491_520, "ask": 65_536, "actuation": 491_520}
SIGNATURES_MAX = 64


def ensure(condition: object, reason: str, record: Record | None = None) -> None:
    if not condition:
        raise Bad(reason, record.id if record else None)


# record.md ------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Record:
    """A record as it came; `body` is empty until it is verified, and stays so where it cannot be read."""

    id: bytes
    header: dict[str, Any]
    signatures: list[tuple[bytes, str, bytes]]
    signed: bytes
    body_bytes: bytes
    body: dict[str, Any] = field(default_factory=dict)

    @property
    def kind(self) -> str:
        return str(self.header["kind"])

    @property
    def author(self) -> tuple[str, bytes]:
        return self.header["member"], self.header["key"]


def read_record(data: bytes) -> Record:
    ensure(len(data) <= RECORD_BYTES_MAX, "malformed")
    parts = decode(data)
    ensure(is_array(parts, 4) and parts[0] == TYPE, "malformed")
    head, signatures, body = parts[1:]
    ensure((type(head), type(signatures), type(body)) == (bytes, list, bytes), "malformed")
    ensure(len(head) <= HEADER_BYTES_MAX and len(body) <= BODY_BYTES_MAX, "malformed")
    ensure(0 < len(signatures) <= SIGNATURES_MAX, "malformed")
    for signature in signatures:
        ensure(is_array(signature, 3), "malformed")
        key, suite, value = signature
        ensure(fits("digest", key) and fits("bytes{0-4096}", value), "malformed")
        ensure(type(suite) is str and len(suite) <= 32, "malformed")
    ensure(is_ascending([signature[0] for signature in signatures]), "malformed")
    header = decode(head)
    ensure(matches_schema("Header", header) and header["kind"] in KINDS, "malformed")
    ensure(("coalition" not in header) == (header["kind"] == "epoch" and "number" not in header), "malformed")
    ensure(is_ascending(header.get("subject", [])) and is_ascending(header.get("scopes", [])), "malformed")
    _, erasable, _, outcomes = KINDS[header["kind"]]
    ensure(header.get("outcome") in (outcomes or (None,)), "malformed")
    ensure(("governance" in header) == (header["kind"] == "actuation"), "malformed")
    reference = header["body"]
    body_matches = reference["size"] == len(body) and reference["digest"] == hashlib.sha256(body).digest()
    ensure(body_matches if body else erasable, "malformed")
    signed = b"DSSEv1 %d %s %d %s" % (len(TYPE), TYPE.encode(), len(head), head)
    return Record(
        hashlib.sha256(signed).digest(), header, [(s[0], s[1], s[2]) for s in signatures], signed, body
    )


def read_body(record: Record) -> Record:
    """The record with its body, a form of its kind (section 5)."""
    schema = KINDS[record.kind][2]
    limit = SMALLER.get(record.kind, BODY_BYTES_MAX)
    is_readable = record.header["body"]["form"] == "clear" and 0 < len(record.body_bytes) <= limit
    ensure(schema in SCHEMAS and is_readable, "record_unreadable", record)
    try:
        body = decode(record.body_bytes)
    except Bad as error:
        raise Bad("record_unreadable", record.id) from error
    ensure(matches_schema(schema, body), "record_unreadable", record)
    return Record(record.id, record.header, record.signatures, record.signed, record.body_bytes, body)


def is_array(value: Any, count: int) -> bool:
    return type(value) is list and len(value) == count


def is_ascending(values: Iterable[Any]) -> bool:
    return all(a < b for a, b in pairwise(values))


# signatures.md and epochs.md ------------------------------------------------------------------------------


@dataclass(frozen=True)
class Key:
    """A key that a member answers for, from `begin` to before `end`; `root` is the organization's own."""

    member: str
    role: str
    suite: str
    value: bytes
    root: bytes
    begin: int = 0
    end: int = 1 << 63

    @property
    def author(self) -> tuple[str, bytes]:
        return self.member, compute_key_id({"suite": self.suite, "value": self.value})


def is_admissible(key: dict[str, Any]) -> bool:
    value = key["value"]
    return key["suite"] == "ed25519" and len(value) == 32 and crypto_core_ed25519_is_valid_point(value)


def parse_p256_key(key: Any) -> ec.EllipticCurvePublicKey | None:
    if key["suite"] != "p256" or len(key["value"]) != 33:
        return None
    try:
        return ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), key["value"])
    except ValueError:
        return None


def is_valid_signature(suite: str, value: bytes, signature: tuple[bytes, str, bytes], signed: bytes) -> bool:
    if (
        signature[1] == suite
        and len(signature[2]) == 64
        and (key := parse_p256_key({"suite": suite, "value": value}))
    ):
        r = int.from_bytes(signature[2][:32])
        s = int.from_bytes(signature[2][32:])
        try:
            key.verify(utils.encode_dss_signature(r, s), signed, ec.ECDSA(SHA256()))
        except InvalidSignature:
            return False
        return 2 * s < key.curve.group_order
    if signature[1] != suite or suite != "ed25519" or len(signature[2]) != 64:
        return False
    try:
        VerifyKey(value).verify(signed, signature[2])
    except BadSignatureError:
        return False
    return True


def list_epoch_keys(epoch: Record) -> dict[bytes, tuple[str, dict[str, Any]]]:
    """The keys that an epoch lists, with their members."""
    return {compute_key_id(key): (m["id"], key) for m in epoch.body["members"] for key in m["keys"]}


def collect_member_keys(epoch: Record) -> dict[tuple[str, bytes, bool], Key]:
    """The keys with which its members sign without an authority, by member, key id, and whether it is for ballots."""
    members = epoch.body["members"]
    ballot_keys = zip((m["id"] for m in members), epoch.body.get("ballot_keys", ()), strict=False)
    keys = [(member, "organization", key) for member, key in list_epoch_keys(epoch).values()]
    keys += [(member, "ballot", key) for member, key in ballot_keys]
    return {
        (member, compute_key_id(key), role == "ballot"): Key(
            member, role, key["suite"], key["value"], compute_key_id(key)
        )
        for member, role, key in keys
    }


def collect_member_entries(epoch: Record) -> dict[str, list[Any]]:
    """The facts about each member in an epoch: its entry, and its key for ballots if there are such keys."""
    entries = {member["id"]: [strip_unknown_fields("Member", member)] for member in epoch.body["members"]}
    for entry, key in zip(entries.values(), epoch.body.get("ballot_keys", ()), strict=False):
        entry.append(strip_unknown_fields("PublicKey", key))
    return entries


def compute_quorum(epoch: Record) -> int:
    return int(epoch.body.get("quorum", 0)) or 2 * len(epoch.body["members"]) // 3 + 1


def check_constitution(epoch: Record) -> None:
    """What may stand in an epoch (epochs.md section 2)."""
    body = epoch.body
    names = [member["id"] for member in body["members"]]
    ensure(is_ascending(names), "epoch_wrong", epoch)
    keys = set()
    namespaces = set()
    for member in body["members"]:
        for key in member["keys"]:
            ensure(
                (is_admissible(key) or parse_p256_key(key) is not None) and key["suite"] in body["suites"],
                "key_inadmissible",
                epoch,
            )
            ensure(compute_key_id(key) not in keys, "key_duplicate", epoch)
            keys.add(compute_key_id(key))
        for namespace in member["namespaces"]:
            ensure(namespace not in namespaces, "epoch_wrong", epoch)
            namespaces.add(namespace)
    ensure(all(suite in ("ed25519", "p256") for suite in body["suites"]), "suite_unknown", epoch)
    min_quorum = 2 * len(names) // 3 + 1
    ensure(body.get("quorum", 0) == 0 or min_quorum <= body["quorum"] <= len(names), "quorum_low", epoch)
    ensure("council" not in body and set(body.get("publishers", [])) <= set(names), "epoch_wrong", epoch)
    ballot_keys = body.get("ballot_keys", [])
    if ballot_keys:
        has_all_ballot_keys = len(ballot_keys) == len(names) and "ballot_keys" in body.get("critical", [])
        ensure(has_all_ballot_keys, "epoch_wrong", epoch)
        are_keys_admissible = all(
            is_admissible(key) and key["suite"] in body["suites"] for key in ballot_keys
        )
        ensure(are_keys_admissible, "key_inadmissible", epoch)
        ids = {compute_key_id(key) for key in ballot_keys}
        ensure(len(ids) == len(ballot_keys) and not ids & keys, "key_duplicate", epoch)


def check_epoch(epoch: Record, chain: Sequence[Record], commits: Iterable[Record] = ()) -> list[Record]:
    """A genesis (epochs.md section 3), or a successor of the last of a chain (section 4). Returns what chose it."""
    check_constitution(epoch)
    before = chain[-1] if chain else None
    uses_ballots = before is not None and "ballot_keys" in before.body
    header = epoch.header
    body = epoch.body
    if before is None:
        ensure("coalition" not in header and "previous" not in body, "epoch_wrong", epoch)
    else:
        coalition = before.header.get("coalition", before.id)
        ensure(header.get("coalition") == coalition, "epoch_foreign", epoch)
        is_next_number = header.get("number", 0) == before.header.get("number", 0) + 1
        ensure(is_next_number and body.get("previous") == before.id, "epoch_wrong", epoch)
    ensure(body["certificate"] == ("ballot" if uses_ballots else "unanimous"), "epoch_wrong", epoch)
    ensure(before is None or body["started"] >= before.body["started"], "epoch_wrong", epoch)
    rosters = [list_epoch_keys(e) for e in (before, epoch) if e is not None]
    for signature in epoch.signatures:
        key = next((roster[signature[0]][1] for roster in rosters if signature[0] in roster), None)
        if key is None:
            raise Bad("key_unknown", epoch.id)
        ensure(
            is_valid_signature(key["suite"], key["value"], signature, epoch.signed), "signature_wrong", epoch
        )
    signers = [signature[0] for signature in epoch.signatures]
    member, author = epoch.author
    is_member_key = any(author in roster and roster[author][0] == member for roster in rosters)
    ensure("authority" not in header and is_member_key and author in signers, "author_wrong", epoch)

    def find_signing_members(keys: list[bytes]) -> list[set[str]]:
        return [{roster[key][0] for key in keys if key in roster} for roster in rosters]

    signed = find_signing_members(signers)
    if before is not None and uses_ballots:
        old = collect_member_entries(before)
        new = collect_member_entries(epoch)
        changed = {m for m, entry in new.items() if m not in old or entry != old[m][: len(entry)]}
        ensure(len(signed[0]) >= compute_quorum(before) and changed <= signed[1], "epoch_unsigned", epoch)
    else:
        ensure(signed == [{m for m, _ in roster.values()} for roster in rosters], "epoch_unsigned", epoch)
    has_redundant_signer = any(
        find_signing_members([other for other in signers if other != key]) == signed for key in signers
    )
    ensure(not has_redundant_signer, "epoch_wrong", epoch)
    if before is None or not uses_ballots:
        return []
    choosing_commits = find_choosing_commits(chain, epoch.id, commits)
    ensure(choosing_commits, "epoch_uncommitted", epoch)
    return choosing_commits


def is_ballot_signer(statement: Record, chain: Sequence[Record]) -> bool:
    """Whether a statement is by a key that speaks for its member after the last epoch (epochs.md section 4.2)."""
    member, key = statement.author
    ballot_keys = [collect_member_entries(epoch).get(member, [])[1:] for epoch in reversed(chain)]
    if not ballot_keys[0] or key == compute_key_id(ballot_keys[0][0]):
        return bool(ballot_keys[0])
    count = next(
        (index for index, entry in enumerate(ballot_keys) if entry != ballot_keys[0]), len(ballot_keys)
    )
    since = chain[-count].body["started"]
    return (
        bool(read_record(statement.body["certificate"]).header["at"] >= since)
        if "certificate" in statement.body
        else False
    )


def find_choosing_commits(chain: Sequence[Record], epoch: bytes, commits: Iterable[Record]) -> list[Record]:
    """The commits of a quorum in one ballot (epochs.md section 4.2); empty if there are none."""
    ballots: dict[int, dict[str, Record]] = {}
    before = chain[-1]
    keys = collect_member_keys(before)
    candidates: list[tuple[bool, bytes, Record]] = []
    for commit in commits:
        with suppress(Bad):
            candidates.append(("certificate" in read_body(commit).body, commit.id, commit))
    for _, _, commit in sorted(candidates, key=lambda candidate: candidate[:2]):
        if commit.kind != "commit" or commit.header.get("subject") != [epoch]:
            continue
        with suppress(Bad):
            verified = verify_record(commit, keys, {})
            ensure(is_ballot_signer(verified, chain), "key_unknown")
            body = verified.body
            same = (commit.header["coalition"], body["previous"], body["epoch"])
            if same == (before.header.get("coalition", before.id), before.id, epoch):
                ballots.setdefault(body["ballot"], {}).setdefault(commit.header["member"], verified)
    full = [
        ballot_commits
        for _, ballot_commits in sorted(ballots.items())
        if len(ballot_commits) >= compute_quorum(before)
    ]
    first = sorted(full[0].items(), key=lambda pair: ("certificate" in pair[1].body, pair[0])) if full else []
    return [commit for _, commit in sorted(first[: compute_quorum(before)])]


# accountability.md section 1 -----------------------------------------------------------------------------


RULES = {"two_votes": "vote", "two_asks": "ask", "two_actuations": "actuation"}


def read_proof_records(body: dict[str, Any]) -> list[Record]:
    """The two records of a proof, not verified; none of a rule that is not known here."""
    return [read_record(data) for data in body["records"]] if body["rule"] in RULES else []


def iter_dependencies(header: dict[str, Any], body: dict[str, Any]) -> Iterator[bytes]:
    """bundle.md section 2."""
    if header["kind"] == "misbehaviour":
        with suppress(Bad):
            yield from (
                statement.header["authority"]
                for statement in read_proof_records(body)
                if "authority" in statement.header
            )
    yield from iter_referenced_ids(header, body)


def get_conflict_key(record: Record) -> tuple[Any, ...]:
    """What its author may say only once."""
    header = record.header
    body = record.body
    if record.kind == "actuation":
        return (
            header.get("outcome"),
            header["member"],
            body["asset"],
            body.get("partition", ""),
            body["generation"],
        )
    return record.author, body["intent"], body["t"], body.get("scope", b"")


def check_proof(
    record: Record, member_keys: dict[tuple[str, bytes, bool], Key], vouched: dict[bytes, Key]
) -> None:
    rule = record.body["rule"]
    kind = RULES.get(record.body["rule"])
    if kind is None:
        return
    try:
        statements = read_proof_records(record.body)
        for statement in statements:
            ensure(
                statement.kind == kind and statement.header["coalition"] == record.header["coalition"],
                "proof_wrong",
            )
        first, second = (verify_record(statement, member_keys, vouched) for statement in statements)
    except Bad as error:
        raise Bad(
            "authority_missing" if error.reason == "authority_missing" else "proof_wrong", record.id
        ) from error
    ensure(
        first.id != second.id and get_conflict_key(first) == get_conflict_key(second), "proof_wrong", record
    )
    ensure(rule != "two_actuations" or first.header["outcome"] == "promoted", "proof_wrong", record)
    ensure(record.header.get("subject") == sorted((first.id, second.id)), "proof_wrong", record)


def find_certified_key(record: Record, member_keys: dict[tuple[str, bytes, bool], Key]) -> Key | None:
    """The key of a statement in a ballot, by the certificate that it brings (signatures.md section 4)."""
    vouched: dict[bytes, Key] = {}
    with suppress(Bad):
        certificate = read_record(read_body(record).body.get("certificate", b""))
        verify_record(certificate, member_keys, vouched)
        key = vouched[certificate.id]
        same = all(
            certificate.header.get(name) == record.header.get(name) for name in ("member", "coalition")
        )
        if certificate.kind == "node_certificate" and same:
            return replace(key, role="ballot")
    return None


def verify_record(
    record: Record, member_keys: dict[tuple[str, bytes, bool], Key], vouched: dict[bytes, Key]
) -> Record:
    """A record under known keys (signatures.md section 5); adds the key that it vouches for to `vouched`."""
    authority = record.header.get("authority")
    ensure(len(record.signatures) == 1, "signatures_many", record)
    ensure(record.signatures[0][0] == record.header["key"], "author_wrong", record)
    ensure(authority is None or authority in vouched, "authority_missing", record)
    signer = KINDS[record.kind][0]
    key = member_keys.get((*record.author, signer == "ballot")) if authority is None else vouched[authority]
    if key is None and signer == "ballot":
        key = find_certified_key(record, member_keys)
    if key is None or key.author != record.author:
        raise Bad("key_unknown", record.id)
    ensure(signer in {"any", key.role}, "author_wrong", record)
    ensure(
        is_valid_signature(key.suite, key.value, record.signatures[0], record.signed),
        "signature_wrong",
        record,
    )
    record = read_body(record)
    if record.kind == "misbehaviour":
        check_proof(record, member_keys, vouched)
    ensure(record.kind != "owner_policy" or record.header.get("name") == "owner", "name_wrong", record)
    if record.kind in {"node_certificate", "credential"}:
        body = record.body
        role = "node" if record.kind == "node_certificate" else "subject"
        domain = body["node" if role == "node" else "subject"].removeprefix("spiffe://").split("/")[0]
        ensure(domain == key.member, "author_wrong", record)
        ensure(is_admissible(body["key"]), "key_inadmissible", record)
        begin = max(key.begin, body["not_before"])
        end = min(key.end, body["not_after"])
        vouched[record.id] = Key(key.member, role, "ed25519", body["key"]["value"], key.root, begin, end)
    return record
