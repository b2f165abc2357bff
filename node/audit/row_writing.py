"""Writes an audit report's rows from the node's store in batches, along with their bundles and policy files."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import BinaryIO

from comity.attestation.bundles.offline import OnProgress
from comity.attestation.bundles.roots import Roots
from comity.node.audit import row_sources
from comity.node.audit.adverse_records import AdverseRecordFinder
from comity.node.audit.bundling import ReportBundleBuilder
from comity.node.audit.completeness import compute_log_verdict
from comity.node.audit.file_encoding import (
    POLICY_RECORD_KINDS,
    encode_csv_header,
    encode_csv_row,
    encode_jsonl_row,
    finalize_row,
    get_row_key,
    iter_policy_files,
    list_policy_paths_by_epoch,
    read_report_rows,
)
from comity.node.audit.html_report import render_html_report
from comity.node.audit.log_verdict import LogVerdict
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_counts import RowTally
from comity.node.audit.row_entries import list_entries_in_force
from comity.node.audit.rows import ReportRow
from comity.node.audit.rows_from_records import RowSource
from comity.node.audit.statement import CSV_FILE, HTML_FILE, JSONL_FILE, ReportStatement
from comity.node.store.history import HistoryReader, StoredRecord
from comity.protocol.limits import BUNDLE_TARGETS_MAX
from comity.protocol.serialization.name_escaping import escape_asset_name


class ReportWriter:
    """A writer that creates an audit report's files in a folder."""

    def __init__(
        self,
        folder: Path,
        audit: ReportStatement,
        store: HistoryReader,
        history: GovernanceHistory,
        bundler: ReportBundleBuilder,
    ) -> None:
        self.folder = folder
        self.audit = audit
        self.store = store
        self.history = history
        self.bundler = bundler
        history.format_version = audit.v
        self.tally = RowTally(audit.question, audit.v)
        self._batch: list[tuple[RowSource, list[ReportRow], list[bytes]]] = []
        self._targets: dict[bytes, None] = {}
        self._batches = 0
        self._written_policy_ids: set[bytes] = set()
        self._find_adverse = row_sources.index_adverse_records(store)
        self._findings = AdverseRecordFinder(history, self._find_adverse)

    def write_rows(
        self, candidates: Iterable[StoredRecord], progress: OnProgress, *, with_bundles: bool
    ) -> None:
        """Write an audit report's rows, together with the bundles and policy files that support them.

        `candidates` contains the records to consider for rows: intents, and events such as the release or deletion of a
        version.
        """
        query = self.audit.question
        store = self.store
        total = store.count("intent", query.since, query.before)
        candidates = chain(list_entries_in_force(store, self.audit.member, query.since), candidates)
        (self.folder / "policies").mkdir()
        if with_bundles:
            (self.folder / "bundles").mkdir()
        with (
            (self.folder / CSV_FILE).open("wb") as csv_file,
            (self.folder / JSONL_FILE).open("wb") as jsonl_file,
        ):
            csv_file.write(encode_csv_header(self.audit))
            for done, row_source in enumerate(
                row_sources.iter_row_sources(
                    store, self.history, candidates, self._find_adverse, query.since, query.before
                )
            ):
                rows = [
                    row for row in row_source.derive_rows(self.history, self._findings) if query.matches(row)
                ]
                targets = _list_bundle_targets(row_source, rows, store) if rows else []
                if len(self._targets) + len(targets) > BUNDLE_TARGETS_MAX:
                    self._flush_batch(csv_file, jsonl_file, with_bundles=with_bundles)
                if rows:
                    self._batch.append((row_source, rows, targets))
                    self._targets.update(dict.fromkeys(targets))
                if done % 100 == 0:
                    progress("writing decisions", min(done, total), total)
            self._flush_batch(csv_file, jsonl_file, with_bundles=with_bundles)
        self.audit.totals = self.tally.count_by_outcome()
        for number, epoch in enumerate(self.history.epochs.values()):
            if number in self.tally.epochs:
                records = [
                    rules
                    for key in epoch.list_taxonomy_and_policies()
                    if (rules := self.history.policy_records.get(key))
                ]
                self._write_policy_files(records)
        self.audit.epochs = list_policy_paths_by_epoch(self.history.epochs.values(), self.tally.epochs)

    def write_html_page(self, progress: OnProgress) -> LogVerdict:
        """Check the report's log as an outside verifier would, write `report.html`, and return the log's verdict."""
        roots = Roots(self.store.coalition, 0, self.store.coalition, "", 0)
        verdict = compute_log_verdict(
            self.folder, self.audit, roots, read_report_rows(self.folder, self.audit), progress
        )
        (self.folder / HTML_FILE).write_bytes(render_html_report(self.audit, self.tally, verdict))
        return verdict

    def _flush_batch(self, csv_file: BinaryIO, jsonl_file: BinaryIO, *, with_bundles: bool) -> None:
        """Write the bundles for the pending batch of report rows, and then write the rows."""
        if not self._batch:
            return
        self._batches += 1
        name = f"{self._batches:04}"
        fetches = self.bundler.fetch_count
        proved = set[bytes]()
        for part, (targets, bundle_records) in enumerate(self.bundler.iter_bundles(list(self._targets))):
            proved.update(bundle_records)
            self._write_policy_files(bundle_records.values())
            if with_bundles:
                path = self.folder / "bundles" / f"{name}{f'-{part + 1}' if part else ''}.bundle"
                path.write_bytes(self.bundler.encode_bundle(targets, bundle_records))
            self.store.cache = {} if part else self.store.cache
        verifier_findings = AdverseRecordFinder(
            self.history, lambda i: [e for e in self._find_adverse(i) if e.id in self._targets]
        )
        for row_source, initial_rows, targets in self._batch:
            rows = initial_rows
            is_proved = with_bundles and self.bundler.unprovable.isdisjoint(targets)
            inputs = (
                row_source.root.body.collect_input_ids() if row_source.root.header.kind == "intent" else ()
            )
            # An outside verifier lacks the inputs that no vote request relied on, and so cannot see findings about
            # them.
            if self.bundler.fetch_count > fetches or (
                is_proved and (row_source.proofs or not proved.issuperset(inputs))
            ):
                findings = verifier_findings if is_proved else self._findings
                rows = self._rederive_rows(row_source, initial_rows, proved if is_proved else None, findings)
            for row in rows:
                versions = (
                    self.store.find(bytes.fromhex(hex_id)) for hex_id in row.versions if row.obligations
                )
                rows_withheld = sum(map(self.store.count_withheld_rows, filter(None, versions)))
                self.tally.add_row(finalize_row(self.audit, row, name if is_proved else "", rows_withheld))
                csv_file.write(encode_csv_row(self.audit, row))
                jsonl_file.write(encode_jsonl_row(self.audit, row))
        self._batch = []
        self._targets = {}
        self.store.cache = {}

    def _rederive_rows(
        self,
        row_source: RowSource,
        rows: list[ReportRow],
        proved: set[bytes] | None,
        findings: AdverseRecordFinder,
    ) -> list[ReportRow]:
        """Derive audit report rows again, to reflect any records fetched from other members since the first time.

        `proved` contains the IDs of the records that an outside verifier will have, and the rows are derived from only
        those records. If `proved` is `None`, all stored records are used.
        """
        assets = {row.asset for row in rows}
        chosen = set(map(get_row_key, rows))
        find = self.store.find

        def find_proved(record_id: bytes) -> StoredRecord | None:
            return find(record_id) if proved is None or record_id in proved else None

        self.history.find = find_proved
        try:
            return [
                row
                for row in row_source.derive_rows(self.history, findings)
                if get_row_key(row) in chosen
                or row.recipient
                or (row.asset in assets and self.audit.question.matches(row))
            ]
        finally:
            self.history.find = find

    def _write_policy_files(self, records: Iterable[StoredRecord]) -> None:
        new = [
            record
            for record in records
            if record.header.kind in POLICY_RECORD_KINDS and record.id not in self._written_policy_ids
        ]
        self._written_policy_ids.update(record.id for record in new)
        for name, data in iter_policy_files(new):
            (self.folder / name).write_bytes(data)


def _list_bundle_targets(row_source: RowSource, rows: list[ReportRow], store: HistoryReader) -> list[bytes]:
    """Return the IDs of the records to export in a bundle, so that the bundle proves the given audit report rows.

    Exporting a record automatically includes everything that the record depends on. A decision depends on its intent,
    so the ID of a decided intent is left out of the result.
    """
    chosen = {escape_asset_name(row.asset) for row in rows}
    root = row_source.root
    related = [r for r in row_source.related if r.header.kind != "actuation" or r.body.asset in chosen]
    observations = (row_source.workload_observations.get(record.id, ()) for record in related)
    related += {record.id: record for records in observations for record in records}.values()
    proofs = sorted({i for asset in {row.asset for row in rows} for i in row_source.proofs.get(asset, ())})
    if root.header.kind != "intent":
        return [root.id, *(record.id for record in related), *proofs]
    credential = [root.body.credential] if store.find(root.body.credential) is not None else []
    is_decided = any(row.decision for row in rows)
    return [*credential, *([] if is_decided else [root.id]), *(record.id for record in related), *proofs]
