"""Cases for epochs that a ballot chose (docs/spec/epochs.md section 4): what is changed, and the code.

The coalition of writer.py has ballots here. It dismisses `d.example`, which has not signed. The commits of the other
three members are in the bundle.
"""

from __future__ import annotations

from typing import Any

from writer import (
    ABSENT,
    DAY,
    T,
    derive_public_key,
    flip_first_bit,
    more,
    use_ids,
)
from written_spellings import IDENTITY, NOWHERE, VERIFIED

COMMITS = ["commit_a", "commit_b", "commit_c"]
RENEWED = ["commit_a", "commit_b", "commit_new"]
CRITICAL = ["ballot_keys"]
DISMISSED = {
    "genesis.body.ballot_keys": [derive_public_key(f"{member}.ballot") for member in "abcd"],
    "genesis.body.critical": CRITICAL,
    "second.body.certificate": "ballot",
    "second.body.ballot_keys": [derive_public_key(f"{member}.ballot") for member in "abc"],
    "second.body.critical": CRITICAL,
    "second.signers": list("abc"),
    "extra": COMMITS,
}
INVITEE = {
    "second.body.members": more(
        {"id": "e.example", "keys": [derive_public_key("e")], "namespaces": ["e.example"]}
    ),
    "second.body.ballot_keys": [derive_public_key(f"{member}.ballot") for member in "abce"],
}
NEW_KEY = {"second.body.members.2.keys": [derive_public_key("c2")], "certificate_c.signer": "c2"}
NEW_BALLOT_KEY = {"second.body.ballot_keys.2": derive_public_key("c2.ballot")}
MORE_NAMESPACES = {"second.body.members.2.namespaces": more("x.example")}
PREPARED = {"targets": use_ids("prepare", "refusal_3")}


def write_commits(writer: Any) -> None:
    """All four members commit the second epoch in ballot 2. The first has prepared it."""
    second = writer.ids["second"]
    statement = {"previous": writer.ids["genesis"], "ballot": 2, "epoch": second}
    for member in "abcd":
        writer.record(f"commit_{member}", "commit", f"{member}.ballot", statement, subject=[second])
    writer.record("prepare", "prepare", "a.ballot", statement, subject=[second])
    node = {
        "node": "spiffe://c.example/node/one",
        "key": derive_public_key("c.new"),
        "transport_key": bytes(32),
    }
    certificate_body = {**node, "not_before": T - DAY, "not_after": T + DAY}
    certificate = writer.record(
        "certificate_new", "node_certificate", "c", certificate_body, name="one", number=2
    )
    statement_with_certificate = {**statement, "certificate": writer.records[certificate]}
    writer.record("commit_new", "commit", "c.new", statement_with_certificate, subject=[second])


_CASES: dict[str, tuple[dict[str, Any], str]] = {
    "a member is dismissed in a ballot": ({}, VERIFIED),
    # Keys for ballots
    "fewer keys for ballots than members": (
        {"second.body.ballot_keys": [derive_public_key("a.ballot"), derive_public_key("b.ballot")]},
        "epoch_wrong",
    ),
    "keys for ballots that are not critical": ({"second.body.critical": ABSENT}, "epoch_wrong"),
    "a key for ballots twice": (
        {"second.body.ballot_keys.1": derive_public_key("a.ballot")},
        "key_duplicate",
    ),
    "an organization's key for ballots": (
        {"second.body.ballot_keys.1": derive_public_key("a")},
        "key_duplicate",
    ),
    "the identity for ballots": ({"second.body.ballot_keys.1": IDENTITY}, "key_inadmissible"),
    "a key for ballots of another suite": ({"second.body.ballot_keys.1.suite": "ed448"}, "key_inadmissible"),
    "a ballot that ends ballots": (
        {
            "second.body.ballot_keys": ABSENT,
            "second.body.critical": ABSENT,
            "second.signers": list("abd"),
        },
        VERIFIED,
    ),
    # Signatures
    "a unanimous epoch after one with ballots": (
        {"second.body.certificate": "unanimous", "second.signers": list("abcd")},
        "epoch_wrong",
    ),
    "signatures of two members": ({"second.signers": list("ab")}, "epoch_unsigned"),
    "signatures of all members": ({"second.signers": list("abcd")}, VERIFIED),
    "the dismissed member signs in place of another": ({"second.signers": list("abd")}, VERIFIED),
    "signatures of three, and a quorum of four": ({"genesis.body.quorum": 4}, "epoch_unsigned"),
    "commits of three, and a quorum of four": (
        {"genesis.body.quorum": 4, "second.signers": list("abcd")},
        "epoch_uncommitted",
    ),
    "commits of four, and a quorum of four": (
        {"genesis.body.quorum": 4, "second.signers": list("abcd"), "extra": [*COMMITS, "commit_d"]},
        VERIFIED,
    ),
    "a newcomer that has not signed": (INVITEE, "epoch_unsigned"),
    "a newcomer that has signed": ({**INVITEE, "second.signers": list("abce")}, VERIFIED),
    "a newcomer in place of a member": ({**INVITEE, "second.signers": list("abe")}, "epoch_unsigned"),
    "a new key that has not signed": (NEW_KEY, "epoch_unsigned"),
    "a new key that has signed without the old one": (
        {**NEW_KEY, "second.signers": ["a", "b", "c2", "d"]},
        VERIFIED,
    ),
    "a new key for ballots that its member has not signed": (
        {**NEW_BALLOT_KEY, "second.signers": list("abd")},
        "epoch_unsigned",
    ),
    "a new key for ballots that its member has signed": (NEW_BALLOT_KEY, VERIFIED),
    "two members that exchange their keys for ballots": (
        {
            "second.body.ballot_keys": [derive_public_key(f"{member}.ballot") for member in "acb"],
            "second.signers": list("abd"),
        },
        "epoch_unsigned",
    ),
    "more namespaces for a member that has not signed": (
        {**MORE_NAMESPACES, "second.signers": list("abd")},
        "epoch_unsigned",
    ),
    "more namespaces for a member that has signed": (MORE_NAMESPACES, VERIFIED),
    "an unknown field for a member that has not signed": (
        {"second.body.members.2.more": 1, "second.signers": list("abd")},
        VERIFIED,
    ),
    "two signatures of one member": (
        {
            "genesis.body.members.0.keys": more(derive_public_key("a2")),
            "second.body.members.0.keys": more(derive_public_key("a2")),
            "second.signers": ["a", "a2", "b", "c"],
        },
        "epoch_wrong",
    ),
    # Commits
    "commits of two members": ({"extra": COMMITS[:2]}, "epoch_uncommitted"),
    "commits of two ballots": ({"commit_c.body.ballot": 3}, "epoch_uncommitted"),
    "a commit of another epoch": ({"commit_c.body.epoch": NOWHERE}, "epoch_uncommitted"),
    "a commit after another epoch": ({"commit_c.body.previous": NOWHERE}, "epoch_uncommitted"),
    "a commit about another record": ({"commit_c.header.subject": [NOWHERE]}, "epoch_uncommitted"),
    "a commit about nothing": ({"commit_c.header.subject": ABSENT}, "epoch_uncommitted"),
    "a commit about two records": (
        {"commit_c.header.subject": lambda old, _: sorted([*old, NOWHERE])},
        "epoch_uncommitted",
    ),
    "a prepare in place of a commit": ({"extra": [*COMMITS[:2], "prepare"]}, "epoch_uncommitted"),
    "a damaged commit": ({"commit_c.signatures.0.2": flip_first_bit}, "epoch_uncommitted"),
    "a commit by an organization's key": ({"commit_c.signer": "c"}, "epoch_uncommitted"),
    "a commit by a node's key": ({"commit_c.signer": "c.node"}, "epoch_uncommitted"),
    "a commit by a key of the next epoch": (
        {"second.body.ballot_keys.2": derive_public_key("c2.ballot"), "commit_c.signer": "c2.ballot"},
        "epoch_uncommitted",
    ),
    "a commit by a new key that brings its certificate": ({"extra": RENEWED}, VERIFIED),
    "a commit by a new key without a certificate": (
        {"extra": RENEWED, "commit_new.body.certificate": ABSENT},
        "epoch_uncommitted",
    ),
    "a certificate from before the epoch that lists another key": (
        {"extra": RENEWED, "certificate_new.header.at": T - DAY - 1},
        "epoch_uncommitted",
    ),
    "a certificate by another member": (
        {"extra": RENEWED, "certificate_new.signer": "b"},
        "epoch_uncommitted",
    ),
    "a certificate for another key": (
        {"extra": RENEWED, "certificate_new.body.key": derive_public_key("c.other")},
        "epoch_uncommitted",
    ),
    "a damaged certificate": (
        {"extra": RENEWED, "certificate_new.signatures.0.2": flip_first_bit},
        "epoch_uncommitted",
    ),
    "a commit by a new key beside one by the listed key": (
        {"extra": [*COMMITS, "commit_new"]},
        "record_foreign",
    ),
    "a commit by a new key that is not needed": (
        {"extra": [*COMMITS[:2], "commit_d", "commit_new"]},
        "record_foreign",
    ),
    "two commits of one member": ({"commit_c.signer": "a.ballot"}, "epoch_uncommitted"),
    "a commit of the dismissed member": ({"extra": [*COMMITS[:2], "commit_d"]}, VERIFIED),
    "a commit that is not needed": ({"extra": [*COMMITS, "commit_d"]}, "record_foreign"),
    "a damaged commit that is not needed": (
        {"extra": [*COMMITS, "commit_d"], "commit_d.signatures.0.2": flip_first_bit},
        "signature_wrong",
    ),
    "a prepare that nothing needs": ({"extra": [*COMMITS, "prepare"]}, "record_foreign"),
    "a prepare for a target": (PREPARED, VERIFIED),
    "a prepare by an organization's key": ({**PREPARED, "prepare.signer": "a"}, "key_unknown"),
    "a prepare by a node's key": ({**PREPARED, "prepare.signer": "a.node"}, "author_wrong"),
}
BALLOTS = {name: ({**DISMISSED, **changes}, code) for name, (changes, code) in _CASES.items()}
