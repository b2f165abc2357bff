"""Tests that the modules for derived state and views never sign or write records.

The import contracts can't check this, because they don't see which methods a module calls on the core that it receives.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from comity.attestation.authority.authoring import SigningIdentity
from comity.node.core.core import CoalitionCore
from comity.node.store.queries import Store

NODE = Path(__file__).resolve().parents[2] / "node"
READING = (
    "derived_state/*.py",
    "views/*.py",
    "formats/*.py",
    "web_ui/views.py",
    "web_ui/ancestors.py",
    "web_ui/daily_decisions.py",
)
WRITES = re.compile(
    r"\.(publish|retry_vote_request|accept_epoch|drain_outbox|create_record|create_presalted_record)\("
    r"|\b(core|each|other)\.(admit_records|receive_epoch_or_draft|submit_intent|dispatch_requester_event)\("
    r"|\bstore\.(open_batch|put|advance_head|index_under_subject|(save|set|delete|erase)_\w+|\w+_once)\("
)


@pytest.mark.parametrize(
    ("receiver", "method"),
    [
        ("core", CoalitionCore.publish),
        ("core", CoalitionCore.retry_vote_request),
        ("core", CoalitionCore.accept_epoch),
        ("core", CoalitionCore.drain_outbox),
        ("core", CoalitionCore.admit_records),
        ("core", CoalitionCore.receive_epoch_or_draft),
        ("core", CoalitionCore.submit_intent),
        ("core", CoalitionCore.dispatch_requester_event),
        ("core.identity.signing_identity", SigningIdentity.create_record),
        ("core.identity.signing_identity", SigningIdentity.create_presalted_record),
        ("core.store", Store.open_batch),
        ("core.store", Store.put),
        ("core.store", Store.advance_head),
        ("core.store", Store.index_under_subject),
        ("core.store", Store.save_run),
        ("core.store", Store.set_cursor),
        ("core.store", Store.delete_run),
        ("core.store", Store.erase_withheld_values),
        ("core.store", Store.put_vote_once),
    ],
)
def test_write_pattern_matches_sample_writes(receiver: str, method: Callable[..., object]) -> None:
    """The samples use the real methods, so that renaming one fails this test until the pattern is updated."""
    assert WRITES.search(f"{receiver}.{method.__name__}()")


@pytest.mark.parametrize("pattern", READING)
def test_derived_state_and_views_never_sign_or_write(pattern: str) -> None:
    sources = {path.name: path.read_text(encoding="utf-8") for path in NODE.glob(pattern)}
    assert sources
    assert {name: match[0] for name, text in sources.items() if (match := WRITES.search(text))} == {}
