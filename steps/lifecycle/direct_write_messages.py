"""Explains why a step that writes or uploads data directly is refused, and how to resolve that.

No entry that these messages print for pasting lets a withheld column through.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import REVIEW_COMMAND, DirectWriteResponse
from comity.node.client.problems import format_truncated_list
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.toml_values import quote_toml_string
from comity.steps.enforcement.export_checks import format_column_names, get_asset_path
from comity.steps.evidence.direct_writes import DirectWrite

_EXPORT_ADVICE: Final = (
    'To send a file, add an entry for it with `data_class = "outgoing"` and a `keep` list, and run'
    " `comity export NAME --from DATABASE --table TABLE --to FILE` after dbt."
)


def _is_in_dbt_sql(writes: Sequence[DirectWrite]) -> bool:
    """Check whether a dbt model or hook does the writing. Unlike a Python asset, it can't become an upload step."""
    return any(write.path.endswith((".sql", ".yml")) for write in writes)


def _format_dbt_advice(writes: Sequence[DirectWrite]) -> str:
    is_external = any(write.call == "external" for write in writes)
    edit = "Set materialized='table'." if is_external else "Remove the statement that writes the file."
    return f"{edit} {_EXPORT_ADVICE}"


def _format_internal_advice(name: str) -> str:
    return (
        f"Only if the data stays in your organization, add an entry with `{_format_pattern(name)}` and the class"
        ' "internal" instead.'
    )


def _format_call_sites(writes: Sequence[DirectWrite]) -> str:
    return format_truncated_list([write.describe() for write in writes])


def _format_setting(writes: Sequence[DirectWrite], accepted: Sequence[str]) -> str:
    calls = dict.fromkeys((*accepted, *(write.call for write in writes)))
    return f"own_writes = [{', '.join(map(quote_toml_string, calls))}]"


def _format_pattern(name: str) -> str:
    return f"pattern = {quote_toml_string(f'*/{name}')}"


def explain_export_writes(
    output: PermittedOutput, writes: Sequence[DirectWrite], accepted: Sequence[str]
) -> CodedReason:
    name = get_asset_path(output)
    fix = f"Remove the call, or move it into a second `outgoing` asset that reads {name} and returns nothing."
    if _is_in_dbt_sql(writes):
        fix = _format_dbt_advice(writes)
    message = (
        f"The code for {name} appears to write or upload data directly: {_format_call_sites(writes)}. The step was"
        " stopped, because Comity restricts only the table that it returns, so the call could send withheld data."
        f" {fix} Only if the call can't send a withheld value, add `{_format_setting(writes, accepted)}` to the"
        " asset's entry in the project's policy file instead."
    )
    if not output.columns and not _is_in_dbt_sql(writes):
        message += f" If {name} is already such an upload step, declare the exports that it sends as its only inputs."
    return CodedReason("export_unseen", {"asset": output.asset}, message=message)


def explain_undeclared_writes(
    output: PermittedOutput, writes: Sequence[DirectWrite], found: DirectWriteResponse
) -> CodedReason:
    name = get_asset_path(output)
    data = (
        f"reads personal or withheld columns from {format_truncated_list(found.inputs)}"
        if found.inputs
        else f"has personal columns ({format_column_names(found.columns)})"
    )
    problem = (
        f"{name} {data}, and appears to write or upload data elsewhere: {_format_call_sites(writes)}. The step was"
        " stopped, because the asset has no policy entry of its own, so no allowlist protects that data."
    )
    fix = _format_entry_advice(name, found)
    if _is_in_dbt_sql(writes) and not found.renamed:
        fix = f"{_format_dbt_advice(writes)} {_format_internal_advice(name)}"
    return CodedReason("export_unplaced", {"asset": output.asset}, message=f"{problem} {fix}")


def explain_project_hook(writes: Sequence[DirectWrite], found: DirectWriteResponse) -> CodedReason:
    name = AssetName.from_id(found.asset).unescaped_path
    problem = (
        f"An on-run-start or on-run-end hook appears to write {name} to a file: {_format_call_sites(writes)}. The"
        " command was stopped, because"
    )
    if found.export:
        message = (
            f"{problem} {name} is an export, and the hook would send its stored rows even after an opt-out or a policy"
            f" change. {_format_dbt_advice(writes)}"
        )
        return CodedReason("export_unseen", {"asset": found.asset}, message=message)
    message = (
        f"{problem} {name} has personal or withheld columns ({format_column_names(found.columns)}), and no policy entry"
        f" of its own. {_format_dbt_advice(writes)} {_format_internal_advice(name)}"
    )
    return CodedReason("export_unplaced", {"asset": found.asset}, message=message)


def explain_sent_input(
    writes: Sequence[DirectWrite], found: DirectWriteResponse, accepted: Sequence[str]
) -> CodedReason:
    name = AssetName.from_id(found.asset).unescaped_path
    export_advice = f"To send it to someone else, write an `outgoing` asset from {name}, and upload that."
    advice = (
        f"{export_advice} If you renamed an export, copy its entry under the new name."
        f" {_format_internal_advice(name)}"
    )
    if found.renamed:
        advice = _format_entry_advice(name, found)
    reason = f"{name} has no policy entry of its own, so no allowlist protects that data. {advice}"
    setting = _format_setting(writes, accepted)
    if found.has_entry and not found.export:
        reason = (
            f"{name} is not an export, so no allowlist protects that data. {export_advice} Only if the data stays in"
            f" your organization, add `{setting}` to the entry of {name} in the project's policy file."
        )
    elif not found.export and not found.renamed and any(write.is_upload for write in writes):
        reason += f" That entry also needs `{setting}`."
    elif found.export and not found.renamed:
        reason = (
            f"it also reads the export {found.export}, whose allowlist and filters don't cover {name}. Read {name} in"
            f" the step that writes {found.export} instead."
        )
    message = (
        f"The step reads {name}, which has personal or withheld columns ({format_column_names(found.columns)}), and"
        f" appears to write or upload data: {_format_call_sites(writes)}. The step was stopped, because {reason}"
    )
    return CodedReason("export_unplaced", {"asset": found.asset}, message=message)


def explain_replaced_export(location: str, found: DirectWriteResponse) -> CodedReason:
    old, new = min(found.renamed.items())
    message = (
        f"{new} would overwrite {location}, where the export {old} was last written. The step was stopped, because"
        f" {new} has no policy entry of its own, so no allowlist protects its data. {_format_rename_advice(old, new)}"
        f" Otherwise, write {new} to another location."
    )
    return CodedReason("export_unplaced", {"asset": found.asset}, message=message)


def explain_new_file(found: DirectWriteResponse) -> CodedReason:
    new = AssetName.from_id(found.asset).unescaped_path
    if new not in found.renamed.values():
        message = (
            f"{new} has personal data, and would be written to a directory that contains only exports. The step was"
            f" stopped, because {new} has no policy entry of its own, so no allowlist protects that data."
            f" {_format_entry_advice(new, found)}"
        )
        return CodedReason("export_unplaced", {"asset": found.asset}, message=message)
    message = (
        f"{new} would be written to a location that its step chose. The step was stopped, because {new} has no policy"
        f" entry of its own, so no allowlist protects its data. {_describe_rename(found)}"
        f" {_format_internal_advice(new)}"
    )
    return CodedReason("export_unplaced", {"asset": found.asset}, message=message)


def _describe_rename(found: DirectWriteResponse) -> str:
    new = min(found.renamed.values())
    earlier = sorted(old for old in found.renamed if found.renamed[old] == new)
    text = f"{new} has mostly the same columns as {format_truncated_list(earlier)}."
    if len(earlier) == 1:
        return f"{text} {_format_rename_advice(earlier[0], new)}"
    # Their entries may differ, so guessing could drop a filter.
    return (
        f"{text} If you renamed one of those exports, duplicate its policy entry, and set `{_format_pattern(new)}` in"
        f" the copy. Then run `comity policy publish`, and materialize {new} again."
    )


def _format_rename_advice(old: str, new: str) -> str:
    return (
        f"If you renamed that export, duplicate its policy entry, and change `{_format_pattern(old)}` to"
        f" `{_format_pattern(new)}` in the copy. Then run `comity policy publish`, and materialize {new} again."
    )


def _format_entry_advice(name: str, found: DirectWriteResponse) -> str:
    if found.renamed:
        also = (
            "" if name in found.renamed.values() else f" If you renamed {name} too, copy its entry as well."
        )
        return f"{_describe_rename(found)}{also} Otherwise, run `{REVIEW_COMMAND}` to classify {name}."
    return (
        "If you renamed an export, copy its entry under the new name. Otherwise, add this entry above the"
        f" wildcard entries, and run `comity policy publish`:\n\n[[assets]]\n{_format_pattern(name)}\n"
        'data_class = "outgoing"\n\nThe asset can then send only allowlisted columns. Only if the data stays in'
        ' your organization, give the asset an entry with the class "internal" instead.'
    )


def format_write_warning(
    output: PermittedOutput, writes: Sequence[DirectWrite], accepted: Sequence[str]
) -> str:
    """Format the warning for an asset that isn't known to have personal data, or that has its own `internal` entry."""
    return (
        f"{get_asset_path(output)} is not declared as an export, but it appears to write or upload data"
        f" elsewhere: {_format_call_sites(writes)}. If the data goes to a third party, give the asset a policy entry"
        f' with data_class = "outgoing". Otherwise, add `{_format_setting(writes, accepted)}` to an entry for just'
        " this asset."
    )
