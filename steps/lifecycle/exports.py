"""Handles the parts of a step's lifecycle that are specific to exports.

This module reports an export's columns for `comity policy review`, and stops a step whose code would write or upload
protected data directly. It also decides whether an export may produce a result that Comity can't inspect. The checks on
an export's table are in `steps/enforcement/export_checks.py`.
"""

from __future__ import annotations

import contextlib
import tomllib
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from comity.libraries.export_detection import suggest_export
from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    PermittedOutput,
    RefusalRequest,
    StepRequest,
    StepResponse,
)
from comity.node.client.column_schemas import ContactColumns
from comity.node.client.export_schemas import (
    DirectWriteRequest,
    DirectWriteResponse,
    ExportTerms,
    ReturnedColumns,
)
from comity.node.client.problems import format_truncated_list
from comity.protocol.decision_inputs.column_classes import filter_listed_columns
from comity.protocol.decision_inputs.value_obligations import resolve_obligation_columns
from comity.protocol.errors import ComityError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import (
    AssetName,
    escape_asset_name,
    escape_asset_pattern,
    quote_asset_for_shell,
    split_asset_name,
)
from comity.steps.enforcement.column_names import find_allowed_columns
from comity.steps.enforcement.export_checks import (
    get_asset_path,
    looks_like_email,
    require_allowlist,
    require_no_pii,
)
from comity.steps.enforcement.obligations import ERROR_COLUMNS_MAX
from comity.steps.engines.exports import ColumnReporter, require_scan_support
from comity.steps.engines.table import Query
from comity.steps.lifecycle.errors import WriteRefused, translate_node_error
from comity.steps.node_access.node_location import read_project_policies
from comity.steps.node_access.retrying_client import RetryingClient, with_worker_retries
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.node.client.step_schemas import DatasetLocation
    from comity.steps.engines.engine_base import Engine
    from comity.steps.evidence.direct_writes import DirectWrite

_UNINSPECTED_TERMS: Final = ExportTerms("open", is_unseen=True)


@dataclass(frozen=True, slots=True)
class OutputCode:
    """How to find out whether the code of one of a step's outputs writes or uploads data directly."""

    name: str
    scan_export: Callable[[], Sequence[DirectWrite]]
    """Returns the writes that bypass the permit if the output is an export."""
    scan_other: Callable[[], Sequence[DirectWrite]]
    """Returns the writes that suggest that any other output is sent elsewhere."""
    list_columns: Callable[[], tuple[list[str], bool]] = lambda: ([], False)
    """Returns the output's known columns and their sources, and whether the writes can contain only those."""
    has_shared_write: Callable[[], bool] = lambda: False
    """Checks whether one of the writes would run even if only this output were stopped."""


@dataclass(frozen=True, slots=True)
class _LocalPolicySettings:
    """The settings of a policy entry that steps read from the local file, and that are never published."""

    harmless: list[str]
    own_writes: list[str]


class StepExports:
    """The export checks and column reports for the outputs of one step.

    `project` is the directory of the step's code, if it is known.
    """

    def __init__(self, client: RetryingClient, request: StepRequest, project: Path | None) -> None:
        self._client = client
        self._request = request
        self._project = project
        self._local_settings: dict[str, _LocalPolicySettings] = {}
        self._own_writes: dict[str, list[str]] = {}
        self._undecided_writes: dict[str, tuple[PermittedOutput, list[DirectWrite]]] = {}
        self._reported_columns: dict[str, ReturnedColumns] = {}
        self._uninspected: set[str] = set()
        self._warned: set[str] = set()
        self._replaces_enforced_export = False

    def apply_local_settings(self, output: PermittedOutput) -> PermittedOutput:
        """Return a copy of an export's permit, adjusted with information that only the step's process has.

        The copy normally gains the `harmless` setting from the project's local policy file, which lists values that the
        PII scan should ignore. If the export's result was marked as one that Comity can't inspect, the copy allows
        every column instead.
        """
        if output.export is None:
            return output
        if output.asset in self._uninspected:
            return replace(
                output, columns=[], all_columns=True, ended={}, classed=[], export=_UNINSPECTED_TERMS
            )
        if not output.export.is_scanned_for_pii:
            return output
        return replace(
            output, export=replace(output.export, harmless=self._get_local_settings(output.asset).harmless)
        )

    # Settings from the project's policy files

    @cached_property
    def _policies(self) -> list[dict[str, Any]]:
        policies: list[dict[str, Any]] = []
        if self._project is not None:
            for texts in read_project_policies(self._project):
                # The node has already reported what is wrong with a malformed file.
                with contextlib.suppress(KeyError, ValueError, RecursionError):
                    policies.append(tomllib.loads(texts.files[texts.path]))
        return policies

    @property
    def is_closed(self) -> bool:
        return any(policy.get("closed") for policy in self._policies)

    def _get_local_settings(self, asset: str) -> _LocalPolicySettings:
        if asset not in self._local_settings:
            entries = [_find_policy_entry(policy, asset) for policy in self._policies]
            self._local_settings[asset] = _LocalPolicySettings(
                [
                    value
                    for table in (*self._policies, *entries)
                    for value in _get_string_list(table, "harmless")
                ],
                [call for entry in entries for call in _get_string_list(entry, "own_writes")],
            )
        return self._local_settings[asset]

    # Steps that send data directly

    def check_direct_writes(
        self,
        response: StepResponse,
        outputs: Iterable[OutputCode],
        stop_output: Callable[[CodedReason], bool] | None = None,
    ) -> None:
        """Stop a step before its code can write or upload protected data. In audit mode, only predict the refusal.

        Args:
            stop_output: Stops only the asset in a cause's parameters, or returns false if the step can't do that.

        Raises:
            `WriteRefused`: if an export's code has a write that `own_writes` doesn't accept, or if an output that is
                internal only by default has such a write and personal data.
        """
        is_closed = response.is_closed or self.is_closed
        permits = response.outputs
        if response.in_audit_mode:
            outputs = [
                code
                for code in outputs
                if (is_closed and code.scan_other()) or (response.exports and code.scan_export())
            ]
            permits = predict_permits(self._client, self._request) if outputs else []
        by_name = {AssetName.from_id(output.asset).path: output for output in permits}
        causes: list[CodedReason] = []
        codes: dict[str, OutputCode] = {}
        for code in outputs:
            output = by_name.get(escape_asset_name(code.name))
            if (
                output is None
                or output.mode not in ("execute", "restrict")
                or output.asset in self._own_writes
            ):
                continue
            codes[output.asset] = code
            if output.export is not None:
                if writes := self._find_unaccepted_writes(output, code.scan_export()):
                    causes += self._check_export_writes(response, output, writes)
            elif is_closed and (writes := self._find_unaccepted_writes(output, code.scan_other())):
                # An IO manager stores only the result, so it is checked once the result's columns are known.
                self._undecided_writes[escape_asset_name(code.name)] = output, writes
                if any(write.path for write in writes):
                    causes += self._check_undeclared_writes(response, output, writes, *code.list_columns())
        is_shared = any(codes[str(cause.parameters["asset"])].has_shared_write() for cause in causes)
        if stop_output is not None and not (response.in_audit_mode or is_shared):
            causes = [cause for cause in causes if not stop_output(cause)]
        self._refuse(response, causes)

    def find_unclassified_inputs(
        self, response: StepResponse, *, is_uploaded: bool = False
    ) -> dict[str, DirectWriteResponse]:
        """Return the inputs that have personal columns, and are internal only by default or sent without an output."""
        names = sorted({entry.asset for entry in self._request.inputs})
        sent = [] if self._request.outputs else names
        requests = (
            DirectWriteRequest(
                name, [], [], environment=response.apart, sent_with=sent, is_uploaded=is_uploaded
            )
            for name in names
        )
        found = {request.asset: self._look_up(response, request) for request in requests}
        return {name: result for name, result in found.items() if result.columns}

    def check_sent_inputs(
        self, response: StepResponse, writes: Sequence[DirectWrite], is_enforced: Callable[[str], bool]
    ) -> None:
        """Stop a step that has no outputs before its code can write or upload an unclassified input.

        Raises:
            `WriteRefused`: if there is such an input, unless it is in audit mode.
        """
        from comity.steps.lifecycle.direct_write_messages import explain_sent_input

        causes: list[CodedReason] = []
        is_uploaded = any(write.is_upload for write in writes)
        for name, found in self.find_unclassified_inputs(response, is_uploaded=is_uploaded).items():
            accepted = self._get_local_settings(found.asset).own_writes
            others = [write for write in writes if write.call not in accepted]
            # An entry of its own is enough to copy a table to a local file.
            if found.has_entry and not found.export:
                others = [write for write in others if write.is_upload]
            if others:
                cause = explain_sent_input(others, found, accepted)
                if is_enforced(name) or found.is_enforced:
                    causes.append(cause)
                else:
                    report_predicted_refusal(self._client, replace(self._request, run=""), cause)
        self._refuse(response, causes)

    def check_replaced_exports(
        self, response: StepResponse, name: str, find_dataset: Callable[[], DatasetLocation | None]
    ) -> None:
        """Stop a step before it overwrites an export's file or table with an asset that is internal only by default.

        Raises:
            `WriteRefused`: if it would, unless the step is in audit mode.
        """
        name = escape_asset_name(name)
        if not _may_replace_export(response, name) or (dataset := find_dataset()) is None:
            return
        request = DirectWriteRequest(
            name, [], [], only_columns=True, dataset=(dataset.namespace, dataset.name)
        )
        found = self._look_up(response, request)
        if found.renamed:
            from comity.steps.lifecycle.direct_write_messages import explain_replaced_export

            self._refuse(response, [explain_replaced_export(dataset.name, found)])

    def check_new_file(
        self, response: StepResponse, name: str, dataset: DatasetLocation | None, value: Callable[[], object]
    ) -> None:
        """Stop a step before it writes a new file that has no entry, and resembles an export or lies among exports.

        Raises:
            `WriteRefused`: if it would, unless the export is in audit mode.
        """
        inputs = sorted({entry.asset for entry in self._request.inputs})
        if not _may_replace_export(response, escape_asset_name(name)):
            return
        # Finding the columns may take a pass over the file, so first ask whether the asset is new and has no entry.
        request = DirectWriteRequest(escape_asset_name(name), inputs, [], is_own_file=True)
        if not self._look_up(response, request).asset:
            return
        columns = _try_column_names(value)
        location = (dataset.namespace, dataset.name) if dataset else None
        request = replace(request, columns=columns, only_columns=bool(columns), dataset=location)
        found = self._look_up(response, request)
        if found.renamed or found.columns or found.inputs:
            from comity.steps.lifecycle.direct_write_messages import explain_new_file

            self._refuse(response, [explain_new_file(found)])

    def _look_up(self, response: StepResponse, request: DirectWriteRequest) -> DirectWriteResponse:
        # A step that no policy is enforced for doesn't need the node.
        is_optional = response.in_audit_mode or (
            response.outcome == "ungoverned" and response.governed_inputs == []
        )
        client = _select_report_client(self._client) if is_optional else self._client
        try:
            found = client.check_direct_write(request)
        except NodeError as exc:
            if is_optional:
                return DirectWriteResponse()
            raise translate_node_error(WriteRefused, f"Cannot check {request.asset}", exc) from exc
        self._replaces_enforced_export |= found.is_enforced
        return found

    def check_written_result(self, response: StepResponse, name: str, value: Callable[[], object]) -> None:
        """Repeat the check of an output's direct writes with the columns of its result, before that is stored."""
        if escape_asset_name(name) not in self._undecided_writes:
            return
        output, writes = self._undecided_writes[escape_asset_name(name)]
        columns = _try_column_names(value)
        if columns:
            self.report_columns(ReturnedColumns(output.asset, columns))
        columns += [copy.source for copy in response.column_copies if copy.asset == output.asset]
        only_columns = bool(columns) and not any(write.path for write in writes)
        self._refuse(response, self._check_undeclared_writes(response, output, writes, columns, only_columns))

    def _find_unaccepted_writes(
        self, output: PermittedOutput, writes: Iterable[DirectWrite]
    ) -> list[DirectWrite]:
        """Return the writes that aren't listed in the policy's `own_writes`, and remember them for the review."""
        accepted = self._get_local_settings(output.asset).own_writes
        others = [write for write in writes if write.call not in accepted]
        self._own_writes[output.asset] = [write.describe() for write in others]
        return others

    def _check_export_writes(
        self, response: StepResponse, output: PermittedOutput, writes: list[DirectWrite]
    ) -> list[CodedReason]:
        from comity.steps.lifecycle.direct_write_messages import explain_export_writes

        export = cast("ExportTerms", output.export)
        # An upload step needs no allowlist. It is checked again if it turns out to return a table.
        if export.kind == "unlisted" and self._request.inputs:
            reads_only_exports = response.in_audit_mode or not self._list_non_closed_inputs(response)
            if reads_only_exports and export.is_whole and not output.obligations:
                return []
        return [explain_export_writes(output, writes, self._get_local_settings(output.asset).own_writes)]

    def _check_undeclared_writes(
        self,
        response: StepResponse,
        output: PermittedOutput,
        writes: list[DirectWrite],
        columns: list[str],
        only_columns: bool,  # noqa: FBT001
    ) -> list[CodedReason]:
        from comity.steps.lifecycle.direct_write_messages import (
            explain_undeclared_writes,
            format_write_warning,
        )

        inputs = {entry.asset for entry in self._request.inputs}
        for spec in self._request.outputs:
            if escape_asset_name(spec.asset) == AssetName.from_id(output.asset).path:
                inputs = inputs if spec.reads is None else set(spec.reads)
                columns = [*columns, *(spec.columns or ())]
                for note in spec.column_notes:
                    columns += note.sources
                break
        request = DirectWriteRequest(output.asset, sorted(inputs), columns, only_columns, response.apart)
        found = self._look_up(response, request)
        if found.columns or found.inputs:
            return [explain_undeclared_writes(output, writes, found)]
        if self.is_closed and output.asset not in self._warned:
            self._warned.add(output.asset)
            accepted = self._get_local_settings(output.asset).own_writes
            self._client.warn(format_write_warning(output, writes, accepted))
        return []

    def _refuse(self, response: StepResponse, causes: list[CodedReason]) -> None:
        for cause in causes if response.in_audit_mode else ():
            report_predicted_refusal(self._client, self._request, cause)
        if causes and (self._replaces_enforced_export or not response.in_audit_mode):
            raise WriteRefused("\n\n".join(cause.message for cause in causes), causes, response)

    def warn_if_location_suggests_export(self, output: PermittedOutput, reason: str) -> None:
        """Warn if an asset's location suggests that it is an export, but the policy doesn't treat it as one.

        The warning applies only under a closed policy. It is skipped if the asset's policy entry has a path without
        wildcards, or a path pattern that itself suggests an export.
        """
        if not reason or output.export is not None or not self.is_closed:
            return
        patterns = (
            _find_policy_entry(policy, output.asset).get("pattern", "*/**") for policy in self._policies
        )
        paths = (AssetName.from_id(pattern).path for pattern in patterns)
        if all("*" in path and not suggest_export(path) for path in paths):
            self._client.warn(
                f"{get_asset_path(output)} looks like an export (it has {reason}), but the policy does not treat it"
                ' as one. Add an entry for it with data_class = "outgoing" or "internal", and publish'
                " the policy."
            )

    def require_uninspected_export_allowed(
        self, output: PermittedOutput, response: StepResponse, what: str
    ) -> None:
        """Check that an export with an allowlist may produce a result that Comity can't inspect.

        `what` describes why the result can't be inspected, for use in the error message.

        Raises:
            `UnwritableError`: if the step has no inputs, has an input that is not a closed export, or has a permit that
                masks or withholds some of the data.
        """
        export = output.export
        name = get_asset_path(output)
        if export is None:
            return
        others = self._list_non_closed_inputs(response)
        is_whole = export.is_whole and not output.obligations
        if export.kind != "unplaced" and self._request.inputs and not others and is_whole:
            return
        self.report_columns(ReturnedColumns(output.asset, [], is_unseen=True))
        if export.kind == "unplaced":
            require_allowlist(output)
        if self._request.inputs and not others:
            from comity.steps.enforcement.allowance_advice import iter_allowance_advice

            advice = " ".join(iter_allowance_advice(output)) or (
                "Apply those restrictions to the exports that it reads instead. To see the rules, run"
                f" `comity why {quote_asset_for_shell(name)}`."
            )
            text = (
                f"{name} is an export, and its permit masks or withholds some of the data. Comity cannot enforce"
                f" that, because {what}. {advice}"
            )
            raise build_unwritable_error("export_unseen", text, asset=output.asset)
        reason = (
            f"this one reads {', '.join(others[:ERROR_COLUMNS_MAX])}" if others else "this one has no inputs"
        )
        table = f"{split_asset_name(name)[-1]}_table"
        text = (
            f"{name} is an export, but {what}, so Comity cannot inspect the data that it sends. Such a step"
            f" may read only closed exports, but {reason}. If you renamed an export, change the pattern of its"
            " policy entry to the new name. Otherwise, split this step into two assets. The first, such as"
            f' {table}, returns the table and has a policy entry with data_class = "outgoing" and a `keep`'
            f" allowlist. The second, {name}, reads only such tables and contains the upload code. To list"
            f" the columns, run `{export.review}`. If the asset does not export any data, set data_class ="
            ' "internal" in its entry instead.'
        )
        raise build_unwritable_error("export_unseen", text, asset=output.asset)

    def mark_export_uninspected(self, output: PermittedOutput, response: StepResponse, what: str) -> None:
        """Mark an export as uninspected, so that nothing is removed from it and its record lists no columns.

        `require_uninspected_export_allowed` is called first, and its errors propagate.
        """
        self.require_uninspected_export_allowed(output, response, what)
        self._uninspected.add(output.asset)
        self.report_columns(ReturnedColumns(output.asset, [], is_unseen=True))

    def _list_non_closed_inputs(self, response: StepResponse) -> list[str]:
        """Return the names of the step's inputs that are not closed exports.

        The node lists closed exports by full asset ID, but a step names this organization's own assets without the
        leading member domain. Both forms are therefore matched.
        """
        member = AssetName.from_id(response.outputs[0].asset).member
        names = {entry.asset for entry in self._request.inputs}
        closed = {
            *response.closed_inputs,
            *(AssetName.from_id(asset).to_relative_name(member) for asset in response.closed_inputs),
        }
        return sorted(name for name in names if escape_asset_name(name) not in closed)

    # Column reports for the policy review

    def report_columns(self, returned: ReturnedColumns) -> None:
        self._reported_columns[returned.asset] = replace(
            returned, own_writes=self._own_writes.get(returned.asset, [])
        )
        send_column_report(self._client, self._request, self._reported_columns[returned.asset])

    @contextlib.contextmanager
    def predict_query_refusal(self, asset: str) -> Generator[Callable[[Engine, str], None]]:
        """Yield the PII scan of an export's query in audit mode. The node isn't called while the database is open."""
        from comity.steps.engines.contents import EngineRows

        permits = [each for each in predict_permits(self._client, self._request) if each.asset == asset]
        causes: list[CodedReason] = []

        def scan(engine: Engine, rows: str) -> None:
            for output in map(self.apply_local_settings, permits[-1:]):
                try:
                    if output.has_allowlist:
                        allowed = find_allowed_columns(list(engine.get_column_types(rows)), output)
                        require_scan_support(engine, list(allowed.values()), output)
                    require_no_pii(EngineRows(engine, rows, "restricted").scan_for_pii(output), output)
                except UnwritableError as exc:
                    causes.append(replace(exc.cause, parameters={"asset": asset}))

        yield scan
        for cause in causes:
            report_predicted_refusal(self._client, self._request, cause)

    def report_unread_columns(self, output: PermittedOutput, value: object) -> None:
        """Report the column names of an output that no other asset reads, for use by `comity policy review`.

        The names are taken from the step's result, because Comity may be unable to read them from the asset's store.
        """
        name = AssetName.from_id(output.asset).path
        is_unread = any(spec.has_reader is False and spec.asset == name for spec in self._request.outputs)
        if is_unread and output.export is None and self.is_closed:
            # The value's own class may raise any exception.
            with contextlib.suppress(Exception):
                self.report_columns(ReturnedColumns(output.asset, _list_column_names(value)))

    def warn_about_unreached_exports(self, outputs: Iterable[PermittedOutput]) -> None:
        """After a step stops at an export that has no allowlist, warn about its other exports that have none either.

        The step never reached those exports, so their columns haven't been reported for `comity policy review` yet.
        """
        unlisted = (output for output in outputs if output.has_allowlist and not output.columns)
        if names := sorted(
            {get_asset_path(output) for output in unlisted if output.asset not in self._reported_columns}
        ):
            self._client.warn(
                "The step stopped before Comity could inspect the columns of"
                f" {format_truncated_list(names)}. Repeat the"
                " run and the policy review for each of these exports, or add `keep = [...]` to their"
                " policy entries manually."
            )

    def report_blocking_personal_columns(self, causes: Iterable[CodedReason]) -> None:
        """Tell the node which columns stopped an export because they are on its allowlist but contain personal data.

        `comity policy review` then asks the user about those columns.
        """
        for cause in (cause for cause in causes if cause.code == "personal_kept"):
            if returned := self._reported_columns.get(str(cause.parameters.get("asset"))):
                personal = filter_listed_columns(
                    returned.columns, resolve_obligation_columns(cause.parameters)
                )
                self.report_columns(replace(returned, personal=personal))


def predict_permits(client: NodeClient, request: StepRequest) -> list[PermittedOutput]:
    """Return the outputs that a step in audit mode would be permitted, or an empty list if the node doesn't respond."""
    try:
        response = _select_report_client(client).explain(request, in_audit_mode=True)
    except NodeError:
        return []
    # An output that would wait, for example for an approval, gets the same restrictions once it may run.
    return [output for lifted in reversed(response.lifted) for output in lifted] + response.outputs


def report_defined_assets(
    client: NodeClient, request: StepRequest, response: StepResponse, defined: dict[str, bool]
) -> None:
    """Repeat a request in audit mode, so that the node can tell renamed assets from similar ones."""
    if response.filtered_assets:
        with contextlib.suppress(NodeError):
            _select_report_client(client).submit_step(replace(request, wait_s=0.0, defined_assets=defined))


def report_predicted_refusal(client: NodeClient, request: StepRequest, cause: CodedReason) -> None:
    """Add a refusal to the audit mode results of the asset in the cause's parameters."""
    assets = [str(cause.parameters["asset"])]
    with contextlib.suppress(NodeError):
        _select_report_client(client).report_predicted_refusal(
            RefusalRequest(request.run, request.step, assets, cause.message, [cause.code])
        )


def report_table_columns(
    output: PermittedOutput, value: object, describe: Callable[[object], object], report: ColumnReporter
) -> object:
    """Report the columns of a step's result to the node, for use by `comity policy review`.

    The report includes a summary of a column's values (a profile) if the node needs one. A `comity.Query` is skipped,
    because its columns are reported when it runs in its database engine.

    Returns:
        The step's result. If the result is a stream that can be read only once, an equivalent stream is returned in its
            place.
    """
    if isinstance(value, Query):
        return value
    table = value
    names = list[str]()
    # Ignore errors here. The later check of the result reports what is wrong with it.
    with contextlib.suppress(ComityError):
        names = _list_column_names(table := describe(value))
    if not names:
        return value
    # These modules import pandas, which a step without a table, such as a dbt step, doesn't need.
    from comity.steps.tables.column_shapes import compute_column_shapes
    from comity.steps.tables.column_values import tee_first_batches, tee_table

    undecided = output.find_columns_to_profile(names)
    if undecided:
        readable, replacement = tee_table(value, tee_first_batches)
        table = table if readable is value else describe(readable)
        value = replacement
    report(ReturnedColumns(output.asset, names, compute_column_shapes(table, undecided) if undecided else []))
    return value


def _has_no_value(table: object) -> bool:
    """Check, without importing pandas, whether a result is `None` or a dictionary that contains only `None`."""
    parts = cast("dict[object, object]", table).values() if type(table) is dict else [table]
    return all(part is None for part in parts)


def _may_replace_export(response: StepResponse, name: str) -> bool:
    exports = (AssetName.from_id(output.asset).path for output in response.outputs if output.export)
    return response.is_closed and not response.apart and name not in exports


def _try_column_names(value: Callable[[], object]) -> list[str]:
    """Return the column names of a step's result that may be reported, or an empty list if it isn't a table."""
    # The value's own class may raise any exception.
    with contextlib.suppress(Exception):
        return [column for column in _list_column_names(value()) if not looks_like_email(column)]
    return []


def _list_column_names(table: object) -> list[str]:
    """Return the column names of a table, of a store's description of a table, or of a mapping of tables."""
    if _has_no_value(table):
        return []
    from comity.steps.tables.table_inspection import InspectedTable, find_column_names

    if isinstance(table, InspectedTable):
        return list(table.names)
    names = find_column_names(table)
    if names is None and isinstance(table, Mapping):
        parts = cast("Mapping[object, object]", table).values()
        names = list(dict.fromkeys(name for part in parts for name in _list_column_names(part)))
    return names or []


def build_audit_mode_export(response: StepResponse, name: str) -> PermittedOutput | None:
    """Build a placeholder permit that restricts nothing, for an export in audit mode.

    Return `None` unless the node's response lists the output as an export or as an apparent export.
    """
    for asset in response.exports:
        if AssetName.from_id(asset).path == escape_asset_name(name):
            return PermittedOutput(asset, "", "execute", [], all_columns=True, export=ExportTerms("open"))
    return None


def report_audit_mode_output(
    client: NodeClient, request: StepRequest, response: StepResponse, name: str, table: Callable[[], object]
) -> None:
    """In audit mode, report to the node which columns of an output look like PII.

    Also report the names of all of its columns, with their profiles if the output is an export. This function never
    stops the step, and never consumes a value that can be read only once, such as a stream.
    """
    with contextlib.suppress(Exception):
        from comity.steps.tables.column_shapes import compute_column_shapes
        from comity.steps.tables.contact_values import find_contact_columns
        from comity.steps.tables.duckdb_types import is_duckdb_relation

        described = table()
        if columns := find_contact_columns(described):
            _select_report_client(client).report_contact_columns(
                ContactColumns(escape_asset_name(name), columns)
            )
        output = build_audit_mode_export(response, name)
        names = _list_column_names(described)
        # A partner's asset starts with the partner's domain.
        if names and any("." in entry.asset.partition("/")[0] for entry in request.inputs):
            _predict_lost_columns(client, request, name, names)
        if output is not None and names:
            shapes = [] if is_duckdb_relation(described) else compute_column_shapes(described)
            send_audit_column_report(client, request, ReturnedColumns(output.asset, names, shapes))
        elif names:
            names = [column for column in names if not looks_like_email(column)]
            _select_report_client(client).report_returned_columns(
                ReturnedColumns(
                    escape_asset_name(name), names, inputs=sorted({entry.asset for entry in request.inputs})
                )
            )
        if output is not None:
            from comity.steps.lifecycle.predicted_scans import predict_key_refusal

            predict_key_refusal(_select_report_client(client), request, output.asset, described)


def _predict_lost_columns(client: NodeClient, request: StepRequest, name: str, columns: list[str]) -> None:
    """Report the refusal of an asset that would lose a column that one of its inputs may export."""
    from comity.steps.enforcement.allowance_advice import require_upstream_columns_kept

    for output in predict_permits(client, request):
        if AssetName.from_id(output.asset).path == escape_asset_name(name):
            try:
                require_upstream_columns_kept(output, columns)
            except UnwritableError as exc:
                report_predicted_refusal(client, request, exc.cause)
                return


def _select_report_client(client: NodeClient) -> NodeClient:
    """Return the client for a column report. Only a worker waits, since other steps in audit mode need no node."""
    return with_worker_retries(client) if client.is_worker else RetryingClient(client, 0.0)


def send_audit_column_report(client: NodeClient, request: StepRequest, returned: ReturnedColumns) -> None:
    """Report an export's columns in audit mode, and log the node's warnings.

    Outside audit mode, the warnings arrive with the materialization record instead.
    """
    step_client = client if isinstance(client, RetryingClient) else RetryingClient(client, 0.0)
    for text in send_column_report(client, request, returned).warnings:
        step_client.warn(text)


def send_column_report(
    client: NodeClient, request: StepRequest, returned: ReturnedColumns
) -> ReturnedColumns:
    """Report an export's columns and their sources to the node, and return its response.

    The response has no columns if the request failed, or if the node doesn't consider the asset a possible export.
    """
    name = AssetName.from_id(returned.asset).path
    outputs = (
        output for output in request.outputs if escape_asset_name(output.asset) in (name, returned.asset)
    )
    output = next(outputs, None)
    if output is None:
        return ReturnedColumns(returned.asset, [])
    inputs = sorted({entry.asset for entry in request.inputs})
    note = replace(
        returned,
        columns=[column for column in returned.columns if not looks_like_email(column)],
        shapes=[shape for shape in returned.shapes if not looks_like_email(shape.name)],
        sign=output.sign or returned.sign,
        source=request.route.source if request.route else "",
        destination=request.route.destination if request.route else "",
        inputs=inputs if output.reads is None else output.reads,
        sources={note.name: note.sources for note in output.column_notes if note.sources} | returned.sources,
    )
    with contextlib.suppress(NodeError):
        return _select_report_client(client).report_returned_columns(note)
    return ReturnedColumns(returned.asset, [])


def _find_policy_entry(policy: dict[str, Any], asset: str) -> dict[str, Any]:
    """Return the first entry in a policy file that matches an asset.

    The result is empty if no entry matches or the file is malformed.
    """
    with contextlib.suppress(TypeError, KeyError, AttributeError):
        for entry in policy.get("assets", ()):
            if matches_pattern(escape_asset_pattern(entry["pattern"]), asset):
                return dict(entry)
    return {}


def _get_string_list(table: dict[str, Any], key: str) -> list[str]:
    values: list[object] = table[key] if isinstance(table.get(key), list) else []
    return [value for value in values if isinstance(value, str)]
