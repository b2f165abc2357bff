"""Verify an audit report of forms 4 to 10 by docs/spec/report.md, without the product's code."""

from __future__ import annotations

import hashlib
import json
import re
import time
from base64 import b64decode, b64encode
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, NamedTuple

from reader import Bundle, fingerprint, read_roots, verified
from reader_forms import TYPE, Bad, compute_key_id, decode, encode
from reader_records import Record, ensure, is_valid_signature

UNCHECKED = (
    "report.html, the policies' JSON, and whether the statement lists further files",
    (
        "all columns but at, outcome, asset, member, purpose, decision, answer, versions, votes,"
        " a decision's status and stops, and the details of an upload or a recipient's entry"
    ),
    "whether rows are missing under a filter",
    "proofs of two histories, the operator's note of a copied store, and the votes' judgements",
)
LATE_S = 600
COSIGNED_AHEAD_S = 30
FILTERS = ("classes", "assets", "purposes", "people", "agents", "partners", "outcomes")
TIMELINE = {"epoch", "owner_policy", "revocation", "suspension", "misbehaviour"}
CONTROLS = ("log_begins", "records_lost", "pruned", "audit_mode")
WRITERS_ONLY = {"result_waits", "looked", "deleted"}
COPIES = {
    ("released_to", "observed"): "copied",
    ("released_to", "approved"): "copy_approved",
    ("copy_declined", "observed"): "result_declined",
    ("copy_waits", "observed"): "result_waits",
    ("looked", "observed"): "looked",
    ("deleted", "withdrawn"): "deleted",
}
UPLOADS = {
    "delivery_reported": "delivery_reported",
    "delivery_started": "delivery_unconfirmed",
    "delivery_failed": "delivery_failed",
}
PRIVATE_CLAIM_FORMATS = {
    "delivery_reported": 9,
    "recipient_changed": 9,
    "delivery_started": 10,
    "delivery_failed": 10,
    "recipient_published": 10,
}
REVIEW_OUTCOMES = {("approval", "approved"): "approved", ("approval_declined", "observed"): "declined"}
OFFER_EXTRACT = "application/vnd.comity.offered+arrow"
STOPS = ("blocked", "failed", "discarded")
FORMULA = re.compile('((?:^|[;,\t\r\n])[\\s"]*)(?=[-=+@\uff1d\uff0b\uff0d\uff20])')
Map = dict[str, Any]
Records = dict[bytes, Record]


class Mark(NamedTuple):
    """A valid cosignature. `member` is empty for an outside witness."""

    position: int
    timestamp: int
    member: str
    key: bytes


def compute_sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def compute_root(nodes: dict[tuple[int, int], bytes], first: int, size: int) -> bytes:
    """The tree hash of RFC 9162, from the hashes of leaves and subtrees by their first leaf and size."""
    if (first, size) in nodes:
        return nodes[first, size]
    ensure(size > 1, "the log has no root at this size")
    left = 1 << ((size - 1).bit_length() - 1)
    return compute_sha256(
        b"\1" + compute_root(nodes, first, left) + compute_root(nodes, first + left, size - left)
    )


def find_signature(note: str, name: str, typed_key: bytes) -> bytes:
    """The first signature in a note with the name and ID of a key; empty if there is none."""
    lines = [line.split(" ") for line in note.split("\n")[4:-1]]
    values = [b64decode(line[2]) for line in lines if line[:2] == ["\u2014", name]]
    return next((v[4:] for v in values if v[:4] == compute_sha256(f"{name}\n".encode() + typed_key)[:4]), b"")


def is_signed_by(key: bytes, value: bytes, text: str) -> bool:
    return is_valid_signature("ed25519", key, (b"", "ed25519", value), text.encode())


def parse_public_key(verifier_key: str) -> bytes:
    return b64decode(verifier_key.split("+", 2)[2])[1:]


def get_control_claim(header: Map) -> str:
    """The change of control that a header's subject stands for, if any."""
    return next(
        (c for c in CONTROLS if header.get("subject") == [compute_sha256(f"comity control {c}".encode())]), ""
    )


def list_member_ids(epoch: Record) -> set[str]:
    return {member["id"] for member in epoch.body["members"]}


def format_csv_cell(value: Any) -> str:
    text = " | ".join(value) if isinstance(value, list) else "" if value is None else str(value)
    return '"' + FORMULA.sub(r"\1'", text).replace('"', '""') + '"'


def list_credentials(record: Record, records: Records) -> list[Map]:
    """The credentials above a record, the nearest first."""
    above = records.get(record.header.get("authority", b""))
    return [above.body, *list_credentials(above, records)] if above and above.kind == "credential" else []


def list_revocations(subject: Record, about: list[Record], records: Records) -> list[Record]:
    """The revocations that act on a record (decision.md section 3)."""
    keys = {
        subject.header["key"],
        *(compute_key_id(body["key"]) for body in list_credentials(subject, records)),
    }
    revocations = [r for r in about if r.kind == "revocation" and subject.id in r.header.get("subject", [])]
    authorized_revocations = [
        r for r in revocations if "authority" not in r.header or r.header["key"] in keys
    ]
    return [r for r in authorized_revocations if r.header["member"] == subject.header["member"]]


def build_row(outcome: str, at: int, **columns: Any) -> Map:
    row = {"outcome": outcome, "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(at))}
    return row | {"decision": "", "answer": "", "versions": [], "votes": []} | columns


def derive_copy_rows(record: Record, about: list[Record], records: Records) -> Iterator[Map]:
    """The rows that an observation about copies can have: one for each version that fits its subject."""
    header = record.header
    outcome = COPIES[record.body["claim"], record.header["outcome"]]
    outcome = "result_approved" if outcome == "copy_approved" and "shown" in record.body else outcome
    parameters = record.body.get("parameters", {})
    if (outcome, parameters.get("way"), "permit" in parameters) == ("copied", "node", False):
        outcome = "may_fetch"
    for version in (r for r in about if r.header.get("outcome") == "promoted"):
        asset = version.body["asset"]
        member = header["member"]
        subjects = {
            "copy_approved": compute_sha256(asset.encode()),
            "deleted": compute_sha256(b"deleted" + version.id),
        }
        signer_fits = bool(list_credentials(record, records)) == (outcome == "looked")
        counts = outcome not in WRITERS_ONLY or (signer_fits and member == version.header["member"])
        if counts and subjects.get(outcome, version.id) in header["subject"]:
            row = build_row(outcome, header["at"], asset=asset, member=member, versions=[version.id.hex()])
            yield row | {"purpose": version.header["governance"]["purpose"]}


def get_private_claim(header: Map, body: Map, statement: Map) -> str:
    """Return the claim of the reporting member's upload, change of recipients, or entry (sections 4.3, 4.4, 4.8)."""
    claim = body.get("claim", "")
    shape = header["kind"], header.get("outcome"), len(header.get("subject", [])), header["member"]
    is_known = claim in PRIVATE_CLAIM_FORMATS and statement["v"] >= PRIVATE_CLAIM_FORMATS[claim]
    return claim if is_known and shape == ("observation", "observed", 1, statement["member"]) else ""


def derive_entry_row(record: Record, row: Map, records: Records) -> Map:
    """Return the row of a recipient's entry, and check the details that `row` discloses (section 4.8)."""
    ensure(not list_credentials(record, records), "a person signed a recipient's entry")
    columns = dict.fromkeys(("recipient_key", "recipient_name", "purpose", "destination", "change"), "")
    if details := bytes.fromhex(row["change_details"]):
        ensure(
            compute_sha256(b"comity recipient entry v1" + details) == record.body["shown"],
            "an entry's details differ",
        )
        entry = json.loads(details[33:])
        columns = {
            "recipient_key": entry["key"],
            "recipient_name": entry["name"],
            "purpose": entry["purpose"],
            "destination": entry["to"],
            "change": ("published", "removed")[details[32]],
        }
    return build_row("recipient_published", record.header["at"], member=record.header["member"], **columns)


def derive_recipient_row(record: Record, row: Map, records: Records) -> Map:
    """Return the row of a change of recipients, and check the details that `row` discloses (section 4.4)."""
    ensure(not list_credentials(record, records), "a person signed a change of recipients")
    columns = {"member": record.header["member"], "recipient": "", "change": ""}
    if details := bytes.fromhex(row["change_details"]):
        ensure(
            compute_sha256(b"comity recipient change v1" + details) == record.body["shown"],
            "a change's details differ",
        )
        change = decode(details)
        columns |= {"asset": change["asset"], "recipient": change["to"], "change": change["change"]}
    return build_row("recipient_changed", record.header["at"], **columns)


def find_key_recipient(header: Map, body: Map, statement: Map) -> str:
    """Return the recipient if a record is the reporting member's key delivery (section 4.6)."""
    is_own = statement["v"] >= 10 and (header["kind"], header["member"]) == (
        "share_release",
        statement["member"],
    )
    if not is_own or body.get("files") or not all(map(body.get, ("to", "intent", "permit", "versions"))):
        return ""
    recipient = body["to"].removeprefix("spiffe://").split("/")[0]
    return recipient if recipient != header["member"] else ""


def derive_key_row(record: Record, recipient: str, records: Records) -> Map:
    """Section 4.6."""
    versions = record.body["versions"]
    columns = {"member": record.header["member"], "recipient": recipient}
    if versions[0] in records:
        columns["asset"] = records[versions[0]].body["asset"]
    if record.body["intent"] in records:
        columns["purpose"] = records[record.body["intent"]].body["purpose"]
    return build_row("key_sent", record.header["at"], versions=sorted(i.hex() for i in versions), **columns)


def derive_grant_row(record: Record, statement: Map) -> Map | None:
    """Section 4.7."""
    header = record.header
    body = record.body
    if statement["v"] < 10 or header["member"] != statement["member"] or header.get("authority"):
        return None
    if record.kind == "transition" and body["type"] == "release":
        columns = {"asset": body["asset"], "purpose": body.get("purpose", "")}
        return build_row("waived", header["at"], member=header["member"], **columns)
    if record.kind == "observation" and (body["claim"], header["outcome"]) == ("certified", "observed"):
        return build_row("certified", header["at"], member=header["member"], asset="")
    return None


def derive_basis(row: Map, member: str) -> str:
    """Section 4.5."""
    is_written = row["decision"] and row["versions"]
    is_sent = row["outcome"] in {"copied", "delivery_reported", "key_sent"}
    is_sent = is_sent or (row["status"] == "served" and member in row["owners"])
    if row["member"] != member:
        return (
            "stated" if is_sent or (is_written and (row["classes_left"] or member in row["owners"])) else ""
        )
    if is_written and row["classes_left"]:
        return "declared" if row["declared_recipient"] else "observed"
    return "observed" if is_sent else ""


def derive_upload_row(record: Record, row: Map, about: list[Record], records: Records) -> Map:
    """Return the row of an upload, and check the details that `row` discloses (section 4.3)."""
    (version,) = (r for r in about if [r.id] == record.header["subject"])
    member = record.header["member"]
    ensure(not list_credentials(record, records), "a person signed a delivery")
    ensure(
        (version.header["outcome"], version.header["member"]) == ("promoted", member), "a foreign delivery"
    )
    names = ("destination", "uploaded_sha256", "uploaded_bytes", "delivery_salt")
    destination, digest, size, salt = (row[name] for name in names)
    recipient = {"recipient": row.get("recipient_key"), "recipient_name": row.get("recipient_name")}
    recipient = {name: value for name, value in recipient.items() if value}
    outcome = UPLOADS[record.body["claim"]]
    packing = {name: row[name] for name in ("key_fingerprint", "name_in_zip") if row.get(name)}
    if recipient or packing or (destination, digest, size, salt) != ("", "", None, ""):
        details = {"destination": destination, "salt": bytes.fromhex(salt), **recipient}
        if outcome == "delivery_reported":
            prefix = b"comity delivery v2" if packing else b"comity delivery v1"
            signed = prefix + encode(details | packing | {"sha256": bytes.fromhex(digest), "size": size})
        else:
            ensure((digest, size, packing) == ("", None, {}), "an attempt has an uploaded file")
            signed = b"comity delivery attempt v1" + encode(details)
        ensure(compute_sha256(signed) == record.body["shown"], "a delivery's details differ")
    return build_row(
        outcome,
        record.header["at"],
        asset=version.body["asset"],
        member=member,
        versions=[version.id.hex()],
        purpose=version.header["governance"]["purpose"],
    )


def read_stop_outputs(header: Map, body: Map) -> set[int]:
    """Return the class indexes in a well-formed stop, or an empty set for any other record (execution.md 3.2)."""
    values = body.get("parameters", {})
    shape = header["kind"], body.get("claim"), header.get("outcome"), len(header.get("subject", []))
    if shape != ("observation", "step_stopped", "observed", 1) or values.get("status") not in STOPS:
        return set()
    ranges = [text.split("-") for text in values["outputs"].split(" ")]
    return {index for ends in ranges for index in range(int(ends[0]), int(ends[-1]) + 1)}


def derive_status(
    intent: Record,
    index: int,
    decision: Record,
    about: list[Record],
    materializations: list[Record],
    *,
    is_replaced: bool,
    version: int,
) -> Map:
    """Return the status and stops of a decision's row (section 4.1)."""
    stops = {
        r.id.hex(): r.body["parameters"]
        for r in about
        if decision.kind == "permit"
        and (r.header.get("subject"), r.header.get("authority"))
        == ([decision.id], decision.header["authority"])
        and index in read_stop_outputs(r.header, r.body)
    }
    group = intent.body["classes"][index]
    run = intent.body["run"]
    ranges = [r for c in decision.body.get("claims", []) if c["index"] == index for r in c["extent"]["items"]]
    permitted = {
        item.get("partition", "") for first, last in ranges for item in group["items"][first : last + 1]
    }
    has_version = any(r.body["permit"] == decision.id for r in materializations)
    is_staged = any(
        (r.header["member"], r.body["permit"], r.body["asset"])
        == (intent.header["member"], decision.id, group["asset"])
        and r.body.get("partition", "") in permitted
        for r in about
        if r.header.get("outcome") == "staged"
    )
    is_extract = group["asset"].split("/")[1] == "_extracts"
    rules = [
        ("adopted", has_version and (run["orchestrator"], run.get("step")) == ("comity", "adopt")),
        ("written", has_version and permitted <= {r.body.get("partition", "") for r in materializations}),
        ("partly written", has_version),
        ("blocked", not permitted),
        ("served", version >= 10 and is_staged and is_extract and group.get("media_type") != OFFER_EXTRACT),
        *((name, any(stop["status"] == name for stop in stops.values())) for name in STOPS),
        ("", is_extract),
        ("discarded", is_replaced or is_staged or intent.header["realm"] == "preview/dry_run"),
    ]
    causes = {cause for stop in stops.values() for cause in stop.get("causes", "").split()}
    status = next((name for name, applies in rules if applies), "never reported")
    return {"status": status, "stops": sorted(stops), "stop_causes": sorted(causes)}


def derive_class_rows(
    intent: Record, index: int, about: list[Record], records: Records, statement: Map
) -> list[Map]:
    """The rows of one class of an intent (section 4)."""

    def list_vote_modes(votes: list[Record]) -> list[str]:
        return sorted(
            f"{v.header['member']}: {v.body['judgements'][index]['outcome']['mode']}" for v in votes
        )

    member = intent.header["member"]
    asset = intent.body["classes"][index]["asset"]
    rows = []
    related = [r for r in about if intent.id in (r.body.get("intent"), *r.header.get("subject", []))]
    related.sort(key=lambda r: (r.body.get("t", 0), r.header["at"], r.id))
    decisions = [r for r in related if r.kind in {"permit", "refusal"} and r.header["member"] == member]
    materializations = [
        r for r in related if r.header.get("outcome") == "promoted" and r.body["asset"] == asset
    ]
    newest = {r.body["ask"]: r for r in decisions}
    for decision in decisions:
        body = decision.body
        versions = sorted(r.id.hex() for r in materializations if r.body["permit"] == decision.id)
        votes = list_vote_modes([records[i] for i in body["votes"]])
        unclaimed_outcome = "refuse" if any(vote.endswith(": refuse") for vote in votes) else "defer"
        mode = next((c["mode"] for c in body.get("claims", []) if c["index"] == index), unclaimed_outcome)
        is_replaced = member == statement["member"] and decision is not decisions[-1]
        status = (
            derive_status(
                intent,
                index,
                decision,
                about,
                materializations,
                is_replaced=is_replaced,
                version=statement["v"],
            )
            if statement["v"] >= 8
            else {}
        )
        if versions or status.get("stops") or newest[body["ask"]] is decision:
            rows.append(
                build_row(
                    mode, body["t"], decision=decision.id.hex(), versions=versions, votes=votes, **status
                )
            )
    decline = None
    for review in related:
        outcome = REVIEW_OUTCOMES.get((review.body.get("claim", ""), review.header.get("outcome", "")))
        if outcome and any("approve" in body["actions"] for body in list_credentials(review, records)[:1]):
            rows.append(build_row(outcome, review.header["at"], answer=review.id.hex()))
            if not list_revocations(review, about, records):
                decline = rows[-1] if outcome == "declined" else None
    decided = max((r.body["t"] for r in decisions), default=-1)
    last = list(
        {r.header["member"]: r for r in related if r.kind == "vote" and r.body["t"] > decided}.values()
    )
    needs = {n["code"] for vote in last for n in vote.body["judgements"][index]["outcome"].get("needs", [])}
    withdrawn = list_revocations(intent, about, records)
    if decline and "approval" in needs and not withdrawn:
        decline["votes"] = list_vote_modes(last)
    elif last or not decisions:
        waiting = "expired" if intent.body["expires"] <= statement["made"] else "defer"
        outcome = "withdrawn" if withdrawn else "voted" if member != statement["member"] else waiting
        timestamp = max((vote.body["t"] for vote in last), default=intent.header["at"])
        rows.append(build_row(outcome, timestamp, votes=list_vote_modes(last)))
    return [row | {"asset": asset, "member": member, "purpose": intent.body["purpose"]} for row in rows]


class Report:
    """A report with a verified statement (section 2). A failed MUST and a finding both raise `Bad`."""

    def __init__(self, files: dict[str, bytes], trusted_fingerprint: str) -> None:
        self.roots = read_roots(files["roots.toml"])
        self.digest = compute_sha256(files["statement.json"])
        ensure(fingerprint(self.roots) == trusted_fingerprint, "the roots have another fingerprint")
        statement = self.statement = json.loads(files["statement.json"])
        ensure(
            statement["v"] in {4, 5, 6, 7, 8, 9, 10} and statement["claim"] == "audit", "the form is unknown"
        )
        self.member = statement["member"]
        self.log = statement["log"]
        question = statement["question"]
        self.since = question["since"]
        self.before = question["before"]
        self.has_filter = any(question[name] for name in FILTERS)
        bundle = self.bundle(files["statement.bundle"])
        signed = bundle.records[bundle.targets[0]]
        ensure((signed.kind, signed.body["claim"]) == ("observation", "audit"), "the claim is not audit")
        ensure(bundle.find(signed.header["authority"], "node_certificate"), "the signer is not a node")
        stated_fields = signed.body["shown"], signed.header["member"], signed.header["at"]
        ensure(stated_fields == (self.digest, self.member, statement["made"]), "another statement was signed")
        self.epochs = list(bundle.epochs.values())
        ensure(
            self.epochs[-1].body["coalition_name"] == statement["coalition"], "the coalition's name differs"
        )
        self.files = {path: files[path] for path in statement["files"]}
        for path, data in self.files.items():
            ensure(compute_sha256(data).hex() == statement["files"][path], f"{path} has another digest")
        self.rows = [json.loads(line) for line in self.files["decisions.jsonl"].splitlines()]
        self.records: Records = {}
        self.ids: dict[int, bytes] = {}
        self.headers: dict[int, Map] = {}
        self.trees: dict[str, dict[tuple[int, int], bytes]] = {}
        self.marks: list[Mark] = []
        self.size = 0
        self.gap = False

    def bundle(self, data: bytes) -> Bundle:
        return verified(data, self.roots["coalition"], self.roots["epoch_number"], self.roots["epoch"])

    def lines(self, path: str) -> list[bytes]:
        return [b64decode(line, validate=True) for line in self.files[path].splitlines()]

    def changes(self, claim: str) -> list[Map]:
        """The parameters and times of the changes of control with one claim."""
        records = [r for r in self.controls if r.body["claim"] == claim]
        return [Counter(r.body.get("parameters", {}) | {"at": r.header["at"]}) for r in records]

    def read_tree(self, number: int, origin: str, size: int) -> None:
        nodes = self.trees[origin] = {}
        data = self.files[f"log/{number}.ids"]
        subtrees = self.log.get("subtrees", {}).get(origin, [])
        ensure(self.log.get("after") or not subtrees, "a whole report has subtrees")
        ensure(len(data) == 32 * (size - sum(tree[1] for tree in subtrees)), "the number of ids is wrong")
        end = 0
        leaves = list[int]()
        for first, count, digest in subtrees:
            is_aligned = count > 0 and count.bit_count() == 1 and first % count == 0
            ensure(is_aligned and end <= first <= size - count, "a subtree is misplaced")
            leaves += range(end, first)
            nodes[first, count], end = bytes.fromhex(digest), first + count
        for index, leaf in enumerate([*leaves, *range(end, size)]):
            self.ids[self.size + leaf] = data[32 * index : 32 * index + 32]
            nodes[leaf, 1] = compute_sha256(b"\0" + self.ids[self.size + leaf])

    def read_marks(self, number: int, origin: str) -> None:
        records = list(self.records.values())
        certificates = [r for r in records if r.kind == "node_certificate"]
        own_keys = {
            r.body["key"]["value"]: r.body["key"] for r in certificates if r.header["member"] == self.member
        }
        prefix = f"{self.member[:170]}/log/{self.roots['coalition'][:16].hex()}/"
        key = {prefix + compute_key_id(own_keys[value])[:16].hex(): value for value in own_keys}[
            re.sub(r"/\d{1,12}$", "", origin)
        ]
        key_hash = compute_sha256(f"{origin}\n\1".encode() + key)[:4].hex()
        vkey = f"{origin}+{key_hash}+".encode() + b64encode(b"\1" + key) + b"\n"
        ensure(self.files.get(f"log/{number}.vkey", vkey) == vkey, "the log's verifier key is wrong")
        outside = {parse_public_key(text): text.split("+")[0] for text in self.log["witnesses"]}
        cosigners = []
        for certificate in certificates:
            value = certificate.body["key"]["value"]
            member = certificate.header["member"]
            outside.pop(value, None)
            is_compromised = any(
                "compromised_since" in r.body for r in list_revocations(certificate, records, {})
            )
            if value == key if member == self.member else value not in own_keys and not is_compromised:
                cosigners.append((certificate.body["node"].removeprefix("spiffe://"), value, member))
        cosigners += [
            (name, k, "") for k, name in outside.items() if not name.startswith(f"{self.member}/node/")
        ]
        notes = [self.files[f"log/{number}.checkpoint"], *self.lines(f"log/{number}.notes")]
        for note in (data.decode() for data in notes if data):
            size = int(note.split("\n")[1])
            text = f"{origin}\n{size}\n{b64encode(compute_root(self.trees[origin], 0, size)).decode()}\n"
            ensure(note.startswith(text + "\n"), "the leaves do not lead to a checkpoint")
            ensure(
                is_signed_by(key, find_signature(note, origin, b"\1" + key), text),
                "a checkpoint is not signed",
            )
            for name, value, member in cosigners:
                cosignature = find_signature(note, name, b"\4" + value)
                timestamp = int.from_bytes(cosignature[:8])
                if 0 < timestamp < 1 << 63 and is_signed_by(
                    value, cosignature[8:], f"cosignature/v1\ntime {timestamp}\n{text}"
                ):
                    self.marks.append(Mark(self.size + size, timestamp, member, value))

    def check_logs(self) -> None:
        """Section 3, checks 1 to 4."""
        for bundle in (self.bundle(self.files[path]) for path in self.log["bundles"]):
            self.records |= bundle.records | bundle.epochs
            self.epochs = list(bundle.epochs.values())
        for number, (origin, size) in enumerate(self.log["logs"].items(), 1):
            self.read_tree(number, origin, size)
            self.read_marks(number, origin)
            self.size += size
        logged_records = [self.records[i] for i in dict.fromkeys(self.ids.values()) if i in self.records]
        self.timeline = [r for r in logged_records if r.kind in TIMELINE or get_control_claim(r.header)]
        own_records = [
            r for r in logged_records if r.header["member"] == self.member and "authority" in r.header
        ]
        own_records = [r for r in own_records if not list_credentials(r, self.records)]
        self.controls = [r for r in own_records if get_control_claim(r.header) == r.body.get("claim")]
        begins = {change["log"]: change for change in self.changes("log_begins")}
        declared_logs = {
            r.body["parameters"]["log"]
            for r in self.records.values()
            if get_control_claim(r.header) == "log_begins"
        }
        ensure(begins.keys() == self.trees.keys() == declared_logs, "a log or its beginning is missing")
        previous: list[Any] = [0, 0, 0]
        for origin, size in self.log["logs"].items():
            ensure(
                [begins[origin][n] for n in ("previous", "size", "root")] == previous, "the logs do not join"
            )
            previous = [origin, size, compute_root(self.trees[origin], 0, size).hex()]
        for count, record in enumerate(self.controls):
            ensure(
                record.body.get("parameters", {}).get("controls", 0) <= count,
                "a change of control is missing",
            )

    def includes_bounds(self, marks: list[Mark]) -> bool:
        limit = min((m.position for m in marks if m.timestamp >= self.since - LATE_S), default=self.size)
        older_marks = [m for m in marks if m.timestamp < self.since - LATE_S and m.position <= limit]
        first = max(
            (m.position for m in [m for m in older_marks if m.member != self.member] or older_marks),
            default=0,
        )
        later = [m for m in marks if m.member != self.member] or marks
        end = min((m.position for m in later if m.timestamp >= self.before + LATE_S), default=self.size)
        return bool(self.log["headers"] and self.log["headers"][0] <= first and end <= self.log["headers"][1])

    def check_headers(self) -> None:
        """Section 3, checks 5 to 7."""
        ensure(self.includes_bounds(self.marks), "the range is too narrow")
        prunings = sorted(self.changes("pruned"), key=lambda change: change["position"])
        pruned_positions = []
        for position, data in zip(range(*self.log["headers"]), self.lines("log/headers"), strict=True):
            leaf = self.ids[position]
            if data:
                signed = b"DSSEv1 %d %s %d %s" % (len(TYPE), TYPE.encode(), len(data), data)
                ensure(compute_sha256(signed) == leaf, "a header does not give its leaf")
                header = self.headers[position] = decode(data)
                is_timeline_record = header["kind"] in TIMELINE or get_control_claim(header)
                ensure(not is_timeline_record or leaf in self.records, "the timeline lacks a record")
            else:
                pruning = next((p for p in prunings if p["position"] > position), {"records": 0})
                pruning["records"] -= 1
                ensure(pruning["records"] >= 0, "a record is gone")
                pruned_positions.append(position)
        self.gap |= max(pruned_positions, default=-1) > min(self.own_headers(), default=self.size)

    def own_headers(self) -> dict[int, Map]:
        period = range(self.since, self.before)
        return {
            p: header
            for p, header in self.headers.items()
            if header["member"] == self.member and header["at"] in period
        }

    def check_rows(self) -> None:
        """Sections 4 and 9."""
        groups: dict[str, list[Map]] = {}
        warning = "This row is unverified because it has no bundle."
        warning = warning if self.statement["v"] >= 7 else "No bundle proves this row."
        for row in self.rows:
            ensure(("status" in row) == (self.statement["v"] >= 8), "a row has the columns of another form")
            ensure(("delivery" in row) == (self.statement["v"] >= 9), "a row has the columns of another form")
            ensure(
                ("recipient_key" in row) == (self.statement["v"] >= 10),
                "a row has the columns of another form",
            )
            if self.statement["v"] >= 9 and row["bundle"]:
                ensure(row["basis"] == derive_basis(row, self.member), "a row's basis differs")
            groups.setdefault(row["record"], []).append(row)
            ensure(row["bundle"] or warning in row["own_word"], "a row lacks its warning")
        ensure([row for rows in groups.values() for row in rows] == self.rows, "a record's rows stand apart")
        bundles = {
            path: self.bundle(data) for path, data in self.files.items() if path.startswith("bundles/")
        }
        for name, number in sorted({(row["record"], row["bundle"]) for row in self.rows if row["bundle"]}):
            parts = [b for path, b in bundles.items() if re.split("[-/.]", path)[1] == number]
            self.check_record(bytes.fromhex(name), [r for r in groups[name] if r["bundle"] == number], parts)
        ensure(Counter(row["outcome"] for row in self.rows) == self.statement["totals"], "the totals differ")
        table = [*map(list, self.rows[:1]), *(row.values() for row in self.rows)]
        text = "\ufeff" + "".join(",".join(map(format_csv_cell, line)) + "\r\n" for line in table)
        csv = self.files["decisions.csv"]
        ensure(csv == text.encode() if self.rows else len(csv.splitlines()) == 1, "the CSV differs")
        for record in (r for bundle in bundles.values() for r in bundle.records.values()):
            if record.kind in {"policy", "owner_policy"} and record.body.get("rules"):
                path = f"policies/{record.kind}-{compute_sha256(record.body_bytes)[:8].hex()}.cedar"
                ensure(self.files[path] == record.body["rules"].encode(), "a policy's rules differ")
        epochs = {}
        for number in {row["epoch"] for row in self.rows} - {None}:
            body = self.epochs[number].body
            rules = [("taxonomy", body["taxonomy"]), *(("policy", digest) for digest in body["policies"])]
            epochs[str(number)] = [f"policies/{kind}-{digest[:8].hex()}" for kind, digest in rules]
        ensure(epochs == self.statement["epochs"], "the epochs' policies differ")

    def check_record(self, record_id: bytes, rows: list[Map], bundles: list[Bundle]) -> None:
        records = {i: record for bundle in bundles for i, record in bundle.records.items()}
        record = records[record_id]
        about = [records[i] for i in {i for b in bundles for i in b.targets}]
        if record.kind == "intent":
            classes = range(len(record.body["classes"]))
            derived = [
                row for i in classes for row in derive_class_rows(record, i, about, records, self.statement)
            ]
            ensure(self.has_filter or len(rows) >= len(derived), "a record lacks one of its rows")
        elif recipient := find_key_recipient(record.header, record.body, self.statement):
            derived = [derive_key_row(record, recipient, records)]
        elif grant := derive_grant_row(record, self.statement):
            derived = [grant]
        elif (claim := get_private_claim(record.header, record.body, self.statement)) in UPLOADS:
            derived = [derive_upload_row(record, rows[0], about, records)]
        elif claim == "recipient_published":
            derived = [derive_entry_row(record, rows[0], records)]
        elif claim == "recipient_changed":
            derived = [derive_recipient_row(record, rows[0], records)]
        else:
            ensure(record.kind == "observation" and len(rows) == 1, "a row does not follow from its records")
            derived = list(derive_copy_rows(record, about, records))
        for row in (row | {"versions": sorted(row["versions"])} for row in rows):
            matching_rows = [columns for columns in derived if columns.items() <= row.items()]
            ensure(matching_rows, "a row does not follow from its records")
            derived.remove(matching_rows[0])

    def has_ended(self, start: int, bodies: dict[int, bytes]) -> bool:
        """Check whether the period has a delivery or failure that ends the start at a position (section 4.3)."""
        for position, data in bodies.items():
            if self.headers[position].get("subject") == self.headers[start]["subject"]:
                claim = get_private_claim(self.headers[position], decode(data), self.statement)
                is_same = decode(data).get("shown") == decode(bodies[start]).get("shown")
                if claim == "delivery_reported" or (claim == "delivery_failed" and is_same):
                    return True
        return False

    def check_missing(self, pruned: int) -> None:  # noqa: PLR0912  # one branch per row of the specification's table
        """Section 5. Form 4 has no bodies of observations."""
        headers = self.own_headers()
        bodies = dict[int, bytes]()
        if self.statement["v"] >= 5:
            kinds = {"observation", "share_release"} if self.statement["v"] >= 10 else {"observation"}
            positions = [position for position, header in headers.items() if header["kind"] in kinds]
            bodies = dict(zip(positions, self.lines("log/observations"), strict=True))
        records, decisions, response_ids = (
            {row[n] for row in self.rows} for n in ("record", "decision", "answer")
        )
        versions = {version for row in self.rows if row["decision"] for version in row["versions"]}
        withdrawals = {entry for row in self.rows for entry in row["taken_back"]}
        stops = {stop for row in self.rows for stop in row.get("stops", [])}
        signers = {
            self.ids[p].hex(): header["authority"]
            for p, header in self.headers.items()
            if (header["kind"], header["member"]) == ("permit", self.member)
        }
        permits = [
            (header.get("subject"), header["at"])
            for header in self.headers.values()
            if header["kind"] == "permit"
        ]
        for position, header in headers.items():
            name = self.ids[position].hex()
            kind = header["kind"]
            outcome = header.get("outcome", "")
            subject = header.get("subject", [b""])[0].hex()
            is_reported = True
            if header["at"] < pruned:
                continue
            if kind in {"intent", "vote"}:
                is_reported = (name if kind == "intent" else subject) in records
            elif kind in {"permit", "refusal"}:
                is_reported = name in decisions or (
                    kind == "permit" and (header["subject"], header["at"] + 1) in permits
                )
            elif outcome == "promoted":
                is_reported = name in versions
            elif outcome in {"rolled_back", "quarantined"} and subject in versions:
                is_reported = f"{outcome} {subject}" in withdrawals
            elif position in bodies:
                ensure(
                    compute_sha256(bodies[position]) == header["body"]["digest"],
                    "an observation has another body",
                )
                claim = decode(bodies[position]).get("claim"), outcome
                if find_key_recipient(header, decode(bodies[position]), self.statement):
                    is_reported = name in records
                elif claim in REVIEW_OUTCOMES:
                    is_reported = subject not in records or name in response_ids
                elif private := get_private_claim(header, decode(bodies[position]), self.statement):
                    has_ended = private == "delivery_started" and self.has_ended(position, bodies)
                    self.gap |= name not in records and not has_ended
                elif claim in COPIES and name not in records:
                    is_reported = self.gap = COPIES[claim] in WRITERS_ONLY
                elif (
                    self.statement["v"] >= 8
                    and name not in stops
                    and read_stop_outputs(header, decode(bodies[position]))
                ):
                    self.gap |= subject not in signers
                    is_reported = subject not in signers or signers[subject] != header.get("authority")
            ensure(is_reported, f"no row shows the {kind} {name}")

    def check_continues(self, earlier: Report) -> None:
        """Section 8."""
        for origin, size in earlier.log["logs"].items():
            ensure(
                compute_root(self.trees[origin], 0, size) == compute_root(earlier.trees[origin], 0, size),
                "the log was changed",
            )
        needed = earlier.timeline if self.log["headers"] and not self.log.get("after") else earlier.controls
        ensure(
            {r.id for r in needed} <= {r.id for r in self.timeline}, "the timeline lacks an earlier record"
        )

    def members_since(self, timestamp: int) -> set[str]:
        """The other members of the epoch in force at a time, and of later epochs."""
        first = max(
            (n for n, epoch in enumerate(self.epochs) if epoch.body["started"] <= timestamp), default=0
        )
        return {member for epoch in self.epochs[first:] for member in list_member_ids(epoch)} - {self.member}

    def witnesses(self, required_witnesses: set[bytes]) -> Map:
        """Section 6, and the tone of a report that is enforced and whole."""
        marks, latest = (
            [m for m in self.marks if m.member != self.member],
            self.statement["made"] + COSIGNED_AHEAD_S,
        )
        ensure(required_witnesses <= {mark.key for mark in marks}, "a named witness has not cosigned")
        marks = [
            m
            for m in marks
            if m.key in required_witnesses
            or (m.timestamp <= latest and m.member in self.members_since(m.timestamp))
        ]
        until = {}
        for mark in sorted(marks) if self.includes_bounds(marks) else []:
            later = [
                header["at"] - 1 for position, header in self.headers.items() if position >= mark.position
            ]
            until[mark.member or mark.key.hex()] = min([mark.timestamp, *later])
        confirming_witnesses = {
            witness for witness, timestamp in until.items() if timestamp >= self.before - 1
        }
        is_green = confirming_witnesses and confirming_witnesses >= list_member_ids(self.epochs[-1]) - {
            self.member
        }
        is_calm = not self.members_since(self.since) and all(mark.member for mark in marks)
        return {
            "witnessed": bool(confirming_witnesses),
            "witnessed_until": max(until.values(), default=None),
            "unwitnessed": self.size - max((mark.position for mark in marks), default=0),
            "tone": "calm" if is_calm else "green" if is_green else "warning",
        }

    def iter_loss_intervals(self) -> Iterator[tuple[int, int]]:
        """Yield the first and last second of each `records_lost` record's interval (section 7)."""
        intervals = dict[str, tuple[int, int]]()
        log = ""
        latest = 0
        for record in self.controls:
            values = record.body.get("parameters", {})
            at = record.header["at"]
            if record.body["claim"] == "records_lost":
                yield intervals.get(values.get("log"), (0, max(at, latest)))
            elif record.body["claim"] == "log_begins":
                intervals[log] = min(values.get("backup") or latest, at), max(at, latest)
                log = values["log"]
            latest = max(latest, at)

    def is_covered(self) -> bool:
        """Whether the log covers the period: section 7's reasons against both `enforced` and `whole`."""
        begins = self.changes("log_begins")
        restores = [(c["backup"], c["restored"], c["at"]) for c in begins if c["restored"]]
        spans = [(min(times), max(times)) for times in restores]
        spans += [(0, change["at"]) for change in begins if change["cause"] in {"upgrade", "lost"}]
        spans += self.iter_loss_intervals()
        has_gap = any(first < self.before and self.since <= last for first, last in spans)
        return bool(self.log["headers"] and begins and begins[0]["at"] < self.before and not has_gap)

    def had_audit_mode(self) -> bool:
        states = self.changes("audit_mode")
        ends = [*accumulate((max(state["at"], state["latest"]) for state in states), max), self.before][1:]
        spans = [
            (s["at"], end) for s, end in zip(states, ends, strict=True) if s["patterns_a"] or s["others"]
        ]
        spans += [(0, state["at"]) for state in states if state["earlier"]]
        return any(first < self.before and self.since <= last for first, last in spans)

    def has_late_record(self, earlier: Report | None) -> bool:
        marks = [m[:2] for m in self.marks] + ([(earlier.size, earlier.statement["made"])] if earlier else [])
        keys = {r.header["key"] for r in self.controls if r.body["claim"] == "log_begins"}
        first = {leaf: position for position, leaf in reversed(self.ids.items())}
        signed = [
            (first[self.ids[position]], header["at"])
            for position, header in self.headers.items()
            if header["key"] in keys
        ]
        return any(
            end <= position and timestamp < min(self.before, t - LATE_S)
            for position, timestamp in signed
            for end, t in marks
        )

    def result(self, earlier: Report | None = None, witness: str = "") -> Map:
        """Make the checks of sections 3 to 9, once, and return the headline."""
        self.check_logs()
        if self.log["headers"]:
            self.check_headers()
        self.check_rows()
        pruned = max(
            (c["before"] or c["pruned"] for claim in CONTROLS for c in self.changes(claim)), default=0
        )
        if self.log["headers"] is not None and not self.has_filter:
            self.check_missing(pruned)
        coverage = self.statement["coverage"]
        unproved_count = sum(not row["bundle"] for row in self.rows)
        ensure(not coverage["missing"] and not coverage["missing_count"], "the node misses records")
        if earlier:
            earlier.result()
            self.check_continues(earlier)
        is_enforced = self.is_covered() and not self.had_audit_mode()
        is_incomplete = pruned > self.since or unproved_count or self.gap or self.has_late_record(earlier)
        is_complete = (
            self.is_covered() and not is_incomplete and bool(self.files[f"log/{len(self.trees)}.checkpoint"])
        )
        result = {"status": 0, "form": self.statement["v"], "totals": self.statement["totals"]}
        result |= {"rows_unproved": unproved_count, "continues": True if earlier else None}
        result |= {"statuses": Counter(row["status"] for row in self.rows if row.get("status"))}
        result |= {"enforced": is_enforced, "whole": is_complete, "unchecked": UNCHECKED}
        result |= self.witnesses({parse_public_key(witness)} if witness else set())
        return result if is_enforced and is_complete else result | {"tone": "warning"}


def verify(
    files: dict[str, bytes],
    trusted_fingerprint: str,
    after: dict[str, bytes] | None = None,
    witness: str = "",
) -> Map:
    """The result for a report's files by path, under the roots with the fingerprint `trusted_fingerprint`."""
    try:
        report = Report(files, trusted_fingerprint)
        earlier = Report(after, trusted_fingerprint) if after else None
        if earlier and report.log.get("after") and report.log["after"]["statement"] != earlier.digest.hex():
            return {"status": 2, "reason": "the short report names another earlier report"}
        return report.result(earlier, witness)
    except Bad as error:
        return {"status": 1, "reason": str(error)}
    except (LookupError, ValueError, TypeError, AttributeError) as error:
        return {"status": 1, "reason": f"malformed: {error!r}"}
