"""Reports how much of a node's log has been cosigned by witnesses, for the status, doctor, and metrics.

This code runs on the worker thread.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.attestation.logs.notes import SIGNATURE_KEY_TYPE, Verifier
from comity.node.core.core import CoalitionCore
from comity.node.core.cosigning import list_node_certificates
from comity.node.store.state_rows import CosignedCheckpointRow
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.responses import LogStatus


def build_log_status(core: CoalitionCore) -> LogStatus | None:
    """Return the status of the node's log in one coalition, or `None` if its key hasn't started a log there."""
    log = core.log
    store = core.store
    if not log.origin:
        return None
    size = log.size
    newest = log.get_latest_checkpoint()
    witnesses = log.witnesses()
    cosignatures = {row.witness: (row.size, row.at) for row in log.list_cosignatures()}
    witnessed, cosigned_at = max(cosignatures.values(), default=(0, 0))
    position = log.logs[-1].first + witnessed
    # A record can arrive late with an old timestamp, but it can't have been in the log before the last cosignature.
    times = (cosigned_at, *(leaf.header.at for leaf in store.get(store.read_leaves(position, position + 1))))
    since = (max(times) or core.clock.started) if witnessed < size else 0
    remainder_text = f"; the rest were added on or after {format_utc_timestamp(since)}" if since else ""
    summary = (
        f"{witnessed} of {size} records are"
        f" witnessed{remainder_text if witnesses else '; no witnesses are configured'}"
    )
    other_nodes = sorted(
        {certificate.node for certificate in list_node_certificates(core)} - {core.identity.node}
    )
    return {
        "origin": log.origin,
        "key": str(
            Verifier(log.origin, SIGNATURE_KEY_TYPE, core.identity.signing_identity.signer.public_key)
        ),
        "size": size,
        "checkpoint": {"size": newest.size, "at": newest.at} if newest is not None else None,
        "witnessed": witnessed,
        "unwitnessed_since": since,
        "summary": "logging has stopped because the disk was reverted to an earlier state"
        if core.is_disk_reverted
        else summary,
        "set_back": core.is_disk_reverted,
        "witnesses": [
            # A witness that has cosigned every record isn't contacted again, so its last problem may already be
            # resolved.
            {"witness": name, "size": cosigned, "at": at, "problem": "" if cosigned == size else problem}
            for name, problem in witnesses.items()
            for cosigned, at in (cosignatures.get(name, (0, 0)),)
        ],
        "cosigned": [
            {"node": node, "origin": row.origin, "size": row.size, "at": row.at}
            for node in other_nodes
            for row in store.find_all(CosignedCheckpointRow, node)
        ],
    }
