"""Defines the columns and outcomes of a report's rows, and words each row. `rows_from_records` derives the rows."""

from __future__ import annotations

from typing import Final

import msgspec

from comity.protocol.deciding.extracts import source_of
from comity.protocol.writing.identifiers import PRODUCTION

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
    "may_fetch": "result that a partner may fetch",
    "result_waits": "result kept until it is approved",
    "looked": "rows of a result shown to a person",
    "result_approved": "result approved by a person",
    "result_declined": "result declined by a person",
    "deleted": "no file of a version that is out of date is left in a place",
}
"""The outcomes of rows, each in plain words."""
UNSEEN: Final = "A version names no columns, so no record shows that its step kept to the permit."
OFFERED: Final = "The request is for an extract of an offered table, which never becomes a version."
Texts = tuple[str, ...]
_OF_RESULTS: Final = {
    "result_waits": "{who} kept {version} until people approve a copy for {to}.",
    "may_fetch": "{who} let {to} fetch {version}. Only a row of a copy shows that it was fetched.",
    "looked": "{who} looked at rows of {version}.",
    "result_approved": "{who} approved a copy of {version} for {to}.",
    "result_declined": "{who} declined a copy of {version} for {to}.",
}

WITH_RETURNED: Final = 6
"""The first form whose rows go by the columns that a table had, and have `classes_left`."""
FOUND_NO_FILE: Final = "found no file of it left"
"""In the text of a deletion that does not show that there ever was a file."""
GAVE_TABLE: Final = "says that its node gave the table."
"""In `own_word` of a copy that is a partner's first fetch of a version."""


class Row(msgspec.Struct, kw_only=True, gc=False, forbid_unknown_fields=True):
    """A row is a decision or an answer on one asset of a request, or a copy for a partner.

    A result that waits for approval has a row, and so has each look at it and each answer. So has each deletion.
    A partner's first fetch of a shared version is a copy.

    A request has a row for each decision, because the members can be asked again. It has a row for each answer of a
    person, also if that answer was withdrawn. If no decision followed its newest votes, these have a row, too.
    A request that was active in the report's period has all of its rows, also earlier and later ones.

    In the CSV, a bar separates the entries of a list. An apostrophe stands before every `=`, `+`, `-` and `@` that a
    spreadsheet could run as a formula.
    """

    at: str
    """The time of the decision, the answer or the last vote."""
    outcome: str
    """One of the outcomes below."""
    asset: str
    """The output."""
    member: str
    """The organization that asked."""
    requester: str = ""
    """The name in the credential under which it asked."""
    requester_kind: str = ""
    """`person`, `agent` or `automation`."""
    on_behalf_of: Texts = ()
    """The people and agents who delegated to the requester."""
    purpose: str = ""
    """The stated purpose."""
    classes: Texts = ()
    """The classes of the output and its columns, including dropped columns."""
    inputs: Texts = ()
    """The assets that were read."""
    input_classes: Texts = ()
    """The classes of the inputs and their columns."""
    owners: Texts = ()
    """The owners of the data."""
    approved_by: Texts = ()
    """The people who approved, with their authority classes. A decision names the approvals that it relied on, unless
    they were withdrawn or their credential was void by then."""
    declined_by: Texts = ()
    """The people who declined. A decision names every decline before it."""
    votes: Texts = ()
    """The vote of each member."""
    causes: Texts = ()
    """The codes in the votes."""
    columns_withheld: Texts = ()
    """The columns that Comity took out of the tables that the step returned. If no version's record says that, `text`
    has "The permit withholds", and these are the columns that the permit drops."""
    partitions: int = 0
    """The number of partitions of the output."""
    partitions_withheld: int = 0
    """The number of partitions that the permit leaves out."""
    obligations: Texts = ()
    """The obligations of the permit, such as masks and row filters."""
    rows_withheld: int = 0
    """The number of rows that obligations removed, while the node still has it in `comity withheld`."""
    versions: Texts = ()
    """The ids of the versions that were written under this row's permit."""
    rows_made: int | None = 0
    """The rows of these versions. Empty or `null` if the node does not hold the result, or if its rows were not
    counted."""
    taken_back: Texts = ()
    """Later rollbacks or revocations of these versions."""
    recipient: str = ""
    """The partner that gets a copy; `*` for every member."""
    asked_at: str = ""
    """The time of the request."""
    realm: str = ""
    """The environment: production or a preview."""
    run: str = ""
    """The orchestrator's run."""
    code: str = ""
    """The digest of the code."""
    epoch: int | None = None
    """The number of the configuration version whose policies applied."""
    record: str
    """The id of the intent, the copy, the look, or the answer about copies."""
    decision: str = ""
    """The id of the permit or refusal."""
    bundle: str = ""
    """The number of the row's bundles. A row has no bundle if its lineage needs more than 24 MiB of records, or records
    that no reachable member holds. An asset that reads its own past reaches that size after a few thousand versions."""
    own_word: str = ""
    """The part of the row that only one organization vouches for."""
    text: str = ""
    """The row in plain words. Releases word it differently, so rely on the other columns."""
    # New fields follow here, so that the columns of the CSV keep their places.
    answer: str = ""
    """The id of a person's answer."""
    found_since: Texts = ()
    """Findings up to the time of the report, also after the period. They do not change the outcome. `revoked` and
    `suspended` are about keys, credentials, tickets and approvals. `failed`, `disputed` and `withdrawn` are reports
    that count. `rolled_back` and `quarantined` say what the writer did with a result or an input. `marked` means
    tainted, and `out_of_date` that a withdrawal has reached it.
    `contradicted` means that an author signed two contradicting records."""
    orchestrator: str = ""
    """The program that asked, such as `dagster` or `comity-exec`. Programs can share a credential, whatever its
    name."""
    code_digest: str = ""
    """The code digest of the output, which reviews name."""
    authors: Texts = ()
    """The authors of that code that the votes counted: those who signed so, and those whom a review names."""
    reviewers: Texts = ()
    """The people whose review of that code the votes counted, with their authority classes. `found_since` names a
    review that was withdrawn later."""
    forge_reviews: Texts = ()
    """Each CI that says that a forge recorded a review of that code. No person has signed such a review."""
    looked_by: Texts = ()
    """The person to whom the node showed rows of the version."""
    vouched_by: Texts = ()
    """The vouchers that the permit rests on: the recognised coalition with its id, the asset that its data crossed
    into, and the members that signed."""
    classes_left: Texts = ()
    """For a copy, and for the versions of an export: the classes of the asset and of the columns that it has. No
    record shows that somebody has fetched an export."""


def in_words(row: Row, form: int = WITH_RETURNED) -> str:
    """A row in plain words. Its `text` has the reasons so far."""
    to = "every member" if row.recipient == "*" else row.recipient
    if row.outcome == "deleted":
        sentences = [f"Version {''.join(row.versions)[:16]} of {row.asset} is out of date.", row.text]
    elif row.outcome in _OF_RESULTS:
        version = " of ".join((*(f"version {hex_id[:16]}" for hex_id in row.versions), row.asset))
        who = ", ".join((*row.approved_by, *row.declined_by, *row.looked_by)) or row.member
        sentences = [_OF_RESULTS[row.outcome].format(who=who, version=version, to=to), row.text]
    elif row.recipient:
        who = ", ".join(row.approved_by)
        first = f"{row.member} made a copy of" if row.outcome == "copied" else f"{who} approved copies of"
        approved = f"{who} approved its version." if who and row.outcome == "copied" else ""
        sentences = [f"{first} {row.asset} for {to}.", approved, row.text]
        if GAVE_TABLE in row.own_word:
            sentences[0] = f"The node of {row.member} gave the table {row.asset} to a step of {to}."
    else:
        behalf = f", on behalf of {', '.join(row.on_behalf_of)}," if row.on_behalf_of else ""
        wanted = f"make {row.asset}" + (f" from {shortened(row.inputs)}" if row.inputs else "")
        wanted = f"query {shortened(row.inputs)}" if row.inputs and source_of(row.asset) else wanted
        if row.text.startswith(OFFERED) and not row.versions:
            wanted = f"read {source_of(row.asset) or row.asset} for pooled queries"
        realm = f" in {row.realm}" if row.realm != PRODUCTION else ""
        declined = "Declined by" if row.outcome == "declined" else "Declined earlier by"
        # Only the record of a version shows that its step kept to the permit.
        withheld = "Withheld" if row.versions and UNSEEN not in row.own_word else "The permit withholds"
        columns = f"{withheld} columns: {shortened(row.columns_withheld)}." if row.columns_withheld else ""
        sentences = [
            f"{_asker(row)}{behalf} asked to {wanted}{realm}, for the purpose {row.purpose}.",
            "" if row.answer else _outcome_sentence(row),
            f"Approved by {', '.join(row.approved_by)}." if row.approved_by else "",
            f"Code written by {', '.join(row.authors)}." if row.authors else "",
            f"Code reviewed by {', '.join(row.reviewers)}." if row.reviewers else "",
            *(f"The CI {ci} says that a forge recorded a review." for ci in row.forge_reviews),
            *(f"Vouched for by {voucher}." for voucher in row.vouched_by),
            f"{declined} {', '.join(row.declined_by)}." if row.declined_by else "",
            columns if form < WITH_RETURNED else "",
            f"{withheld} partitions: {row.partitions_withheld}." if row.partitions_withheld else "",
            row.text,
            f"Versions made: {len(row.versions)}." if row.versions else "",
        ]
    return " ".join(
        filter(None, (*sentences, f"Taken back later: {len(row.taken_back)}." if row.taken_back else ""))
    )


def _outcome_sentence(row: Row) -> str:
    """Without a vote, the node cannot tell what became of a request: a restore may have lost its decision."""
    if row.outcome == "defer" and not row.votes:
        return "This node holds no vote on the request."
    return f"The request was {OUTCOMES[row.outcome]}."


def _asker(row: Row) -> str:
    """The requester, for people. All programs of a node share one credential, whatever its name says."""
    if row.requester_kind != "automation" or row.orchestrator in ("", row.requester.rpartition("/")[2]):
        return row.requester
    program = {"comity-exec": "comity exec", "comity-step": "comity.step"}.get(
        row.orchestrator, row.orchestrator
    )
    is_shared = row.requester.endswith("/automation/dagster")
    return f"A step of {program} at {row.member}" if is_shared else f"{row.requester}, with {program},"


def shortened(names: Texts, most: int = 12) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")
