"""Defines the columns and outcomes of an audit report's rows, and describes each row in text.

`comity.node.audit.rows_from_records` derives the rows.
"""

from __future__ import annotations

from typing import Final

import msgspec

from comity.node.audit.wording import NEWEST_FORMAT, Wording, load_wording
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.serialization.identifiers import PRODUCTION

OUTCOMES: Final = load_wording(NEWEST_FORMAT).sections["outcome"]
"""The outcomes of rows, each with its meaning in the newest format. Totals are listed in this order in all formats."""
STATUSES: Final = load_wording(NEWEST_FORMAT).sections["status"]
"""The statuses of rows, each with its meaning, in the order of the totals."""
STOP_STATUSES: Final = ("blocked", "failed", "discarded")
"""The statuses that a step can report. If it reports several for one output, the row gets the first in this order."""
Strings = tuple[str, ...]
READS_FORMAT: Final = 10
"""The first format that shows the extracts that agents received, the keys sent to partners, and waivers."""
KEY_OUTCOME: Final = "key_sent"
WAIVER_OUTCOME: Final = "waived"
CERTIFICATION_OUTCOME: Final = "certified"
SERVED_STATUS: Final = "served"
RECIPIENTS_FORMAT: Final = 10
"""The first format that has the entries of `recipients.toml`, and the uploads that are unconfirmed or have failed."""
ENTRY_OUTCOME: Final = "recipient_published"
UNCONFIRMED_OUTCOME: Final = "delivery_unconfirmed"
FAILURE_OUTCOME: Final = "delivery_failed"
DELIVERY_FORMAT: Final = 9
"""The first format that has the deliveries of `comity export`, and `delivery` and the columns after it."""
DELIVERY_OUTCOME: Final = "delivery_reported"
DISCLOSING_OUTCOMES: Final = (DELIVERY_OUTCOME, UNCONFIRMED_OUTCOME)
"""The outcomes of the uploads whose file was sent, or may have been."""
UPLOAD_OUTCOMES: Final = (*DISCLOSING_OUTCOMES, FAILURE_OUTCOME)
RECIPIENT_OUTCOME: Final = "recipient_changed"
DELIVERY_NOT_CONFIRMED: Final = "not confirmed"
STATUS_FORMAT: Final = 8
"""The first format that has `status` and the columns after it."""
PERMIT_USE_FORMAT: Final = 7
"""The first format whose rows state that a request is an adoption, or that a permit has no recorded version."""
RETURNED_COLUMNS_FORMAT: Final = 6
"""The first report format whose rows are based on the columns that a table actually had, and include `classes_left`."""


class ReportRow(msgspec.Struct, kw_only=True, gc=False, forbid_unknown_fields=True):
    """Each row describes a decision or an approver's response for one asset in a request, or a copy for a partner.

    A result that is held for approval also has a row, as does each time someone views it and each response to it.
    Every deletion has a row, as does every upload that `comity export` attempted, every published entry of
    `recipients.toml`, and every delivery of decryption keys to a partner. The first time a partner fetches a shared
    version, the fetch is listed as a copy.

    Members can vote on a request more than once, so a request has one row per decision. It also has one row per
    approval or decline, even if that response was later withdrawn. If its most recent votes have not led to a
    decision, those votes have a row of their own. If a request was active at any time during the reporting period, the
    report includes all of its rows, including those dated before or after the period.

    In the CSV file, list items are separated by a vertical bar. To prevent formula injection, an apostrophe is inserted
    before any `=`, `+`, `-`, or `@` that a spreadsheet could interpret as the start of a formula.
    """

    at: str
    """The time of the decision, the approver's response, or the most recent vote."""
    outcome: str
    """One of the outcomes listed below."""
    asset: str
    """The output asset."""
    member: str
    """The organization that made the request."""
    requester: str = ""
    """The name in the credential that was used for the request."""
    requester_kind: str = ""
    """`person`, `agent`, or `automation`."""
    on_behalf_of: Strings = ()
    """The people and agents who delegated their authority to the requester."""
    purpose: str = ""
    """The purpose stated in the request."""
    classes: Strings = ()
    """The data classes of the output and its columns, including dropped columns. Pseudonymized columns count as
    `personal`. If the columns are unknown, for example because no version was written, the field lists every class that
    the permit or votes anticipated. For a copy, dropped columns don't count."""
    inputs: Strings = ()
    """The assets that were read."""
    input_classes: Strings = ()
    """The data classes of the inputs and their columns. If an input's columns are unknown, the field lists every class
    that they could have."""
    owners: Strings = ()
    """The members that own the data."""
    approved_by: Strings = ()
    """The people who approved, with their authority classes. A decision row lists the approvals that the decision
    relied on, except those that had been withdrawn, or whose credential had become invalid, by that time. From
    format 10, it omits the approvals that no rule could see, such as a partner's approval of its own use of your data.
    An approval that was valid is listed even if no rule required it."""
    declined_by: Strings = ()
    """The people who declined. A decision row lists everyone who declined before the decision."""
    votes: Strings = ()
    """Each member's vote."""
    causes: Strings = ()
    """The cause codes given in the votes."""
    columns_withheld: Strings = ()
    """The columns that Comity removed from the tables that the step returned. If the version records do not include
    this information, the field lists the columns that the permit drops, and `text` says "The permit withholds"."""
    partitions: int = 0
    """The number of output partitions."""
    partitions_withheld: int = 0
    """The number of partitions that the permit excludes."""
    obligations: Strings = ()
    """The transformations that the permit requires, such as masks and row filters."""
    rows_withheld: int = 0
    """The number of table rows that obligations removed. Available only while the node still has the count that
    `comity withheld` shows."""
    versions: Strings = ()
    """The IDs of the versions that were written under this row's permit, or whose keys were sent."""
    rows_made: int | None = 0
    """The number of table rows in those versions. Empty or `null` if the node has no record of the result, or if the
    rows were not counted."""
    taken_back: Strings = ()
    """Any later rollbacks or revocations of those versions."""
    recipient: str = ""
    """The partner that receives a copy or keys, or `*` for all members. In a `recipient_changed` row, the member whose
    access changed."""
    asked_at: str = ""
    """The time of the request."""
    realm: str = ""
    """The environment: production or a preview."""
    run: str = ""
    """The orchestrator's ID for the run that made the request. A later run can use the permit: see `written_by`."""
    code: str = ""
    """The digest of the step's code."""
    epoch: int | None = None
    """The number of the configuration version (epoch) whose policies applied."""
    record: str
    """The ID of the record that the row describes: an intent, a copy, a delivery of keys, an upload, a view of a
    result, an approver's response about copies, a change to a share's recipients, or a recipient's entry."""
    decision: str = ""
    """The ID of the permit or refusal."""
    bundle: str = ""
    """The number that identifies the bundle files proving this row. A row has no bundle if its lineage requires more
    than 24 MiB of records, or requires records that no reachable member has. An asset that reads its own earlier
    versions reaches the size limit after a few thousand versions."""
    own_word: str = ""
    """A note on any part of the row that only one organization vouches for."""
    text: str = ""
    """A human-readable description of the row. The wording differs between releases, so programs should use the other
    columns."""
    # Add new fields at the end, so that existing CSV columns keep their positions.
    answer: str = ""
    """The ID of the approval or decline."""
    found_since: Strings = ()
    """Problems found up to the time the report was created, even after the reporting period. They do not change the
    outcome. `revoked` and `suspended` apply to keys, credentials, tickets, and approvals. `failed`, `disputed`, and
    `withdrawn` are reports from someone authorized to make them. `rolled_back` and `quarantined` describe what the
    writing organization did with a result or an input. `marked` means that the version is tainted, and `out_of_date`
    means that it is affected by an opt-out or a withdrawal of consent. `contradicted` means that an author signed two
    conflicting records."""
    orchestrator: str = ""
    """The program that made the request, such as `dagster` or `comity-exec`. Several programs can share one
    credential, so the credential's name does not identify the program."""
    code_digest: str = ""
    """The digest of the output's code, which code reviews refer to."""
    authors: Strings = ()
    """The authors of that code, as considered in the votes: people who signed an authorship statement, and people who
    are listed as authors in a review."""
    reviewers: Strings = ()
    """The people whose reviews of that code were accepted in the votes, with their authority classes. If a review was
    later withdrawn, it is listed in `found_since`."""
    forge_reviews: Strings = ()
    """The CI systems that reported a review of that code on a code hosting platform. These reviews are not signed by
    a person."""
    looked_by: Strings = ()
    """The person who viewed rows of the version through the node."""
    vouched_by: Strings = ()
    """The vouchers that the permit relies on. Each entry gives the recognized coalition and its ID, the asset that its
    data was imported into, and the members that signed the voucher."""
    classes_left: Strings = ()
    """For copies, reported and unconfirmed uploads, and export versions, the data classes of the asset and of its
    actual columns. Pseudonymized columns count as `personal`, and an upload step has the classes of the exports that
    it read. Empty if the upload failed. The records do not show whether anyone fetched an export."""
    workloads: Strings = ()
    """In a decision row, the trusted workloads that committed its versions, according to the writer's node. `text`
    gives each workload's issuer, subject, and number of versions."""
    images: Strings = ()
    """The digests of the container images that those workloads ran, if the writer's node checked them."""
    status: str = ""
    """What happened to the output or copy: one of the statuses listed below. Empty if the row is not about a write or
    an extract, as for an approval, a key, a deletion, or a reported upload."""
    written_by: Strings = ()
    """The IDs of the runs that wrote the row's versions, from their signed start records. Empty for adopted data."""
    stop_causes: Strings = ()
    """The cause codes that the step reported when it stopped after the vote, even if a retry then succeeded. A stop is
    the step's own report, and does not prove that nothing was stored."""
    declared_recipient: str = ""
    """The export's intended recipient according to the policy that applied. This is the policy's claim, not an observed
    delivery, so it also appears if the export was blocked. A permitted upload that declares no recipient has those of
    the exports that it read."""
    epoch_drafted_at: str = ""
    """The time at which the policy version in `epoch` was drafted. It took effect after the members had signed it."""
    epoch_signers: Strings = ()
    """The organizations that signed that policy version."""
    stops: Strings = ()
    """The IDs of the records of the step's stops."""
    delivery: str = ""
    """For a decision under which your organization's `comity export` recorded a version: `reported` if the job had
    reported the upload when the report was created, even after the reporting period, `failed` if it had reported that
    the file wasn't sent, and otherwise `not confirmed`. An unconfirmed file may still have been sent. Empty in all
    other rows, including those of partners' exports."""
    destination: str = ""
    """In the row for an upload, the path or URL to which the export job says it sent the file or tried to, without
    credentials. This column and the next three are empty if the node no longer has these details. In a
    `recipient_published` row, the recipient's location."""
    uploaded_sha256: str = ""
    """The SHA-256 hash of the uploaded bytes, according to the export job. A gzipped file is hashed as uploaded."""
    uploaded_bytes: int | None = None
    """The size of the uploaded file, according to the export job."""
    delivery_salt: str = ""
    """The random value that a verifier needs to check an upload's details against the signed record."""
    change: str = ""
    """In a `recipient_changed` row, whether `recipient` was `added` to the share of `asset` or `removed` from it.
    `found_present` and `found_absent` mean that the node found the member to be a recipient, or not to be one, without
    a record of the change, as for a share that predates these records. In a `recipient_published` row, whether
    the entry was `published` or `removed`."""
    change_details: str = ""
    """The encoded change or entry, in hexadecimal, which a verifier needs to check the row against its record."""
    basis: str = ""
    """For a disclosure, on whose word it is listed: `observed` by your organization's node or `comity export` job,
    `stated` by a partner, or `declared` by the policy. For an export, Comity observes only that it was written."""
    recipient_key: str = ""
    """In the row for an upload or an entry, the recipient's key in `recipients.toml`. Empty if the destination
    belonged to no recipient at the time."""
    recipient_name: str = ""
    """That recipient's name at the time."""
    key_fingerprint: str = ""
    """In a `delivery_reported` row, the fingerprint of the OpenPGP key to which the export job says it encrypted the
    file. `uploaded_sha256` and `uploaded_bytes` are then those of the encrypted file."""
    name_in_zip: str = ""
    """In a `delivery_reported` row, the file's name within the ZIP file at `destination`, according to the export job.
    `uploaded_sha256` and `uploaded_bytes` are then those of the ZIP file."""


def describe_row(row: ReportRow, format_version: int = NEWEST_FORMAT) -> str:
    """Return a human-readable description of an audit report row, including the reasons already in `row.text`."""
    wording = load_wording(format_version)
    recipient = wording("name.every_member") if row.recipient == "*" else row.recipient
    if row.outcome == "deleted":
        sentences = [
            wording("row.out_of_date", version="".join(row.versions)[:16], asset=row.asset),
            row.text,
        ]
    elif row.outcome in (KEY_OUTCOME, WAIVER_OUTCOME, CERTIFICATION_OUTCOME, ENTRY_OUTCOME):
        sentences = [row.text]
    elif row.outcome in wording.sections["result"]:
        version = row.asset
        for hex_id in row.versions:
            version = wording("record.version", id=hex_id[:16], asset=version)
        people = ", ".join((*row.approved_by, *row.declined_by, *row.looked_by)) or row.member
        sentences = [wording(f"result.{row.outcome}", who=people, version=version, to=recipient), row.text]
    elif row.recipient:
        people = ", ".join(row.approved_by)
        is_copy = row.outcome == "copied"
        event = "row.copied" if is_copy else "row.copies_approved"
        event = "row.fetched" if is_first_fetch(row, wording) else event
        sentences = [
            wording(event, member=row.member, names=people, asset=row.asset, to=recipient),
            wording("row.version_approved", names=people) if people and is_copy else "",
            row.text,
        ]
    else:
        sentences = _describe_request(row, wording, format_version)
    # For an adoption, Comity observed the stored data, but not the write that this sentence would claim.
    if row.basis and (row.basis, row.status) != ("observed", "adopted"):
        is_upload = row.outcome == DELIVERY_OUTCOME and format_version >= RECIPIENTS_FORMAT
        sentences.append(wording("basis.observed_by_job" if is_upload else f"basis.{row.basis}"))
    sentences.append(wording("row.taken_back", count=len(row.taken_back)) if row.taken_back else "")
    return " ".join(filter(None, sentences))


def is_first_fetch(row: ReportRow, wording: Wording) -> bool:
    """Check whether an audit report row stands for a partner's first download of a shared version.

    No dedicated field records this fact, so the function looks for a fixed phrase in the row's text column `own_word`.
    """
    return wording("own.fetched_marker") in row.own_word


def _describe_request(row: ReportRow, wording: Wording, format_version: int) -> list[str]:
    def format_people(key: str, names: Strings) -> str:
        return wording(key, names=", ".join(names)) if names else ""

    request = wording(
        "row.request",
        requester=_describe_requester(row, wording),
        behalf=format_people("row.behalf", row.on_behalf_of),
        action=_describe_action(row, wording),
        environment=wording("row.environment", realm=row.realm) if row.realm != PRODUCTION else "",
        purpose=row.purpose,
    )
    # Only a version's record shows that the step actually complied with the permit.
    is_seen = row.versions and wording("own.unseen") not in row.own_word
    columns = "row.withheld_columns" if is_seen else "row.permit_columns"
    partitions = "row.withheld_partitions" if is_seen else "row.permit_partitions"
    declined = "row.declined_by" if row.outcome == "declined" else "row.declined_earlier_by"
    has_columns = row.columns_withheld and format_version < RETURNED_COLUMNS_FORMAT
    # Extracts are never recorded as versions.
    lacks_version = row.outcome in ("execute", "restrict") and not (
        row.versions or get_extract_source(row.asset)
    )
    return [
        request,
        "" if row.answer else _describe_outcome(row, wording),
        wording("permit.no_version") if lacks_version and format_version >= PERMIT_USE_FORMAT else "",
        format_people("row.approved_by", row.approved_by),
        format_people("row.authors", row.authors),
        format_people("row.reviewers", row.reviewers),
        *(wording("row.forge_review", name=name) for name in row.forge_reviews),
        *(wording("row.vouched_by", voucher=voucher) for voucher in row.vouched_by),
        format_people(declined, row.declined_by),
        wording(columns, columns=format_truncated_list(row.columns_withheld, wording)) if has_columns else "",
        wording(partitions, count=row.partitions_withheld) if row.partitions_withheld else "",
        row.text,
        wording("policy.recipient", name=row.declared_recipient) if row.declared_recipient else "",
        wording("row.versions", count=len(row.versions)) if row.versions else "",
    ]


def _describe_action(row: ReportRow, wording: Wording) -> str:
    if row.text.startswith(wording("row.offered")) and not row.versions:
        return wording("row.read_offered", asset=get_extract_source(row.asset) or row.asset)
    if not row.inputs:
        return wording("row.make", asset=row.asset)
    inputs = format_truncated_list(row.inputs, wording)
    return wording(
        "row.query" if get_extract_source(row.asset) else "row.make_from", asset=row.asset, inputs=inputs
    )


def _describe_outcome(row: ReportRow, wording: Wording) -> str:
    """Return a sentence that describes the outcome in an intent's audit report row.

    If the outcome is `defer` but the row has no votes, the sentence says only that there are no votes. It doesn't call
    the intent deferred, because there may have been a decision that was lost when the node was restored from a backup.
    """
    if row.outcome == "defer" and not row.votes:
        return wording("row.no_votes")
    outcome = wording(f"outcome.{row.outcome}")
    if row.stops and row.status in STOP_STATUSES and row.outcome in ("execute", "restrict"):
        return wording("stop.outcome", status=row.status, outcome=outcome)
    return wording("row.outcome", outcome=outcome)


def _describe_requester(row: ReportRow, wording: Wording) -> str:
    """Return a human-readable name for the requester in an audit report row.

    For an automated requester, the name includes the program that ran the step. The credential's name doesn't identify
    the program, because all programs on a node share one credential.
    """
    if row.requester_kind != "automation" or row.orchestrator in ("", row.requester.rpartition("/")[2]):
        return row.requester
    program = wording.sections["program"].get(row.orchestrator, row.orchestrator)
    if row.requester.endswith("/automation/dagster"):
        return wording("row.shared_requester", program=program, member=row.member)
    return wording("row.program_requester", requester=row.requester, program=program)


def format_truncated_list(names: Strings, wording: Wording, limit: int = 12) -> str:
    shown = ", ".join(names[:limit])
    return wording("name.shortened", names=shown, count=len(names) - limit) if len(names) > limit else shown
