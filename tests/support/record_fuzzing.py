"""Generates validly signed but malformed records of every kind, as a faulty member's node might send them.

Each round rewrites the sample records for a real coalition, and mutates some of them. Later records refer to the
mutated ones, so that a malformed intent is followed by its vote request, permit, and materialization record.
"""

from __future__ import annotations

import functools
import re
import sys
from dataclasses import replace
from random import Random

import msgspec
import msgspec.inspect as mi

from comity.attestation.authority.signing import sign_record
from comity.protocol.errors import ComityError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import decode, encode
from comity.protocol.serialization.envelope import Header, build_body_reference
from comity.protocol.serialization.identifiers import sha256
from sample_records import (
    NORTH,
    SOUTH,
    T0,
    YEAR,
    build_sample_records,
    derive_sample_digest,
    derive_sample_key,
)

HEADER_FIELDS = ("at", "realm", "scopes", "name", "number", "subject", "outcome", "governance")
"""The header fields that an author can choose freely without invalidating the signature."""
ATTEMPTS = 20
"""How often to mutate a record in search of a body that fits its schema, and so reaches the code behind the decoder."""
EDGE_TEXTS = (
    *("", "*", "**", "/", "a", "0", "-1", "a/", "a b", "%", "%zz", "[", "\x00", "\n", "é", "x" * 200, "9" * 30),
    *("*/**", f"{SOUTH}/**", f"{SOUTH}/plain/a", f"{NORTH}/plain/a", f"{NORTH}/%ff", "b.example", "b.example/a"),
    *(f"spiffe://{NORTH}", f"spiffe://{NORTH}/node/n2", f"spiffe://{SOUTH}/node/n1", "preview/a", "/ip4/x/tcp/0"),
)  # fmt: skip

get_type_info = functools.cache(mi.type_info)


@functools.cache
def list_protocol_words():
    """Return the short strings in Comity's constants, which include the claims, codes, and parameters that it reads."""
    words = set()
    for name, module in sorted(sys.modules.items()):
        if name.startswith(("comity.protocol.", "comity.attestation.")):
            words.update(v for k, v in vars(module).items() if k.isupper() and isinstance(v, str))
    return sorted(word for word in words if len(word) < 40)


def to_tree(struct):
    return msgspec.to_builtins(struct, builtin_types=(bytes,))


class RecordFuzzer:
    """A seeded source of records that are signed by the member `NORTH`.

    Args:
        identities: the member's signing identities, by the names `organization` and `node`.
    """

    def __init__(self, seed, identities):
        self.random = Random(seed)
        self.identities = identities
        self.ids = [bytes(32)]
        self.targets = {}
        """The IDs of honest members' records by kind, which malformed records often refer to."""
        self._records = [b"not a record"]
        self._texts = dict.fromkeys(EDGE_TEXTS)
        self._renamed = {}
        self._now = T0
        self._epoch = None

    def build_round(self, epoch, next_epoch, now):
        """Return a record of each kind for the epoch `epoch`, and a second vote. `next_epoch` is a valid draft."""
        samples = build_sample_records()
        self._now = now
        self._epoch = epoch
        last_version = self._renamed.get(samples["actuation"].id, bytes(32))
        self._renamed = {
            samples["epoch"].id: epoch.id,
            derive_sample_digest("engine"): epoch.body.engines[0],
            derive_sample_digest("epoch after"): next_epoch.id,
            derive_sample_digest("actuation of patients"): last_version,
            derive_sample_digest("actuation before"): last_version,
        }
        # Some rounds claim to decide or carry out an honest member's step.
        borrowed = self.targets if self.random.random() < 0.3 else {}
        records = {}
        for kind, sample in samples.items():
            template = next_epoch if kind == "epoch" else sample
            header = to_tree(template.header)
            body = to_tree(decode_body(template))
            if kind != "epoch":
                header = self._translate(header)
                body = self._translate(body) | {"salt": self.random.randbytes(32)}
            if kind in ("prepare", "commit"):
                header["subject"] = [next_epoch.id]
            elif kind == "misbehaviour":
                pair = sorted((records["vote"], records["second vote"]), key=lambda vote: vote.id)
                header["subject"] = [vote.id for vote in pair]
                body["records"] = [vote.to_bytes() for vote in pair]
            elif kind in ("revocation", "suspension") and self.random.random() < 0.8:
                # Otherwise, no intent would get past the check of its credential.
                header["subject"] = [self.random.choice(self.ids[-200:])]
            records[kind] = self._sign(template, header, body)
            if kind == "vote":
                records["second vote"] = self._sign(template, header, body | {"salt": bytes(32)})
            if kind != "epoch":
                is_borrowed = kind in borrowed and kind != "credential" and self.random.random() < 0.8
                self._renamed[sample.id] = (
                    self.random.choice(borrowed[kind]) if is_borrowed else records[kind].id
                )
            self.ids.append(records[kind].id)
            self._records = [*self._records[-60:], records[kind].to_bytes()]
        return records

    def mutate_record(self, record):
        """Return a changed version of a genuine record of this member's node."""
        return self._sign(record, to_tree(record.header), to_tree(decode_body(record)), chance=1)

    def _translate(self, value, field=""):
        """Replace the IDs and times in part of a sample record with those of the real coalition."""
        if isinstance(value, dict):
            self._texts.update(dict.fromkeys(value))
            return {key: self._translate(item, key) for key, item in value.items()}
        if isinstance(value, list | tuple):
            items = [self._translate(item, field) for item in value]
            return sorted(set(items)) if items and isinstance(items[0], bytes) else items
        if field in ("scope", "scopes"):
            return self._epoch.coalition
        if isinstance(value, bytes):
            return self._renamed.get(value, value)
        if isinstance(value, str):
            self._texts[value] = None
        elif isinstance(value, int) and abs(value - T0) <= YEAR:
            # The sample vote request has the time `T0 + 10`.
            return value - T0 - 10 + self._now
        return value

    def _choose_identity(self, template):
        if template.kind.signer == "ballot":
            return replace(self.identities["node"], authority=None)
        authority = template.header.authority
        if authority is None:
            return self.identities["organization"]
        if authority == build_sample_records()["credential"].id:
            signer = derive_sample_key(f"{NORTH}/operator/7f3a")
            return replace(self.identities["node"], signer=signer, authority=self._renamed[authority])
        return self.identities["node"]

    def _sign(self, template, header, body, chance=0.6):
        """Sign a record, usually after mutating it. Its header is always well-formed."""
        identity = self._choose_identity(template)
        form = template.kind.form
        header = header | {"member": NORTH, "key": identity.signer.key_id, "coalition": identity.coalition}
        header["authority"] = identity.authority
        attempts = ATTEMPTS if self.random.random() < chance else 0
        for attempt in range(attempts, -1, -1):
            new_header = header
            new_body = body
            for _ in range(self.random.randint(1, 3) if attempt else 0):
                if self.random.random() < 0.25:
                    new_header = self._mutate_struct(get_type_info(Header), new_header, HEADER_FIELDS)
                else:
                    new_body = self._mutate(get_type_info(form), new_body)
            try:
                data = encode(msgspec.convert(new_body, form, builtin_types=(bytes,)))
                if attempt and self.random.random() < 0.03:
                    data = self.random.choice((data[:-1], data + b"\x00", encode([data]), b"\x80"))
                else:
                    decode(data, form, template.kind.bytes_max)
                signed_header = msgspec.convert(new_header, Header, builtin_types=(bytes,))
                signed_header = msgspec.structs.replace(signed_header, body=build_body_reference(data))
                return sign_record(signed_header, data, identity.signer)
            except (msgspec.ValidationError, ComityError):
                if not attempt:
                    raise
        raise AssertionError("unreachable")

    def _mutate_struct(self, info, value, names=None):
        fields = [f for f in info.fields if f.name not in ("salt", "critical")]
        fields = [f for f in fields if names is None or f.name in names] or info.fields
        # The schema doesn't check embedded records and other opaque bytes, so choose them more often.
        weights = [4 if isinstance(f.type, mi.BytesType) and f.type.max_length != 32 else 1 for f in fields]
        (field,) = self.random.choices(fields, weights)
        return value | {field.encode_name: self._mutate(field.type, value.get(field.encode_name))}

    def _mutate(self, info, value):
        """Return `value` with one part replaced."""
        if isinstance(info, mi.UnionType) and isinstance(value, dict):
            info = next((t for t in info.types if isinstance(t, mi.StructType)), info)
        if isinstance(info, mi.StructType) and isinstance(value, dict):
            return self._mutate_struct(info, value)
        if isinstance(info, mi.VarTupleType) and value and self.random.random() < 0.7:
            items = list(value)
            index = self.random.randrange(len(items))
            changed = self._mutate(info.item_type, items[index])
            items[index : index + 1] = self.random.choice(([changed], [changed], [items[index], changed]))
            return items
        return self._draw(info)

    def _draw(self, info):  # noqa: PLR0912  one case per type
        """Return an unusual value of a type."""
        choice = self.random.choice
        match info:
            case mi.BoolType():
                return choice((True, False))
            case mi.IntType():
                low = -INT_MAX if info.ge is None else info.ge
                high = info.le if info.le is not None else (info.lt or INT_MAX + 1) - 1
                edges = (low, high, high - 1, 0, 1, 2, 7, 2**31, 2**40, self._now - 1, self._now + 1)
                return min(max(choice(edges), low), high)
            case mi.StrType():
                texts = choice((EDGE_TEXTS, list(self._texts), list_protocol_words()))
                return choice([t for t in texts if re.search(info.pattern or "", t)] or ["a"])
            case mi.BytesType() if info.max_length == 32:
                target = choice(choice(list(self.targets.values())))
                return choice(
                    (choice(self.ids), choice(self.ids[-40:]), target, self._epoch.id, sha256(b"unknown"))
                )
            case mi.BytesType():
                record = choice(self._records)
                return choice(
                    (record, record[:-1], record + b"0", b"not a record", bytes(info.min_length or 0))
                )
            case mi.LiteralType():
                return choice(info.values)
            case mi.EnumType():
                return choice(list(info.cls)).value
            case mi.VarTupleType():
                return [self._draw(info.item_type) for _ in range((info.min_length or 0) + choice((0, 1, 2)))]
            case mi.TupleType():
                return [self._draw(item) for item in info.item_types]
            case mi.DictType():
                return {
                    self._draw(info.key_type): self._draw(info.value_type) for _ in range(choice((0, 1, 3)))
                }
            case mi.UnionType():
                return self._draw(choice(info.types))
            case mi.StructType():
                fields = (f for f in info.fields if f.required or self.random.random() < 0.3)
                return {f.encode_name: self._draw(f.type) for f in fields if f.name != "critical"}
            case _:
                return None
