"""Builds an audit report's bundles from a store, fetching missing records and splitting bundles that are too large.

The records are not verified again here, because `comity verify` does that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, cast

import msgspec

from comity.attestation.authority.epochs import verify_epoch_chain
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.store.history import HistoryReader, StoredRecord
from comity.protocol.decision_inputs.record_dependencies import iter_transitive_dependencies
from comity.protocol.errors import StoreError
from comity.protocol.exchange.bundle import collect_taxonomy_and_policy_digests
from comity.protocol.limits import BUNDLE_BYTES_MAX, BUNDLE_RECORDS_MAX, BUNDLE_TARGETS_MAX

BYTES_MAX: Final = BUNDLE_BYTES_MAX * 3 // 8
"""The maximum total size of the records in one bundle. While a bundle is being built, each record takes five times its
size in memory.
"""
RecordsById = dict[bytes, StoredRecord]


class _BundleTooLargeError(Exception):
    """The records to be bundled have more dependencies than fit in one bundle."""


class ReportBundleBuilder:
    """Collects the dependencies of the records that an audit report must prove, and encodes them as bundles.

    Args:
        fetch: Asks the node to fetch records and their dependencies from other members.

    Attributes:
        unprovable: The IDs of the records that cannot be bundled, because a dependency is missing or there are too
            many.
    """

    def __init__(
        self, store: HistoryReader, history: GovernanceHistory, fetch: Callable[[Sequence[bytes]], None]
    ) -> None:
        self._store = store
        self._history = history
        self._fetch = fetch
        self.unprovable: set[bytes] = set()
        self.fetch_count = 0
        stored = {
            epoch.to_signed_record().header.number: epoch for epoch in store.list_governance_records("epoch")
        }
        if not stored:
            raise StoreError(
                "The store has no configuration version (epoch) for this coalition. Start the node once, and then try"
                " again."
            )
        self._epochs = [stored[number] for number in sorted(stored)]
        commits = {commit.id: commit for commit in store.list_governance_records("commit")}
        states = verify_epoch_chain(
            tuple(e.to_signed_record() for e in self._epochs),
            (c.to_signed_record() for c in commits.values()),
        )
        self._commits = {commit.id: commits[commit.id] for state in states for commit in state.commits}
        rules = sorted(store.list_governance_records("policy", "taxonomy"), key=lambda record: record.id)
        history.load_governance_records(self._epochs, (*rules, *self._commits.values()))

    def iter_bundles(self, targets: Sequence[bytes]) -> Iterator[tuple[Sequence[bytes], RecordsById]]:
        """Split `targets` into groups that each fit in a bundle, and yield each group with all of its dependencies.

        Targets that cannot be bundled are added to `unprovable`.
        """
        for first in range(0, len(targets), BUNDLE_TARGETS_MAX):
            yield from self._split_into_bundles(targets[first : first + BUNDLE_TARGETS_MAX])

    def _split_into_bundles(self, targets: Sequence[bytes]) -> Iterator[tuple[Sequence[bytes], RecordsById]]:
        try:
            records, missing = self._collect_dependencies(targets)
            if ids_to_fetch := sorted(missing - self.unprovable):
                self.fetch_count += 1
                self._fetch(ids_to_fetch)
                records, missing = self._collect_dependencies(targets)
            if missing:
                self.unprovable |= missing
                targets = self._filter_provable_targets(targets)
                records, _ = self._collect_dependencies(targets)
        except _BundleTooLargeError:
            if len(targets) == 1:
                self.unprovable.update(targets)
            else:
                yield from self._split_into_bundles(targets[: len(targets) // 2])
                yield from self._split_into_bundles(targets[len(targets) // 2 :])
            return
        if targets:
            yield targets, records

    def _collect_dependencies(self, targets: Iterable[bytes]) -> tuple[RecordsById, set[bytes]]:
        """Return all records needed to verify the records in `targets`, and the IDs of any that are missing.

        If the needed records include votes, they also include the taxonomy and policies under which those votes were
        cast.
        """
        records = RecordsById()
        missing = set[bytes]()
        size = 0

        def add_with_dependencies(record_ids: Iterable[bytes]) -> None:
            nonlocal size
            for record_id, record in self._iter_dependency_closure(record_ids, ()):
                if record is None:
                    missing.add(record_id)
                    continue
                records[record_id] = record
                size += len(record.parts[0]) + len(record.parts[2])
                if size > BYTES_MAX or len(records) > BUNDLE_RECORDS_MAX // 2:
                    raise _BundleTooLargeError

        add_with_dependencies(targets)
        used_epochs = {record.body.epoch for record in records.values() if record.header.kind == "vote"}
        governing = [
            self._history.policy_records.get(key)
            for key in collect_taxonomy_and_policy_digests(self._history.epochs, used_epochs)
        ]
        if None in governing:
            raise StoreError(
                "The store is missing the taxonomy or a policy for one of the coalition's epochs. Let the node connect"
                " to a partner to fetch it, and then try again."
            )
        add_with_dependencies(record.id for record in governing if record is not None)
        return records | self._commits, missing

    def _iter_dependency_closure(
        self, targets: Iterable[bytes], skipped: Any
    ) -> Iterator[tuple[bytes, StoredRecord | None]]:
        find = self._store.find
        unprovable = self.unprovable
        if unprovable or skipped:

            def find_unless_excluded(record_id: bytes) -> StoredRecord | None:
                return None if record_id in unprovable or record_id in skipped else find(record_id)

            return cast("Any", iter_transitive_dependencies)(targets, find_unless_excluded)  # type: ignore[no-any-return]
        return cast("Any", iter_transitive_dependencies)(targets, find)  # type: ignore[no-any-return]

    def _filter_provable_targets(self, targets: Iterable[bytes]) -> list[bytes]:
        """Return the targets whose dependencies are all present, and add the other targets to `unprovable`.

        A record whose dependencies are known to be complete is visited only once.
        """
        complete_ids: set[bytes] = set()
        for target in targets:
            seen: set[bytes] = set()
            for record_id, record in self._iter_dependency_closure((target,), complete_ids):
                if record is None and record_id not in complete_ids:
                    self.unprovable.add(target)
                    break
                seen.add(record_id)
            else:
                complete_ids |= seen
        return [target for target in targets if target not in self.unprovable]

    def encode_bundle(self, targets: Iterable[bytes], records: RecordsById) -> bytes:
        """Encode the targets and their records as a bundle, with the fields in canonical order."""
        return msgspec.msgpack.encode(
            {
                "coalition": self._store.coalition,
                "epochs": [epoch.encode() for epoch in self._epochs],
                "records": [records[i].encode() for i in sorted(records)],
                "targets": sorted(targets),
                "v": 1,
            }
        )
