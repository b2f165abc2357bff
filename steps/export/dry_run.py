"""Shows what an export would send, without a permit, a record, or an upload.

The node predicts its decision, and this process applies the predicted permit to the source. A dry run gets no key and
no list from the node, so it uses random keys, and only the lists that it reads itself.
"""

from __future__ import annotations

import posixpath
import secrets
from dataclasses import replace
from typing import Final

from comity.libraries.data_subjects.index_entries import split_entries
from comity.libraries.data_subjects.subject_index import build_subject_index, parse_index_header
from comity.node.client import CodedReason, NodeError, PermittedOutput, StepRequest, StepResponse
from comity.node.client.export_prediction_client import predict_export
from comity.node.client.permit_values import FilterListValues, PermitValues
from comity.node.client.recipient_client import fetch_attempts
from comity.node.client.recipient_schemas import Attempt
from comity.node.client.row_contract import RowCheckRequest
from comity.protocol.decision_inputs.value_obligations import OWN, SHARED
from comity.protocol.serialization.name_escaping import escape_asset_name
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.export.command import Export, open_staging_folder, report_file_errors
from comity.steps.export.filter_lists import ListImport
from comity.steps.export.mistakes import get_list_name
from comity.steps.export.project import find_export_project
from comity.steps.export.report import ExportPreview
from comity.steps.export.row_check import require_predicted_rows
from comity.steps.export.staging import ExportLocation
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.errors import StepDeferred, StepRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.node_location import read_project_policies
from comity.steps.tables.batches import to_batches
from comity.steps.tables.csv_header import ExpectedColumns
from comity.steps.tables.subjects import collect_subjects

_KEY_BYTES: Final = 32


class DryRun(Export):
    """A run of `comity export --dry-run`."""

    def run(self) -> None:
        """Fill in `report.preview`, or raise the `StepError` that a real run is expected to get."""
        lists: dict[str, FilterListValues] = {}
        for entry in self._options.lists:
            self.current_list = entry
            lists[entry.asset] = self._read_list(entry)
        self.current_list = None

        route, inputs = self._check_route()
        name = self._asset.name
        with open_staging_folder() as folder:
            output = ExportLocation(
                self._asset, folder, self._content.file_format, self._expectations, self._layout
            )
            request, _, _ = self._build_request(self._source, inputs, output, route)
            project = find_export_project(self._node)
            response = self._predict(replace(request, policies=read_project_policies(project)))
            lifecycle = StepLifecycle(self.client, request, response, project=project)
            output.require_writable(lifecycle)
            permitted, unapplied = _supply_values(lifecycle.require_permitted_output(name, ""), lists)

            self._source.expected_columns = ExpectedColumns.from_names(output.allowlist)
            with report_file_errors(f"Cannot send {name}"), self._source.open_snapshot():
                reader = output.open_source(self._source, is_recorded=bool(inputs))
                self._source.require_claimed_columns(reader.schema.names)
                restricted = restrict_table(
                    output.check_source(lifecycle, self._read_rows(reader)), permitted
                )
                table = to_batches(restricted.table)
                rows = output.count_writable_rows(table)

        self.report.preview = preview = ExportPreview(
            rows,
            list(table.schema.names),
            restricted.rows_withheld,
            list(restricted.columns_withheld),
            unapplied,
            [need.describe() for need in response.needs],
        )
        if last := self._find_last_delivery():
            preview.compare_with(last)
        options = self._options
        limits = (not options.allows_empty, options.min_rows, options.max_shrink)
        types = output.writer.describe_types(accepts_changes=options.accepts_types)
        check = RowCheckRequest(
            escape_asset_name(name), route.destination, rows, *limits, route.name_in_zip, types
        )
        require_predicted_rows(self.client, check)
        self.report.outcome = "dry_run"

    def _read_list(self, entry: ListImport) -> FilterListValues:
        source = self._create_list_source(entry)
        self._locate(source, "")
        with report_file_errors(f"Cannot read the source of {entry.asset}"), source.open_snapshot():
            ids = entry.read_ids(source.open_reader())
            subjects = collect_subjects(ids.column_names[0], ids.column_names, lambda _: [ids])
        key = secrets.token_bytes(_KEY_BYTES)
        index = build_subject_index(subjects, "", key)
        header = parse_index_header(index)
        assert header is not None  # noqa: S101  # the index has just been built
        hashes, spellings = split_entries(index)
        return FilterListValues(
            key,
            hashes,
            header.pseudonyms,
            spellings,
            padded_widths=list(header.padded_widths or ()),
            kinds=list(header.kinds),
            formats=list(header.formats),
            column=header.column,
        )

    def _predict(self, request: StepRequest) -> StepResponse:
        try:
            response = predict_export(self.client, request)
        except NodeError as exc:
            raise permit_requests.build_submission_error(request.step, exc) from exc
        for warning in response.warnings:
            self.client.warn(warning)
        if response.outcome in permit_requests.RUNNABLE_OUTCOMES:
            return response
        reasons = permit_requests.format_reasons(response.needs or response.causes)
        if response.outcome == "refuse":
            raise StepRefused(f"{request.step} would be refused: {reasons}.", response.causes, response)
        raise StepDeferred(f"{request.step} would wait for: {reasons}.", response.causes, response)

    def _find_last_delivery(self) -> Attempt | None:
        """Return the export's last delivery to the same recipient, or else to the same directory."""
        folder = posixpath.dirname(self._destination.display)
        for attempt in reversed(fetch_attempts(self.client, escape_asset_name(self._asset.name))):
            is_same_recipient = bool(attempt.recipient) and attempt.recipient == self._recipient
            is_same_folder = posixpath.dirname(attempt.destination) == folder
            if attempt.status == "delivered" and (is_same_recipient or is_same_folder):
                return attempt
        return None


def _supply_values(
    permitted: PermittedOutput, lists: dict[str, FilterListValues]
) -> tuple[PermittedOutput, list[str]]:
    """Give a permit its keys and lists, and return it with the names of the lists that it has to do without."""
    values = PermitValues(dict.fromkeys((OWN, SHARED), secrets.token_bytes(_KEY_BYTES)))
    obligations: list[CodedReason] = []
    unapplied: set[str] = set()
    for obligation in permitted.obligations:
        if asset := obligation.parameters.get("list"):
            name = get_list_name(permitted, asset)
            # Only the node knows which key a list's pseudonyms have.
            if name not in lists or lists[name].has_pseudonyms:
                unapplied.add(name)
                continue
            values.lists[str(asset)] = lists[name]
        obligations.append(obligation)
    return replace(permitted, obligations=obligations, values=values), sorted(unapplied)
