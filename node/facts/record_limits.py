"""Refuses a step with too many assets, columns or inputs for the coalition's edition, and words a policy's excess."""

from __future__ import annotations

from typing import Final

from comity.node.client.problems import Refused
from comity.node.messages.escaping import word
from comity.protocol.bodies.execution import Intent
from comity.protocol.deciding.editions import BOUNDS, Edition, Excess, excess
from comity.protocol.limits import ACTUATION_BYTES_MAX, BODY_BYTES_MAX
from comity.protocol.writing.encoding import encode

_EXCESS_SENTENCES: Final = {
    "classes": "it makes {count} assets at once, and the coalition's rules allow {most}",
    "classes_of_all": "it has classes right below [column_classes], and the coalition's rules do not know them yet",
    "closed": "it has `closed`, and the coalition's rules do not know closed exports yet",
    "keep": "it has `keep` or `closed`, and the coalition's rules do not know closed exports yet",
    "column_chars": "the name of a column has {count:,} characters, and the coalition's rules allow {most:,}",
    "column_classes": "an entry has {count} names in column_classes, and the coalition's rules allow {most}",
    "columns": "a table has {count} columns, and the coalition's rules allow {most}",
    "crossings": "an asset is made from {count} assets of other coalitions, and the coalition's rules allow {most}",
    "cutoffs": "a measure has `edges`, and the coalition's rules do not know conditions on measures yet",
    "each_version": "a release has each_version, and the coalition's rules do not know it yet",
    "recognises": "it recognises a coalition, and the coalition's rules do not know vouchers yet",
    "sealed": "it seals data, and the coalition's rules do not know sealing yet",
    "tables": "it has tables for pooled queries, and the coalition's rules do not know them yet",
    "inputs": "an asset is made from {count} versions, each partition counted, and the coalition's rules allow {most}",
}
_ROOM: Final = 16_384
"""Bytes that a record needs beside its lists: for ids, names and a signature."""


def require_bounds(intent: Intent, edition: Edition) -> None:
    """Check that the members can read an intent and what is made under it.

    Raises:
        Refused: `intent_unwritable`. The message says what there is too much of, and the hint what to do.
    """
    too_much = excess(intent, edition)
    if too_much is not None:
        raise Refused(
            "intent_unwritable", f"the step is too large: {in_words(too_much)}", 422, _hint(intent, edition)
        )
    longest = max(sum(len(name.encode()) + 3 for name in group.columns) for group in intent.classes)
    read = 34 * len(intent.inputs())
    for size, most, what in (
        (len(encode(intent)), BODY_BYTES_MAX, "its assets, partitions, columns and inputs"),
        (longest + read, ACTUATION_BYTES_MAX, "the columns and inputs of one asset"),
    ):
        if size > most - _ROOM:
            text = f"the step is too large: {what} take {size:,} bytes in a record, and {most - _ROOM:,} fit"
            raise Refused("intent_unwritable", text, 422, _hint(intent, edition))


def in_words(excess: Excess) -> str:
    """Say which limit an intent or a policy exceeds."""
    return _EXCESS_SENTENCES[excess.what].format(count=excess.count, most=excess.most)


def _hint(intent: Intent, edition: Edition) -> str:
    if edition < max(BOUNDS) and excess(intent, max(BOUNDS)) is None:
        return (
            "the members can allow it: when all nodes run this version of Comity, `comity coalition upgrade` drafts"
            " an epoch with wider limits; or make it in smaller parts"
        )
    return "make it in smaller parts: fewer assets or partitions in one step"


def upgrade_hint(coalition: str) -> str:
    return f"when all of its nodes run this version of Comity: comity coalition upgrade --coalition {word(coalition)}"
