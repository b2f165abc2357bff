"""Refuses requests that depend on a filter list or credential from before a restore, until the operator confirms it.

`comity.node.core.restored_credentials` determines which credentials are awaiting confirmation.

Spec: docs/spec/crossing.md section 6.
"""

from __future__ import annotations

from collections.abc import Collection

from comity.attestation.evaluation.approvals import DECLINED
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.protocol.bodies.governance import Credential
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.toml_values import format_utc_timestamp


def build_unconfirmed_restore_error(
    core: CoalitionCore, risk: str, alternative: str = ""
) -> RequestRefusedError:
    """Build the error for a request that is blocked until the operator confirms a restore from backup.

    `risk` describes what may have changed since the backup. `alternative`, if given, describes how to proceed without
    the confirmation.
    """
    backup = next((restore.backup for restore in reversed(core.restore_state.read_restores())), 0)
    message = (
        f"This node was restored from a backup{f' taken on {format_utc_timestamp(backup)}' if backup else ''}, and"
        f" {risk}."
    )
    first_step = f"{alternative}, or" if alternative else "Reapply any lost changes, then"
    hint = f"{first_step} have the operator confirm the restore: {core.restore_state.confirm_command}"
    return RequestRefusedError("restore_unconfirmed", message, 409, hint)


def convert_error_to_cause(refusal: RequestRefusedError) -> CodedReason:
    return CodedReason(refusal.code, message=format_clause(refusal.message, refusal.hint))


def require_confirmed_credential(core: CoalitionCore, credential: bytes) -> None:
    """Refuse a credential that is no longer trusted because the node was restored from a backup.

    Raises:
        `RequestRefusedError`: `credential_missing` if the credential is treated as revoked or suspended, or
            `restore_unconfirmed` if it is awaiting the operator's confirmation.
    """
    if not core.record_set.is_distrusted_after_restore(credential):
        return
    for link in get_credential_chain(credential, core.record_set):
        if state := core.restore_state.get_inferred_status(link):
            text = (
                f"The credential for {link.body.subject} is treated as {state} in {core.name}, because this"
                f" node was restored from a backup and another credential with the same holder was {state}"
                " after that backup."
            )
            raise RequestRefusedError(
                "credential_missing",
                text,
                422,
                "Issue a new credential. For the options, run: comity credential issue --help",
            )
    if (old := core.restore_state.find_unconfirmed_credential(credential)) is not None:
        risk = f"the credential for {old.body.subject} may have been revoked or suspended since then"
        raise build_unconfirmed_restore_error(core, risk, "Reissue the credential")


def require_confirmed_author(core: CoalitionCore, record: SignedRecord) -> None:
    """Refuse an approval, ticket, or delegation if a restore from backup has put the signer's credential in doubt.

    Records that object to something, such as revocations and declined approvals, are accepted under any credential.

    Raises:
        `RequestRefusedError`: for the same reasons as `require_confirmed_credential`.
        `DecodeError`: if the record's body is malformed.
    """
    header = record.header
    if header.authority is None or record.kind.is_adverse(header.outcome):
        return
    if (
        core.record_set.is_distrusted_after_restore(header.authority)
        and getattr(decode_body(record), "claim", "") != DECLINED
    ):
        require_confirmed_credential(core, header.authority)


def list_unconfirmed_approver_causes(
    core: CoalitionCore, approval_classes: Collection[str]
) -> list[CodedReason]:
    """Return an extra cause if a step needs approvals and an approver's credential is unconfirmed after a restore."""
    if not approval_classes or core.restore_state.find_unconfirmed_restore() is None:
        return []
    now = core.clock.now()
    credentials = core.record_set.list_by_type(Credential)
    approvers = (
        link.id for link in credentials if "approve" in link.body.actions and now < link.body.not_after
    )
    if not any(map(core.restore_state.find_unconfirmed_credential, approvers)):
        return []
    risk = "approvals signed with credentials from before the restore are not accepted yet"
    return [
        convert_error_to_cause(
            build_unconfirmed_restore_error(core, risk, "Reissue the approver's credential")
        )
    ]
