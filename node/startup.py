"""Loads a node directory at startup, checks the clock, certificate, and store, and builds the cores.

A core is the part of a node that serves one coalition. Each core has its own store.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import structlog

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.authority.signing import SigningKey, compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.state_machines.record_set import AdmissionResult
from comity.node.access_checks.authorization import can_roll_back_to
from comity.node.access_checks.partner_votes import has_outdated_input
from comity.node.client.problems import join_sentences
from comity.node.clock import Clock
from comity.node.coalition.asset_coverage import CoverageFileUpdater, load_coverage
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, find_node_certificate
from comity.node.coalition.memberships import (
    find_unreadable_coalitions,
    list_active_memberships,
    list_memberships,
)
from comity.node.core.coalitions import build_disk_reverted_error
from comity.node.core.control_records import list_control_records
from comity.node.core.core import CoalitionCore, CoreCallbacks
from comity.node.core.identity import NodeIdentity
from comity.node.core.lost_records import MARGIN_S, determine_loss_start_time
from comity.node.core.node_state import NodeState
from comity.node.core.own_log import NodeLog
from comity.node.derived_state.recipient_lists import find_recipients_awaiting_consent
from comity.node.intents.execution import sealing_keys, vouchers
from comity.node.intents.execution.recipient_observations import apply_signed_removals
from comity.node.maintenance.audit_mode_signing import SignedAuditMode
from comity.node.maintenance.disk_revert import is_key_stopped_by_revert, record_revert_as_restore
from comity.node.maintenance.proposal_files import resume_proposals
from comity.node.maintenance.state_migration import finish_migration
from comity.node.node_dir.config import Config, read_config
from comity.node.node_dir.keystore import derive_salt_key, load_seed
from comity.node.node_dir.node_directory import NODE_KEY, TRANSPORT_KEY, NodeDirectory
from comity.node.node_dir.private_files import write_file
from comity.node.node_dir.restore_history import attach_restore_history, format_renew_command, read_restores
from comity.node.node_dir.secret_files import read_bearer_token, read_secret
from comity.node.node_dir.share_state import read_partner_shares, read_shares
from comity.node.node_dir.tokens import read_tokens
from comity.node.store.queries import Store
from comity.node.store.state_rows import RecordLossRow
from comity.node.telemetry.instrumented_core import InstrumentedCore
from comity.node.telemetry.metrics import Metrics
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.errors import ComityError, ConfigError, StoreError, VerificationError
from comity.protocol.limits import VOTE_REQUEST_AHEAD_S
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import DIGEST_BYTES
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import filter_by_body_type

log = structlog.get_logger("comity.node")


@dataclass(frozen=True, slots=True)
class NodeDirectoryContents:
    """Everything that a node loads from its node directory for one coalition. The `repr` omits the secrets.

    The instance for the node's first coalition also describes the others, in `other_coalitions` and `unreadable`. Those
    two fields are empty in every other instance.

    Attributes:
        other_coalitions: One instance for each of the node's other coalitions.
        unreadable: The coalitions whose files cannot be read, each with its error.
        allow_expired_certificate: Whether to open the coalition even if the node's certificate for it has expired.
        is_for_command: Whether a command is opening the store of a stopped node, in which case no intents are resumed.
        is_former_coalition: Whether the organization no longer participates in this coalition but still participates in
            others.
    """

    home: NodeDirectory
    config: Config
    file: CoalitionFile
    node_seed: bytes = field(repr=False)
    transport_seed: bytes = field(repr=False)
    tokens: dict[str, bytes] = field(repr=False)
    notify_secret: bytes = field(default=b"", repr=False)
    openlineage_token: bytes = field(default=b"", repr=False)
    ballot_seeds: tuple[bytes, ...] = field(default=(), repr=False)
    other_coalitions: tuple[NodeDirectoryContents, ...] = ()
    is_former_coalition: bool = False
    unreadable: tuple[tuple[NodeDirectory, ConfigError], ...] = ()
    allow_expired_certificate: bool = False
    is_for_command: bool = False


class CertificateExpiredError(ConfigError):
    """The node's certificate for a coalition has expired, or the system clock is ahead."""


def read_node_directory(home: NodeDirectory) -> NodeDirectoryContents:
    """Load the settings, keys, tokens, and coalition files from a node directory.

    Raises:
        `ConfigError`: if a file is missing, malformed, or readable by other users. The message explains how to fix it.
    """
    home.require_private()
    home, config = NodeDirectory(home.path), read_config(home.config)
    if not home.list_coalitions_including_damaged():
        raise ConfigError(
            f"The node in {home.path} is not in a coalition yet. Create one with `comity coalition new`, or"
            " join one with `comity coalition join FILE`."
        )
    joined = list_memberships(home) if home.has_multiple_coalitions else []
    first = NodeDirectoryContents(
        home=home,
        config=config,
        file=joined[0].file if joined else read_coalition_file(home.coalition),
        node_seed=load_seed(home.get_key_path(NODE_KEY)),
        transport_seed=load_seed(home.get_key_path(TRANSPORT_KEY)),
        tokens=read_tokens(home),
        notify_secret=read_secret(home.path, config.notify_secret_file),
        openlineage_token=read_bearer_token(home.path, config.openlineage_token_file),
        ballot_seeds=tuple(load_seed(path) for path in home.list_ballot_key_paths()),
    )
    if not home.has_multiple_coalitions:
        return first
    active_homes = [membership.home for membership in list_active_memberships(home)]
    primary, *others = (
        replace(
            first,
            home=membership.home,
            file=membership.file,
            is_former_coalition=membership.home not in active_homes,
        )
        for membership in joined
    )
    return replace(
        primary, other_coalitions=tuple(others), unreadable=tuple(find_unreadable_coalitions(home).items())
    )


def read_joined_coalition(first: NodeDirectoryContents, home: NodeDirectory) -> NodeDirectoryContents:
    """Load the files of a coalition that the node joined while it was running.

    Raises:
        `ConfigError`: if the coalition file cannot be read.
    """
    return replace(
        first,
        home=home,
        file=read_coalition_file(home.coalition),
        other_coalitions=(),
        is_former_coalition=False,
        allow_expired_certificate=True,
    )


def open_core(
    make_store: Callable[[Path], Store],
    clock: Clock,
    metrics: Metrics,
    directory: NodeDirectoryContents,
    node_database: Store | None = None,
) -> CoalitionCore:
    """Open a coalition's store and build its core, which is the part of the node that serves that coalition.

    This runs on the worker thread.

    Args:
        node_database: The node-wide database, which a command that only signs records doesn't need.

    Raises:
        `ConfigError`: under the same conditions as `build_core`. The store is closed again.
        `StoreError`: if the disk failed or another process has locked the store.
    """
    path = directory.home.resolve_store_path(directory.config.store)
    store = make_store(path)
    try:
        # The file may exist but be empty, if an earlier process exited right after creating it.
        if _is_store_empty(store) and _has_run_before(directory):
            log.warning("store_made_anew", store=str(path))
            store.mark_as_copy(clock.now())
        if node_database is not None:
            finish_migration(node_database, directory.home, store)
        store.on_commit = metrics.commit_seconds.observe
        core = build_core(directory, store, clock, metrics, node_database)
        if directory.home.coalition_dir_name and not directory.home.run_marker.exists():
            write_file(directory.home.run_marker, b"")
        update_covered_assets_file(core)
    except Exception:
        with suppress(StoreError):
            store.close()
        raise
    return core


def open_cores(
    open_coalition: Callable[[NodeDirectoryContents], CoalitionCore],
    directory: NodeDirectoryContents,
    failed: Mapping[NodeDirectory, str],
) -> tuple[list[tuple[NodeDirectoryContents, CoalitionCore]], dict[NodeDirectory, str]]:
    """Open every coalition in a node directory, and return a `CoalitionCore` for each one that opened.

    A `CoalitionCore` is the part of the node that serves one coalition. The result also gives the reason why each
    remaining coalition is unavailable.

    Args:
        failed: The coalitions that must not be opened, each with the reason.

    Raises:
        `ConfigError`, `StoreError`: the error from `open_core`, if no coalition remains in which the node could vote.
    """
    coalitions = [
        coalition for coalition in (directory, *directory.other_coalitions) if coalition.home not in failed
    ]
    if not directory.home.has_multiple_coalitions:
        return [(directory, open_coalition(directory))], {}
    cores: dict[NodeDirectory, CoalitionCore] = {}
    errors: dict[NodeDirectory, Exception] = dict(directory.unreadable)

    def try_open_core(contents: NodeDirectoryContents) -> None:
        try:
            cores[contents.home] = open_coalition(contents)
            errors.pop(contents.home, None)
        except Exception as exc:  # noqa: BLE001  a corrupt store can raise any error
            errors[contents.home] = exc

    for home_contents in coalitions:
        try_open_core(home_contents)
    if not any(coalition.home in cores and not coalition.is_former_coalition for coalition in coalitions):
        # If every certificate has expired, the clock may be wrong, in which case nothing must be written.
        home, error = next(
            iter(errors.items()),
            (directory.home, ConfigError(failed.get(directory.home, "it failed earlier"))),
        )
        error_type = StoreError if isinstance(error, StoreError) else ConfigError
        raise error_type(
            f"Cannot open the coalition {load_coverage(home).name}: {describe_coalition_error(error)}"
        ) from error
    for home_contents in coalitions:
        if isinstance(errors.get(home_contents.home), CertificateExpiredError):
            try_open_core(replace(home_contents, allow_expired_certificate=True))
    unavailable = {home: describe_coalition_error(error) for home, error in errors.items()} | dict(failed)
    return [
        (coalition, cores[coalition.home]) for coalition in coalitions if coalition.home in cores
    ], unavailable


def describe_coalition_error(error: BaseException) -> str:
    """Return a message that explains why `error` made a coalition unavailable.

    For an unexpected exception, only its type is reported, because its message may contain protected data.
    """
    return (
        str(error)
        if isinstance(error, ComityError)
        else f"the node encountered an unexpected {type(error).__name__}"
    )


class _NodeDirectoryCore(InstrumentedCore):
    """A core (the part of a node that serves one coalition) that also maintains a file of covered assets.

    The file is in the node directory, and lists the assets that the coalition covers. Whenever the core accepts a
    version that this organization wrote, the version's asset is added to the file.
    """

    covered_assets_tracker: CoverageFileUpdater | None = None

    def _admit_to_record_set(self, offered: list[SignedRecord], source: str) -> AdmissionResult:
        admission = super()._admit_to_record_set(offered, source)
        own_records = (record for record in admission.admitted if record.member == self.identity.member)
        if self.covered_assets_tracker is not None:
            with _reraise_as_store_error():
                self.covered_assets_tracker.add_assets(
                    version.body.asset for version in filter_by_body_type(MaterializationRecord, own_records)
                )
        return admission


def update_covered_assets_file(core: CoalitionCore) -> None:
    """Update the file in the node directory that lists which assets a coalition covers.

    This runs on the worker thread.

    Raises:
        `StoreError`: if the file cannot be written. The node must not keep running with an incomplete list.
    """
    if isinstance(core, _NodeDirectoryCore) and core.covered_assets_tracker is not None:
        with _reraise_as_store_error():
            core.covered_assets_tracker.sync_with_policies(core)


@contextmanager
def _reraise_as_store_error() -> Generator[None]:
    try:
        yield
    except ConfigError as exc:
        raise StoreError(str(exc)) from exc


def _has_run_before(directory: NodeDirectoryContents) -> bool:
    """Check whether this organization may have run a node before, on this machine or another.

    If so, a newly created store may be missing records that the earlier node wrote.
    """
    own_certificates = (
        cert
        for cert in directory.file.get_records_by_kind("node_certificate")
        if cert.header.member == directory.config.member
    )
    return (
        directory.home.run_marker.exists()
        or len({decode_body(cert, NodeCertificate).key for cert in own_certificates}) > 1
    )


def build_core(
    directory: NodeDirectoryContents,
    store: Store,
    clock: Clock,
    metrics: Metrics | None = None,
    node_database: Store | None = None,
) -> CoalitionCore:
    """Build the core that serves one coalition on top of its store, and load the records from the coalition file.

    This runs on the worker thread.

    Raises:
        `ConfigError`: if the coalition file, store, keys, and clock are inconsistent.
    """
    config = directory.config
    file = directory.file
    signer = SigningKey.from_seed(directory.node_seed)
    coalition = file.coalition
    if coalition is None or not file.epochs:
        raise ConfigError(f"{directory.home.coalition}: the coalition has not been created yet.")
    epochs = _merge_epoch_chains(file, store.find_by_kind("epoch", coalition=coalition))
    certificates = [
        *file.get_records_by_kind("node_certificate"),
        *store.find_by_kind("node_certificate", coalition=coalition, member=config.member),
    ]
    certificate = _require_node_certificate(directory, certificates, signer, clock.now())
    if not directory.is_former_coalition:
        try:
            _require_plausible_clock(clock.now(), certificate, epochs)
        except CertificateExpiredError as exc:
            if not directory.allow_expired_certificate:
                raise
            # Behave like a node whose certificate expires while it is running: it has its records, but its votes are
            # invalid.
            _log_expired_certificate(directory, exc)
    signing_identity = SigningIdentity(
        config.member, signer, derive_salt_key(directory.node_seed), certificate.id, coalition
    )
    earlier_keys = tuple(SigningKey.from_seed(seed) for seed in directory.ballot_seeds)
    identity = NodeIdentity(config.member, config.node, signing_identity, config.automation, earlier_keys)
    own_log = NodeLog(identity, store, clock)
    has_stopped = _has_stopped_signing(directory, own_log, signer.key_id)
    _start_or_verify_log(directory, own_log, store, certificates, clock.now(), may_sign=not has_stopped)
    store.put((*file.get_records_by_kind("commit"), *epochs), durable=True)
    try:
        core = _NodeDirectoryCore(
            metrics or Metrics(),
            identity,
            store,
            clock,
            ENGINES,
            epochs,
            callbacks=_build_callbacks(directory.home),
            catches_up=True,
        )
    except VerificationError as exc:
        raise ConfigError(f"{directory.home.coalition} failed verification: {exc}") from exc
    core.coalitions.node_state = NodeState(node_database, (store, clock))
    core.coalitions.first_joined = None if directory.home.coalition_dir_name else core
    core.was_disk_reverted, core.key_renewal_command = has_stopped, format_renew_command(directory.home)
    admission = core.admit_records(record for record in file.records if record.header.kind != "epoch")
    if admission.rejected:
        raise ConfigError(f"{directory.home.coalition} failed verification: {admission.rejected[0][1]}")
    chain = core.record_set.epochs.values()
    if not any(config.member in epoch.members for epoch in chain):
        raise ConfigError(
            f"{config.member} is not a member of the coalition as of epoch {core.record_set.epoch.number}."
        )
    if config.member not in core.record_set.epoch.members:
        # The node can still display its records and export bundles.
        log.warning("member_left", member=config.member, epoch=core.record_set.epoch.number, name=core.name)
    resume_proposals(core, directory.home)
    determine_loss_start_time(core)
    if not directory.is_former_coalition and not directory.is_for_command:
        core.resume_intents()
    attach_restore_history(core.restore_state, directory.home)
    core.covered_assets_tracker = CoverageFileUpdater(directory.home)
    core.home = directory.home.path
    core.set_shares(apply_signed_removals(core, read_shares(directory.home).values()))
    core.partner_shares = read_partner_shares(directory.home)
    return core


def _require_node_certificate(
    directory: NodeDirectoryContents, certificates: Sequence[SignedRecord], signer: SigningKey, now: int
) -> SignedRecord:
    config = directory.config
    certificate = find_node_certificate(certificates, config.node, signer.public_key, now)
    if certificate is None and directory.is_former_coalition:
        # The node no longer signs valid records in this coalition, so its keys may have changed in the meantime.
        certificate = next((cert for cert in certificates if cert.header.member == config.member), None)
    if certificate is None:
        raise ConfigError(
            f"There is no certificate for {config.node} that matches the key in"
            f" {directory.home.get_key_path(NODE_KEY)}."
            " Create one with `comity coalition sign FILE`, then install it with `comity coalition join"
            " FILE`."
        )
    return certificate


def _log_expired_certificate(directory: NodeDirectoryContents, error: CertificateExpiredError) -> None:
    if not directory.is_for_command:
        log.error("coalition_out", name=directory.file.name, detail=str(error))


def _build_callbacks(home: NodeDirectory) -> CoreCallbacks:
    return CoreCallbacks(
        read_audit_mode=SignedAuditMode(home),
        has_left=home.left_marker.exists,
        handle_key_request=lambda core, request: sealing_keys.handle_peer_key_request(core, home, request),
        handle_voucher_request=vouchers.handle_voucher_request,
        can_roll_back_to=can_roll_back_to,
        find_recipients_awaiting_consent=find_recipients_awaiting_consent,
        has_outdated_input=has_outdated_input,
    )


def _has_stopped_signing(directory: NodeDirectoryContents, own_log: NodeLog, key: bytes) -> bool:
    """Check whether the node must stop signing with `key`, because its disk was reverted to an earlier state.

    The operator recovers from a revert by replacing the node's key. If `key` is already the replacement, this function
    also records the revert as if the node had been restored from a backup.
    """
    # The key renewal command records the restore too, but it may have been interrupted or may have run before a witness
    # responded.
    record_revert_as_restore(directory.home, directory.config, key)
    has_stopped = is_key_stopped_by_revert(directory.home, directory.config, key)
    if has_stopped and not own_log.origin and not directory.is_former_coalition:
        # Starting a new log would require signing its first record.
        refusal = build_disk_reverted_error(format_renew_command(directory.home))
        raise ConfigError(join_sentences(refusal.message, refusal.hint))
    return has_stopped


def _start_or_verify_log(
    directory: NodeDirectoryContents,
    own_log: NodeLog,
    store: Store,
    certificates: Sequence[SignedRecord],
    now: int,
    *,
    may_sign: bool,
) -> None:
    """Start the append-only log for the node's key, or verify the log if it exists.

    Do nothing if the key has never had a certificate in the coalition.
    """
    ordered = sorted(certificates, key=lambda certificate: (certificate.header.at, certificate.header.number))
    bodies = (decode_body(record, NodeCertificate) for record in ordered)
    node_certificates = [body for body in bodies if body.node == directory.config.node]
    store.node_keys = frozenset(compute_key_id(body.key) for body in node_certificates)
    key = SigningKey.from_seed(directory.node_seed).public_key
    if not (own_log.origin or may_sign) or not any(body.key == key for body in node_certificates):
        return
    is_lost = directory.home.run_marker.exists() and _is_store_empty(store)
    # Each restore gives the node a new key. That key is already used if the node joined with it or an earlier log has
    # it.
    used = {compute_key_id(node_certificates[0].key), *(earlier.key for earlier in own_log.logs)}
    unused = {node_key.hex() for node_key in store.node_keys - used}
    last_logged_restore = max(
        [0, *(int(note.parameters.get("restored", 0)) for note in list_control_records(store, "log_begins"))]
    )
    # A corrupt restore entry has no key.
    new_restores = [
        r
        for r in read_restores(directory.home)
        if r.at > last_logged_restore and unused and r.key in {"", *unused}
    ]
    restored = (
        (min(restore.backup for restore in new_restores), new_restores[-1].at) if new_restores else None
    )
    if restored and not (own_log.origin or is_lost) and any(restore.set_back for restore in new_restores):
        # A disk snapshot preserves the file's identity, and the node may have been running on the snapshot for a while.
        store.mark_as_copy(now)
        lost_from = max(restored[0], node_certificates[0].not_before) - MARGIN_S
        store.save(RecordLossRow(directory.file.coalition or b"", store.incarnation, lost_from))
    own_log.start_or_verify(node_certificates, is_lost=is_lost, restored=restored)


def _is_store_empty(store: Store) -> bool:
    return not store.list_ids_in_range(bytes(DIGEST_BYTES), b"\xff" * DIGEST_BYTES, 1)


def _merge_epoch_chains(file: CoalitionFile, stored: Sequence[SignedRecord]) -> tuple[SignedRecord, ...]:
    """Return the epochs in the coalition file, followed by any newer epochs in the store."""
    known = {record.header.number: record for record in stored}
    for record in file.epochs:
        existing = known.setdefault(record.header.number, record)
        if existing.id != record.id:
            raise ConfigError(
                f"The store and the coalition file have different records for epoch {record.header.number}."
                " One of them belongs to a different coalition or was tampered with."
            )
    chain: list[SignedRecord] = []
    while len(chain) in known:
        chain.append(known[len(chain)])
    return tuple(chain)


def _require_plausible_clock(now: int, certificate: SignedRecord, epochs: tuple[SignedRecord, ...]) -> None:
    """Raise `ConfigError` if the system time is outside the certificate's validity or before the coalition existed.

    If the clock is wrong, none of this node's votes are valid.
    """
    body = decode_body(certificate, NodeCertificate)
    if not body.not_before <= now < body.not_after:
        error_type = CertificateExpiredError if now >= body.not_after else ConfigError
        raise error_type(
            f"This node's certificate is valid from {format_utc_timestamp(body.not_before)} to"
            f" {format_utc_timestamp(body.not_after)},"
            f" but the system time is {format_utc_timestamp(now)}. Correct the clock, or renew the certificate with"
            " `comity renew`."
        )
    # Only epoch 0 is checked, because no coalition exists before it. The node just waits for a later epoch to start.
    started = decode_epoch(epochs[0]).started
    if now < started - VOTE_REQUEST_AHEAD_S:
        raise ConfigError(
            f"The system time, {format_utc_timestamp(now)}, is earlier than the coalition's creation time,"
            f" {format_utc_timestamp(started)}. Correct the clock."
        )
