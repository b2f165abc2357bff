"""Provides what is needed to generate a report from a node directory.

The module opens the store, requests votes from other members, waits for witnesses, and signs the report with the node
key.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import SigningKey
from comity.attestation.bundles.offline import OnProgress
from comity.node.audit.bundling import ReportBundleBuilder
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.signed_folder import ROOTS_FILE, FolderStatement, sign_folder
from comity.node.audit.store_gaps import StoreCoverage, add_coverage_limitations, check_partner_votes
from comity.node.client import NodeError
from comity.node.client.audit_client import AuditClient, CheckpointResponse, VoteComparisonResponse
from comity.node.coalition.epoch_signing import find_node_certificate
from comity.node.node_dir.keystore import derive_salt_key, load_seed
from comity.node.node_dir.node_directory import NODE_KEY
from comity.node.node_dir.restore_history import describe_restores, read_restores
from comity.node.signing.context import SigningContext, now
from comity.node.store.history import HistoryReader, open_history
from comity.protocol.errors import ConfigError

LAG_MAX_S: Final = 30
"""The maximum time that a report waits for a witness whose clock is behind."""
_VOTE_ARRIVAL_DELAY_S: Final = 0.1
"""The extra time to wait after a second ends. A vote carries the time of its vote request, so it may belong to the
previous second.
"""


@dataclass(frozen=True, slots=True)
class ReportContext:
    signing: SigningContext
    store: HistoryReader
    history: GovernanceHistory
    bundler: ReportBundleBuilder
    node: AuditClient

    def build_statement_fields(self) -> dict[str, Any]:
        """Return the fields that every report's signed `statement.json` contains.

        They are `member`, `coalition`, and `made` (the report's creation time).
        """
        name = next(reversed(self.history.epochs.values())).coalition_name
        return {"member": self.history.member, "coalition": name, "made": self.history.now}

    def check_coverage(
        self, coverage: StoreCoverage, since: int, before: int, pruned: int, progress: OnProgress
    ) -> None:
        """Find the gaps in an audit report, and add them to `coverage`, the node's assessment of completeness.

        There are two kinds of gap:

        - Kinds of activity that the report doesn't cover.
        - Intents that other members voted on but that are missing from this node's store.

        To find the missing intents, the method requests the other members' votes. It skips votes from before `pruned`,
        the cutoff time for deleting old records. Call this method before fetching any records from other members.
        """
        own = self.history.member
        epochs = list(self.history.epochs.values())
        members = [{member.id for member in epoch.members} for epoch in epochs]
        has_partners = any(ids != {own} for ids in members)
        add_coverage_limitations(coverage, self.store, since, has_partners=has_partners)
        coverage.uncovered += describe_restores(self.signing.home, since)
        joined = next((number for number, ids in enumerate(members) if own in ids), 0)
        since = max(since, epochs[joined].started if joined else 0, pruned)
        # An epoch takes effect no earlier than the time at which it was drafted.
        first = max((n for n, epoch in enumerate(epochs) if epoch.started <= since), default=0)
        for member in sorted(set[str]().union(*members[max(first, joined) :]) - members[-1] - {own}):
            coverage.unasked[member] = "this member has left the coalition"

        def request_vote_page(member: str, since: int, before: int, cursor: str) -> VoteComparisonResponse:
            progress(f"requesting votes from {member}", 0, 0)
            try:
                return self.node.compare_member_votes(member, since, before, cursor)
            except NodeError:
                return {
                    "votes": 0,
                    "missing": [],
                    "next": "",
                    "problem": "the operator's node is not responding",
                }

        partners = sorted(members[-1] - {own})
        restores = read_restores(self.signing.home)
        check_partner_votes(coverage, partners, request_vote_page, since, before, restores)

    def sign_report(self, folder: Path, statement: FolderStatement) -> None:
        """Copy the coalition's roots file into a report's folder, and sign the folder with the node key.

        Raises:
            ConfigError: if the store has no certificate for the node key.
        """
        home = self.signing.home
        config = self.signing.read_config()
        seed = load_seed(home.get_key_path(NODE_KEY))
        signer = SigningKey.from_seed(seed)
        certificates = (
            record.to_signed_record() for record in self.store.list_governance_records("node_certificate")
        )
        certificate = find_node_certificate(certificates, config.node, signer.public_key)
        if certificate is None:
            raise ConfigError(
                f"Cannot sign the report because the store has no certificate for {home.get_key_path(NODE_KEY)}."
                " Start the node once, and then try again."
            )
        (folder / ROOTS_FILE).write_bytes(home.roots.read_bytes())
        identity = SigningIdentity(
            config.member, signer, derive_salt_key(seed), certificate.id, self.store.coalition
        )
        sign_folder(folder, statement, identity, self.store, self.bundler)


def get_report_start_time() -> int:
    """Return the current time, which is the last second that a new report can cover.

    The time comes from the same clock that dates the report.
    """
    return now()


def request_checkpoint(signing: SigningContext) -> CheckpointResponse:
    """Ask the running node to sign a checkpoint of its log and to collect its witnesses' cosignatures."""
    try:
        return AuditClient(signing.create_reader_client()).request_cosignatures()
    except NodeError:
        # The node is unavailable. A verifier can work out the members, but not the other witnesses, so list those here.
        config = signing.read_config()
        witness_names = [witness.key.partition("+")[0] for witness in config.witness_outside]
        if (
            config.witness_partners
            and signing.home.has_multiple_coalitions
            and len(signing.read_coalition_file().members) == 1
        ):
            witness_names.append("Partners")
        return {
            "cosigned": [],
            "problems": dict.fromkeys(witness_names, "the operator's node is not running"),
        }


def wait_for_cosignatures(signing: SigningContext, before: int) -> CheckpointResponse:
    """Request a cosigned log checkpoint, and retry until the cosignatures are dated after an audit report's period.

    The period ends at the time `before`, and a cosignature from before that time can't confirm the entire period. The
    function retries at most twice. It does not wait for a witness whose clock is more than `LAG_MAX_S` seconds behind.
    """
    if now() == before - 1 and signing.home.socket.exists():
        # A running node can still add records dated in the period's last second.
        time.sleep(1 - time.time() % 1 + _VOTE_ARRIVAL_DELAY_S)
    checkpoint_result = request_checkpoint(signing)
    for _ in range(2 if checkpoint_result["cosigned"] else 0):
        with open_history(
            signing.home.resolve_store_path(signing.read_config().store), signing.read_coalition_id()
        ) as store:
            lags = [
                before - at
                for name, at in store.read_latest_cosignature_times().items()
                if name in checkpoint_result["cosigned"]
            ]
        lag = max((lag for lag in lags if lag <= LAG_MAX_S), default=0)
        if lag <= 0:
            break
        time.sleep(lag - time.time() % 1 + _VOTE_ARRIVAL_DELAY_S)
        checkpoint_result = request_checkpoint(signing)
    return checkpoint_result


@contextmanager
def open_report_context(signing: SigningContext, *, names: bool) -> Generator[ReportContext]:
    """Open a node directory's store for generating a report. The node can be running or stopped.

    Raises:
        ConfigError, StoreError: if the node directory or its store cannot be read.
    """
    config = signing.read_config()
    coalition = signing.read_coalition_id()
    node = AuditClient(signing.create_reader_client())

    def fetch_records(ids: Sequence[bytes]) -> None:
        # A failed fetch is not fatal, because rows indicate when their records are missing.
        with suppress(NodeError):
            node.fetch_records([record_id.hex() for record_id in ids])

    with open_history(signing.home.resolve_store_path(config.store), coalition) as store:
        history = GovernanceHistory(store.find, config.member, now(), names=names)
        yield ReportContext(signing, store, history, ReportBundleBuilder(store, history, fetch_records), node)
