"""The periodic tasks that keep a running node in sync with one coalition.

The tasks do the following:

- Refresh the list of peers, and the files that the node writes for other programs.
- Mark versions as out of date once the grace period for a consent withdrawal has ended.
- Erase old values that the node stored to show what a policy withheld.
- Withdraw intents that can no longer succeed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import structlog
import trio

from comity.node.api.withdrawal_period_expiry import expire_withdrawal_periods
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file, write_coalition_file
from comity.node.coalition.node_addresses import get_published_addresses, merge_addresses, publish_addresses
from comity.node.core.core import CoalitionCore
from comity.node.core.peers import build_peer_list, get_expired_peers, get_former_member_nodes
from comity.node.core.service import CoalitionService
from comity.node.intents.execution.out_of_date_versions import (
    FETCH_MISSING_S,
    find_missing_out_of_date_versions,
    get_last_withdrawal_time,
)
from comity.node.intents.execution.relation_builds import refresh_relations_file
from comity.node.intents.runs.audit_mode_counting import record_audit_mode_heartbeat
from comity.node.intents.runs.held_run_updates import withdraw_outdated_intents
from comity.node.maintenance.audit_mode_signing import sync_audit_mode
from comity.node.maintenance.coalition_file_sync import GovernanceRecords, update_coalition_files
from comity.node.maintenance.proposal_files import build_proposal_files, sync_proposal_files
from comity.node.node_dir.person_index import expire_people
from comity.node.startup import NodeDirectoryContents, update_covered_assets_file
from comity.node.store.rows import DAY_S
from comity.node.telemetry.instrumented_transport import RunnableTransport
from comity.node.views.node_state import build_governed_file
from comity.protocol.errors import ConfigError, StoreError
from comity.protocol.serialization.identifiers import get_member_id

log = structlog.get_logger("comity.node")


REFRESH_INTERVAL_S: Final = 60.0
"""The number of seconds between refreshes when no records arrive. The node therefore notices within a minute when a
certificate becomes valid or expires, or when a suspension ends.
"""
POLL_INTERVAL_S: Final = 3.0
"""The number of seconds between checks for changes to the files that contain addresses."""
ERASE_INTERVAL_S: Final = 3_600.0


@dataclass
class PeriodicTasks:
    """The background tasks that keep a node's peers and files in sync with one coalition's governance records."""

    directory: NodeDirectoryContents
    core: CoalitionCore
    service: CoalitionService
    transport: RunnableTransport
    _announced_addresses: Mapping[str, tuple[str, ...]] = field(default_factory=dict[str, tuple[str, ...]])
    _present_versions: set[bytes] = field(default_factory=set[bytes])

    def get_listen_addresses(self) -> tuple[str, ...]:
        return self.transport.addresses

    def resolve_node_addresses(self) -> dict[str, tuple[str, ...]]:
        """Return the network addresses of each node in the coalition, keyed by node name.

        Addresses in this node's settings take precedence. For any other node, the result combines its addresses from
        the coalition file with those that it has announced.
        """
        file = self.directory.file
        try:
            file = read_coalition_file(self.directory.home.coalition)
        except ConfigError as exc:
            # The file was valid when the node started, so use the addresses from startup until someone repairs it.
            log.warning("coalition_file_unreadable", detail=str(exc))
        listed_addresses = {node.node: node.addresses for entry in file.members for node in entry.nodes}
        return merge_addresses(listed_addresses, self._announced_addresses) | dict(
            self.directory.config.peers
        )

    async def refresh(self) -> None:
        """Bring the node's list of peers and its generated files up to date with the coalition's records.

        The peers are taken from the valid node certificates. The method also signs the audit mode setting, and writes
        the patterns of the governed assets to `governed.json`.
        """
        # The clock may have been adjusted.
        await self.service.call(self.core.switch_to_latest_certificate)
        own_addresses: tuple[str, ...] | None = None
        with suppress(ConfigError):
            # `comity node doctor` reports problems with the card.
            own_addresses = read_card(self.directory.home.card).addresses
            await self.service.call(publish_addresses, self.core, own_addresses)
        self._announced_addresses = await self.service.call(get_published_addresses, self.core)
        addresses = self.resolve_node_addresses()
        addresses_by_member: dict[str, tuple[str, ...]] = {}
        for node, node_addresses in (
            addresses if own_addresses is None else addresses | {self.directory.config.node: own_addresses}
        ).items():
            addresses_by_member[get_member_id(node)] = (
                addresses_by_member.get(get_member_id(node), ()) + node_addresses
            )
        self.core.coalitions.addresses[self.core.coalition] = addresses_by_member
        peers = [] if self.core.has_left() else await self.service.call(build_peer_list, self.core, addresses)
        self.service.former_peers = await self.service.call(get_former_member_nodes, self.core)
        await self.service.set_expired_peers(await self.service.call(get_expired_peers, self.core))
        try:
            self.transport.set_peers(peers)
        except ConfigError as exc:
            # The transport keeps its previous peers.
            log.warning("peers_unusable", detail=str(exc))
        # This file comes first, because a failure to write the others can stop the node, and steps then rely on it.
        await self.service.call(lambda: sync_audit_mode(self.core, build_governed_file(self.core)))
        await self.service.call(update_covered_assets_file, self.core)
        await self.service.call(refresh_relations_file, self.core, self.directory.home)
        await self.service.call(record_audit_mode_heartbeat, self.core)
        await self._write_coalition_files()

    async def _write_coalition_files(self) -> None:
        """Write epochs received from other members to the node directory, so that its files match the node's state."""
        governance_records = await self.service.call(GovernanceRecords.from_core, self.core)
        if governance_records is None:
            return
        try:
            if update_coalition_files(self.directory.home, governance_records):
                log.info("coalition_written", epoch=len(governance_records.epochs) - 1)
            file = self._update_own_addresses()
            files = await self.service.call(build_proposal_files, self.core, file)
            for draft in sync_proposal_files(self.directory.home, files):
                await self.service.call(self.core.epoch_chooser.receive_peer_draft, draft)
        except (ConfigError, OSError) as exc:
            # The node bases its decisions on the store. The files are only for people and for the next startup, which
            # adds any newer epochs from the store.
            log.warning("coalition_not_written", detail=str(exc))

    def _update_own_addresses(self) -> CoalitionFile:
        """Update this node's addresses in its `coalition.toml`, and return the file's contents.

        This helps with recovery if all members' addresses change and no node can reach another. The operator can then
        send the file to another member, so that the member's node learns this node's new address.

        Raises:
            `ConfigError`: if a file cannot be read or written.
        """
        home = self.directory.home
        own_node = self.directory.config.node
        file, addresses = read_coalition_file(home.coalition), read_card(home.card).addresses
        members = tuple(
            replace(
                entry,
                nodes=tuple(
                    replace(n, addresses=addresses) if n.node == own_node else n for n in entry.nodes
                ),
            )
            for entry in file.members
        )
        if members != file.members:
            file = replace(file, members=members)
            write_coalition_file(home.coalition, file)
        return file

    async def run_withdrawal_period_checks(self) -> None:
        """Repeatedly mark versions as out of date once the grace period for a consent withdrawal has ended.

        Each coalition has its own instance of this task, which runs the check whenever a policy arrives. The instance
        for the coalition that was opened first also runs the check once a minute.

        The task also fetches the records of versions that partners have marked as out of date, so that `comity uses`
        and audit reports can list those versions.
        """
        changed = self.service.get_governance_change_event()
        while True:
            with trio.move_on_after(REFRESH_INTERVAL_S):
                await changed.wait()
            has_changed = changed.is_set()
            changed = self.service.get_governance_change_event()
            if has_changed or self.core is next(iter(self.core.coalitions)):
                await expire_withdrawal_periods(self.service, self.directory.home, math.inf)
            if not self.core.is_sole_member:
                await self.service.fetch_missing_records(
                    partial(find_missing_out_of_date_versions, self.core, self._present_versions),
                    FETCH_MISSING_S,
                )

    def _get_watched_file_mtimes(self) -> list[int]:
        """Return the modification times of the files that people and commands may change while the node is running."""
        times: list[int] = []
        home = self.directory.home
        for path in (home.card, home.coalition, home.left_marker, home.audit_mode_file):
            with suppress(OSError):
                times.append(path.stat().st_mtime_ns)
        return times

    async def _expire_people(self) -> None:
        retention_s = self.directory.config.people_days * DAY_S
        # A damaged index must not stop the node. Uploads and lookups report it.
        with suppress(StoreError):
            await trio.to_thread.run_sync(
                expire_people, self.directory.home, self.core.clock.now(), retention_s
            )

    async def run_refresh_loop(self) -> None:
        """Call `refresh` every minute, and also when an epoch, certificate, policy, or address may have changed.

        After each refresh, withdraw this node's undecided intents that can no longer succeed.

        The node stores some data values in order to show users what a policy withheld, and this loop erases them. Every
        `ERASE_INTERVAL_S` seconds, it erases the values that are too old. After a person withdraws consent, it erases
        all values stored until then, because the node can't tell which ones belong to that person. It expires the
        person index at the same times.
        """
        next_erase_at = trio.current_time()
        last_seen = 0
        while True:
            withdrawn_at = await self.service.call(get_last_withdrawal_time, self.core)
            if trio.current_time() >= next_erase_at or withdrawn_at > last_seen:
                kept_since = self.core.clock.now() - self.directory.config.withheld_days * DAY_S
                await self.service.call(
                    self.core.store.erase_withheld_values, max(kept_since, withdrawn_at + 1)
                )
                await self._expire_people()
                next_erase_at = trio.current_time() + ERASE_INTERVAL_S
                last_seen = withdrawn_at
            changed = self.service.get_governance_change_event()
            mtimes = self._get_watched_file_mtimes()
            await self.service.run_and_log_errors("this node", self.refresh)
            if withdrawn := await self.service.call(withdraw_outdated_intents, self.core):
                log.info("intents_withdrawn", intents=[intent.hex()[:16] for intent in withdrawn])
            with trio.move_on_after(REFRESH_INTERVAL_S):
                while True:
                    with trio.move_on_after(POLL_INTERVAL_S):
                        await changed.wait()
                    if changed.is_set() or self._get_watched_file_mtimes() != mtimes:
                        break
