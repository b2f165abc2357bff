"""Words a version's SHA-256, columns and restrictions for `comity verify`, from the verified bundle alone."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import Final

from comity.attestation.evaluation.claims import ReadableRecord, read_version
from comity.node.cli.terminal.formatting import counted
from comity.node.client.problems import first_of
from comity.node.messages.coded_reasons import obligation_form
from comity.protocol.bodies.engine_media_types import enforced
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit
from comity.protocol.bodies.governance import Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import WILDCARD, classes_withheld, keys_of
from comity.protocol.serialization.body_decoding import decoded
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import column_as_written

_UNSEEN: Final = "The step did not return a table, so Comity did not observe what it sent."
_FILE_TYPES: Final = ("text/csv", "application/vnd.apache.parquet")


def _withheld(version: MaterializationRecord) -> str:
    names, how = enforced(version, [])
    parts = [", ".join(map(column_as_written, names))] if names else []
    if unnamed := how.get("columns_unnamed", 0):
        parts.append(f"{counted(unnamed, 'more column' if names else 'column')} (not named in any record)")
    columns = " and ".join(parts)
    return columns and f"{columns} from the table that the step returned"


class BundleDescriber:
    """The versions of one bundle."""

    def __init__(self, records: Iterable[SignedRecord]) -> None:
        self._records = {record.id: record for record in records}
        self._find = cache(self._read)
        policies = (
            decoded(record, Policy) for record in self._records.values() if record.header.kind == "policy"
        )
        self._policies = [policy.body for policy in policies if policy is not None]

    def _read(self, record_id: bytes) -> ReadableRecord | None:
        record = self._records.get(record_id)
        return decoded(record, MaterializationRecord) or decoded(record, Intent) or decoded(record, Permit)

    def in_words(self, record_id: bytes) -> dict[str, str]:
        """The words of a version's record about its content; empty for another record."""
        version = decoded(self._records.get(record_id), MaterializationRecord)
        if version is None:
            return {}
        header, content = version.record.header, version.body.content
        if header.governance is None:
            return {}
        is_of_file = content.bound_by is None and not content.salted and header.outcome == "promoted"
        permitted = read_version(version.body, self._find)
        is_unseen = permitted is not None and permitted.group.listed and not content.columns
        words = {
            "seen": _UNSEEN if is_unseen else enforced(version.body, [])[1].get("seen", ""),
            "sha256": content.digest.hex() if is_of_file and content.media_type in _FILE_TYPES else "",
            "columns": ", ".join(map(column_as_written, content.columns)),
            "withheld": _withheld(version.body),
            "restrictions": "; ".join(self._restrictions(version.body, header.governance.restrictions)),
        }
        return {name: text for name, text in words.items() if text}

    def _restrictions(self, version: MaterializationRecord, terms: Sequence[Obligation]) -> Iterator[str]:
        """Describe the restrictions. A permit has only the keys of columns; inputs and policies supply their names."""
        permitted = read_version(version, self._find)
        if permitted is None:
            yield from (obligation_form(term).in_words() for term in terms)
            return
        withheld = permitted.columns_withheld(self._find)
        entries = filter(None, (policy.entry_for(version.asset) for policy in self._policies))
        in_policy = (
            column.name for entry in entries for column in entry.classed() if column.name[0] != WILDCARD
        )
        kept = set(map(str.casefold, version.content.columns))
        names = {name.casefold(): name for name in (*in_policy, *withheld) if name.casefold() not in kept}
        classes = {name: permitted.classes_withholding(name) for name in sorted(names.values())}
        for term in terms:
            of_term = classes_withheld([term])
            columns = [column_as_written(name) for name in classes if classes[name] & of_term]
            yield obligation_form(term).in_words() + (f" (including {first_of(columns)})" if columns else "")
        if others := [name for name in withheld if not permitted.classes_withholding(name)]:
            yield f"omit {first_of(list(map(column_as_written, others)))}"
        keys = permitted.keys_withheld()
        of_classes = (name for name in version.content.columns if keys_of(name) & keys)
        if exempt := [name for name in of_classes if not permitted.classes_withholding(name)]:
            yield f"exempt {first_of(list(map(column_as_written, exempt)))} from these classes"
