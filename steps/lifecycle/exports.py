"""Handles the parts of a step's lifecycle that are specific to exports.

This module reports an export's columns for `comity policy review`, and warns if its code writes or uploads data
directly. It also decides whether an export may produce a result that Comity can't inspect. The checks on an export's
table are in `steps/enforcement/export_checks.py`.
"""

from __future__ import annotations

import contextlib
import tomllib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from comity.node.client import CodedReason, NodeClient, NodeError, PermittedOutput, StepRequest, StepResponse
from comity.node.client.column_schemas import ContactColumns
from comity.node.client.export_detection import suggest_export
from comity.node.client.export_schemas import REVIEW_COMMAND, ExportTerms, ReturnedColumns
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
from comity.steps.enforcement.export_checks import get_asset_path, looks_like_email, require_allowlist
from comity.steps.enforcement.obligations import ERROR_COLUMNS_MAX
from comity.steps.engines.exports import ColumnReporter
from comity.steps.engines.table import Query
from comity.steps.node_access.node_location import read_project_policies
from comity.steps.node_access.retrying_client import RetryingClient, with_worker_retries
from comity.steps.tables.formats import build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.evidence.direct_writes import DirectWrite

_UNINSPECTED_TERMS: Final = ExportTerms("open", is_unseen=True)
_UPLOAD_CALL_PREFIXES: Final = ("upload", "put")
"""The name prefixes of calls that send a file to another service."""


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
        self._reported_columns: dict[str, ReturnedColumns] = {}
        self._uninspected: set[str] = set()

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
                    policies.append(tomllib.loads(texts.files[texts.path].removeprefix("\ufeff")))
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

    def warn_about_direct_writes(
        self, output: PermittedOutput, scan: Callable[[], Sequence[DirectWrite]]
    ) -> None:
        """Warn about calls in an export's code that write or upload data, unless its policy entry accepts them."""
        if output.export is None or output.asset in self._own_writes:
            return
        call_sites, line = self._find_unaccepted_writes(output, map(_format_call_site, scan()))
        if call_sites:
            self._client.warn(
                f"The code for {get_asset_path(output)} appears to write or upload data directly: {call_sites}. Comity"
                " restricts only the table that the step returns, so any file written this way still"
                " contains all columns. Move the call into a second `outgoing` asset that reads"
                f" {get_asset_path(output)}. If the call does not send any of this data, add `{line}` to the"
                " asset's policy entry."
            )

    def warn_if_undeclared_export(
        self,
        output: PermittedOutput,
        scan: Callable[[], Sequence[DirectWrite]],
        manager: str = "",
        *,
        is_unread: bool = False,
    ) -> None:
        """Under a closed policy, warn if an asset that is not an export appears to send its data elsewhere.

        Args:
            manager: The key of the asset's IO manager. Pass it only if other parties may be able to read the data that
                this IO manager stores.
            is_unread: Whether no downstream asset reads this asset. If true, any direct write triggers the warning. If
                false, only uploads do, because the code may write local files for the downstream asset.
        """
        if output.export is not None or output.asset in self._own_writes:
            return
        if not self.is_closed:
            return
        writes = [
            _format_call_site(write)
            for write in scan()
            if is_unread or write.call.startswith(_UPLOAD_CALL_PREFIXES)
        ]
        call_sites, line = self._find_unaccepted_writes(
            output, [*writes, *([(manager, f"the IO manager {manager}")] if manager else ())]
        )
        if call_sites:
            self._client.warn(
                f"{get_asset_path(output)} is not declared as an export, but it appears to write or upload data"
                f" elsewhere: {call_sites}. All of its columns could be exposed that way. If the data goes to a"
                ' third party, add a policy entry for the asset with data_class = "outgoing". Otherwise,'
                f" add `{line}` to the entry that covers it."
            )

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

    def _find_unaccepted_writes(
        self, output: PermittedOutput, writes: Iterable[tuple[str, str]]
    ) -> tuple[str, str]:
        """Find the calls in an asset's code that write data directly and aren't listed in the policy's `own_writes`.

        Returns:
            The locations of those calls as one string, and the `own_writes` line that would accept all of them. Both
                are empty if there are no such calls.
        """
        accepted = self._get_local_settings(output.asset).own_writes
        others = [(call, call_site) for call, call_site in writes if call not in accepted]
        self._own_writes[output.asset] = call_sites = [call_site for _, call_site in others]
        if not call_sites:
            return "", ""
        from comity.protocol.serialization.toml_values import quote_toml_string

        calls = ", ".join(map(quote_toml_string, dict.fromkeys((*accepted, *(call for call, _ in others)))))
        return ", ".join(call_sites[:ERROR_COLUMNS_MAX]), f"own_writes = [{calls}]"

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
            f" may read only closed exports, but {reason}. Split it into two assets. The first, such as"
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

    def report_exposure(self, output: PermittedOutput, columns: list[str], reason: str) -> None:
        """Report a model that an external dbt exposure reads, and warn unless a policy entry says that it is internal.

        Unlike the signs in a step's request, this one never blocks the model.
        """
        returned = ReturnedColumns(output.asset, columns, sign=reason)
        if send_column_report(self._client, self._request, returned).columns:
            self._client.warn(
                f"{get_asset_path(output)} looks like an export ({reason}), but has no policy entry of its own, so no"
                ' allowlist protects it. Add an entry for it with data_class = "outgoing" or "internal", or run'
                f" `{REVIEW_COMMAND}`."
            )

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


def _format_call_site(write: DirectWrite) -> tuple[str, str]:
    line = f":{write.line}" if write.line else ""
    return write.call, f"{write.call} in {Path(write.path).name}{line}"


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

    If the output is an export, also report all of its columns. This function never stops the step, and never consumes a
    value that can be read only once, such as a stream.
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
        if output is not None and (names := _list_column_names(described)):
            shapes = [] if is_duckdb_relation(described) else compute_column_shapes(described)
            send_audit_column_report(client, request, ReturnedColumns(output.asset, names, shapes))
        if output is not None:
            from comity.steps.lifecycle.predicted_scans import predict_key_refusal

            predict_key_refusal(_select_report_client(client), request, output.asset, described)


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
