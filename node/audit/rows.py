"""A row of a report, and its plain words. `requests` derives rows from records."""

from __future__ import annotations

from typing import Final

import msgspec

from comity.protocol.extracts import source_of
from comity.protocol.identifiers import PRODUCTION

OUTCOMES: Final = {
    "execute": "permitted",
    "restrict": "permitted in part",
    "defer": "deferred",
    "approved": "approved by a person",
    "declined": "declined by a person",
    "expired": "expired without a decision",
    "withdrawn": "withdrawn",
    "refuse": "refused",
    "voted": "voted on, and the decision is not held here",
    "copy_approved": "copies approved",
    "copied": "copied for a partner",
}
"""The outcomes of rows, each in plain words."""
UNSEEN: Final = "A version names no columns, so no record shows that its step kept to the permit."
Texts = tuple[str, ...]


class Row(msgspec.Struct, kw_only=True, gc=False, forbid_unknown_fields=True):
    """A decision or an answer on one asset of a request, or a copy. docs/audit.md explains each field."""

    at: str
    outcome: str
    asset: str
    member: str
    requester: str = ""
    requester_kind: str = ""
    on_behalf_of: Texts = ()
    purpose: str = ""
    classes: Texts = ()
    inputs: Texts = ()
    input_classes: Texts = ()
    owners: Texts = ()
    approved_by: Texts = ()
    declined_by: Texts = ()
    votes: Texts = ()
    causes: Texts = ()
    columns_withheld: Texts = ()
    partitions: int = 0
    partitions_withheld: int = 0
    obligations: Texts = ()
    rows_withheld: int = 0
    versions: Texts = ()
    rows_made: int | None = 0
    taken_back: Texts = ()
    recipient: str = ""
    asked_at: str = ""
    realm: str = ""
    run: str = ""
    code: str = ""
    epoch: int | None = None
    record: str
    decision: str = ""
    bundle: str = ""
    own_word: str = ""
    text: str = ""
    # New fields follow here, so that the columns of the CSV keep their places.
    answer: str = ""
    found_since: Texts = ()
    orchestrator: str = ""


def in_words(row: Row) -> str:
    """A row in plain words. Its `text` has the reasons so far."""
    if row.recipient:
        to = "every member" if row.recipient == "*" else row.recipient
        who = ", ".join(row.approved_by)
        first = f"{who} approved copies of" if who else f"{row.member} made a copy of"
        said = [f"{first} {row.asset} for {to}.", row.text]
    else:
        behalf = f", on behalf of {', '.join(row.on_behalf_of)}," if row.on_behalf_of else ""
        wanted = f"make {row.asset}" + (f" from {_some(row.inputs)}" if row.inputs else "")
        wanted = f"query {_some(row.inputs)}" if row.inputs and source_of(row.asset) else wanted
        realm = f" in {row.realm}" if row.realm != PRODUCTION else ""
        declined = "Declined by" if row.outcome == "declined" else "Declined earlier by"
        # Only the record of a version shows that its step kept to the permit.
        withheld = "Withheld" if row.versions and UNSEEN not in row.own_word else "The permit withholds"
        said = [
            f"{_asker(row)}{behalf} asked to {wanted}{realm}, for the purpose {row.purpose}.",
            "" if row.answer else f"The request was {OUTCOMES[row.outcome]}.",
            f"Approved by {', '.join(row.approved_by)}." if row.approved_by else "",
            f"{declined} {', '.join(row.declined_by)}." if row.declined_by else "",
            f"{withheld} columns: {_some(row.columns_withheld)}." if row.columns_withheld else "",
            f"{withheld} partitions: {row.partitions_withheld}." if row.partitions_withheld else "",
            row.text,
            f"Versions made: {len(row.versions)}." if row.versions else "",
        ]
    return " ".join(
        filter(None, (*said, f"Taken back later: {len(row.taken_back)}." if row.taken_back else ""))
    )


def _asker(row: Row) -> str:
    """The requester, for people. All programs of a node share one credential, whatever its name says."""
    if row.requester_kind != "automation" or row.orchestrator in ("", row.requester.rpartition("/")[2]):
        return row.requester
    program = {"comity-exec": "comity exec", "comity-step": "comity.step"}.get(
        row.orchestrator, row.orchestrator
    )
    is_shared = row.requester.endswith("/automation/dagster")
    return f"A step of {program} at {row.member}" if is_shared else f"{row.requester}, with {program},"


def _some(names: Texts, most: int = 12) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")
