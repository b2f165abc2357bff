"""Describes a version's SHA-256 digest, columns, and restrictions for `comity verify`.

All information comes from the verified bundle.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Final

from comity.attestation.evaluation.claims import PermittedPartition, ReadableRecord, find_permitted_partition
from comity.libraries.phrases import format_count
from comity.node.client.file_layout import LAYOUT_MEDIA_TYPE
from comity.node.client.problems import format_truncated_list
from comity.node.messages.coded_reasons import convert_obligation_to_reason
from comity.node.messages.version_states import ADOPTION_MESSAGE
from comity.protocol.bodies.engine_media_types import summarize_enforcement
from comity.protocol.bodies.execution import Content, Intent, MaterializationRecord, Permit
from comity.protocol.bodies.governance import Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import (
    WILDCARD,
    compute_matching_keys,
    get_withheld_classes,
)
from comity.protocol.serialization.body_decoding import try_decode_record
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import unescape_column_name

_UNOBSERVED_MESSAGE: Final = "The step did not return a table, so Comity did not observe what it sent."
FILE_TYPES: Final = ("text/csv", "application/vnd.apache.parquet")
"""The media types of the files that Comity can read back as tables."""
TEXT_TYPES: Final = ("text/csv", LAYOUT_MEDIA_TYPE)
"""The media types of the files that an export can compress with gzip."""


def _describe_withheld_columns(version: MaterializationRecord) -> str:
    names, enforcement = summarize_enforcement(version, [])
    parts = [", ".join(map(unescape_column_name, names))] if names else []
    if unnamed := enforcement.get("columns_unnamed", 0):
        parts.append(
            f"{format_count(unnamed, 'more column' if names else 'column')} (not named in any record)"
        )
    columns = " and ".join(parts)
    return columns and f"{columns} from the table that the step returned"


class BundleDescriber:
    """A helper that describes the content of the asset versions in one bundle."""

    def __init__(self, records: Iterable[SignedRecord]) -> None:
        self._records = {record.id: record for record in records}
        self._find = cache(self._decode_record)
        policies = (
            try_decode_record(record, Policy)
            for record in self._records.values()
            if record.header.kind == "policy"
        )
        self._policies = [policy.body for policy in policies if policy is not None]

    def _decode_record(self, record_id: bytes) -> ReadableRecord | None:
        record = self._records.get(record_id)
        return (
            try_decode_record(record, MaterializationRecord)
            or try_decode_record(record, Intent)
            or try_decode_record(record, Permit)
        )

    def find_only_version(self, target_ids: Iterable[str]) -> tuple[Content, PermittedPartition] | None:
        """Return the content and permit of the only version among the targets, provided that it was committed."""
        records = (self._records.get(bytes.fromhex(target_id)) for target_id in target_ids)
        versions = list(
            filter(None, (try_decode_record(record, MaterializationRecord) for record in records))
        )
        if len(versions) != 1 or versions[0].record.header.outcome != "promoted":
            return None
        permitted = find_permitted_partition(versions[0].body, self._find)
        return None if permitted is None else (versions[0].body.content, permitted)

    def describe_version(self, record_id: bytes) -> dict[str, str]:
        """Describe a version's digest, columns, and restrictions, as text keyed by field name.

        Return an empty dict if `record_id` isn't the ID of a materialization record.
        """
        version = try_decode_record(self._records.get(record_id), MaterializationRecord)
        if version is None:
            return {}
        header = version.record.header
        content = version.body.content
        if header.governance is None:
            return {}
        is_file_digest = content.bound_by is None and not content.salted and header.outcome == "promoted"
        is_table_file = content.media_type in (*FILE_TYPES, LAYOUT_MEDIA_TYPE)
        permitted = find_permitted_partition(version.body, self._find)
        is_unobserved = permitted is not None and permitted.group.listed and not content.columns
        descriptions = {
            "seen": _UNOBSERVED_MESSAGE
            if is_unobserved
            else summarize_enforcement(version.body, [])[1].get("seen", ""),
            "adopted": ADOPTION_MESSAGE if permitted is not None and permitted.intent.run.is_adoption else "",
            "sha256": content.digest.hex() if is_file_digest and is_table_file else "",
            "columns": ", ".join(map(unescape_column_name, content.columns)),
            "withheld": _describe_withheld_columns(version.body),
            "restrictions": "; ".join(
                self._describe_restrictions(version.body, header.governance.restrictions)
            ),
        }
        return {name: text for name, text in descriptions.items() if text}

    def _describe_restrictions(
        self, version: MaterializationRecord, obligations: Sequence[Obligation]
    ) -> Iterator[str]:
        """Yield a description of each restriction on an asset version.

        A permit identifies columns only by hashes of their names. The readable names are therefore looked up in the
        version's inputs and in the policies.
        """
        permitted = find_permitted_partition(version, self._find)
        if permitted is None:
            yield from (convert_obligation_to_reason(obligation).describe() for obligation in obligations)
            return
        withheld = permitted.list_withheld_columns(self._find)
        entries = filter(None, (policy.find_entry(version.asset) for policy in self._policies))
        policy_columns = (
            column.name
            for entry in entries
            for column in entry.list_column_classes()
            if column.name[0] != WILDCARD
        )
        output_columns = set(map(str.casefold, version.content.columns))
        names = {
            name.casefold(): name
            for name in (*policy_columns, *withheld)
            if name.casefold() not in output_columns
        }
        classes = {name: permitted.find_withholding_classes(name) for name in sorted(names.values())}
        for obligation in obligations:
            withheld_classes = get_withheld_classes([obligation])
            columns = [unescape_column_name(name) for name in classes if classes[name] & withheld_classes]
            yield convert_obligation_to_reason(obligation).describe() + (
                f" (including {format_truncated_list(columns)})" if columns else ""
            )
        if others := [name for name in withheld if not permitted.find_withholding_classes(name)]:
            yield f"omit {format_truncated_list(list(map(unescape_column_name, others)))}"
        keys = permitted.get_withheld_keys()
        classified_columns = (name for name in version.content.columns if compute_matching_keys(name) & keys)
        if exempt := [name for name in classified_columns if not permitted.find_withholding_classes(name)]:
            yield f"exempt {format_truncated_list(list(map(unescape_column_name, exempt)))} from these classes"
