"""Finds which of some people a recipient received, in which form, and whether a notice has told it about them.

Only `load_history` reads the node's state. The other functions search the person index, so call them outside the
worker thread.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

import msgspec

from comity.libraries.data_subjects.person_hashes import decode_hashes
from comity.libraries.data_subjects.subject_index import hash_subject
from comity.node.client.erasure_schemas import IndexKeyName
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, Attempt, RecipientEntry
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.erasure_notices import Notice, list_notices
from comity.node.derived_state.recipients import find_feed
from comity.node.intents.execution.masking_lineage import MaskingTracer
from comity.node.node_dir import person_search
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_index import IndexedColumn
from comity.node.store.state_rows import AttemptRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM
from comity.protocol.serialization.name_escaping import unescape_asset_names, unescape_column_name
from comity.protocol.serialization.toml_values import quote_toml_string

CLEAR: Final = "clear"


@dataclass(frozen=True, slots=True)
class SentFile:
    """A file that a recipient may have, or is about to get.

    Attributes:
        number: The position among the export's attempts, or 0 if the file is about to be sent.
        forms: For each casefolded column that identifies people, `CLEAR` or a description of its pseudonym key.
    """

    record: bytes
    asset: str
    number: int
    is_confirmed: bool
    forms: Mapping[str, str]

    @property
    def export(self) -> str:
        return unescape_asset_names(self.asset.partition("/")[2])


@dataclass(frozen=True, slots=True)
class RecipientHistory:
    """A recipient's files, oldest first, and the notices that it is known to have."""

    entry: RecipientEntry
    files: list[SentFile]
    notices: list[Notice]
    attempt_numbers: dict[str, int]


@dataclass(slots=True)
class Receipt:
    """How a recipient got one person in one form.

    Attributes:
        spellings: The spellings of the ID in confirmed files, as in `IndexedColumn`.
        latest: The last attempt of each export that contained the person.
    """

    spellings: set[str] = field(default_factory=set[str])
    latest: dict[str, int] = field(default_factory=dict[str, int])


def load_history(
    core: CoalitionCore, entry: RecipientEntry, upcoming: Sequence[bytes] = ()
) -> RecipientHistory:
    """Collect a recipient's files, followed by the versions in `upcoming`, and its confirmed notices."""
    tracer = MaskingTracer(core)
    files: list[SentFile] = []
    numbers: dict[str, int] = {}
    rows = core.coalitions.node_state.find_all(AttemptRow)
    for row in sorted(rows, key=lambda row: (row.at, row.number)):
        attempt = msgspec.json.decode(row.attempt, type=Attempt)
        if attempt.status != "failed" and _is_for_recipient(core, attempt, entry):
            record = bytes.fromhex(attempt.version)
            forms = _describe_version(core, tracer, record)[1]
            files.append(SentFile(record, row.asset, row.number, attempt.status == "delivered", forms))
            numbers[row.asset] = max(row.number, numbers.get(row.asset, 0))
    for record in upcoming:
        asset, forms = _describe_version(core, tracer, record)
        files.append(SentFile(record, asset, 0, is_confirmed=False, forms=forms))
    notices = [each for each in list_notices(core, entry.key) if each.status in ("delivered", "by_hand")]
    return RecipientHistory(entry, files, notices, numbers)


def _is_for_recipient(core: CoalitionCore, attempt: Attempt, entry: RecipientEntry) -> bool:
    if attempt.recipient:
        return attempt.recipient == entry.key
    # A job may have sent the export to the same directory before the recipient had an entry.
    return attempt.destination.startswith(entry.to) and find_feed(core, entry, attempt.asset) is not None


def _describe_version(
    core: CoalitionCore, tracer: MaskingTracer, record: bytes
) -> tuple[str, dict[str, str]]:
    """Return a version's asset, and the `forms` of its file."""
    coalition = core.coalitions.find_core_with_record(record, core)
    version = coalition.record_set.get(record, MaterializationRecord)
    if version is None:
        return "", {}
    replaced = tracer.trace(coalition, version).replaced
    forms: dict[str, str] = {}
    for escaped in version.body.content.columns:
        name = unescape_column_name(escaped).casefold()
        masks = [each for each in replaced if each.column.casefold() == name]
        if not masks:
            forms[name] = CLEAR
        elif len(masks) == 1 and masks[0].code == PSEUDONYM:
            forms[name] = " ".join((masks[0].kind, *masks[0].keys, *masks[0].over))
    return version.body.asset, forms


class ErasureSearch:
    """A search of the columns of a recipient's files that have the same kind of ID as its list of erasures.

    Attributes:
        columns: Those columns of each file, by its record.
        keys: The keys with which they were indexed, by check value.

    Raises:
        `RequestRefusedError`: `export_not_sendable`, if the files have several kinds of ID and the entry selects none.
        `StoreError`: if the index can't be read.
    """

    def __init__(self, home: NodeDirectory, history: RecipientHistory) -> None:
        self._home = home
        self.history = history
        self._told = [(notice, set(decode_hashes(notice.people))) for notice in history.notices]
        indexed = person_search.list_indexed_columns(home, (file.record for file in history.files))
        self._selected = _select_columns(history, indexed)
        self.columns: dict[bytes, list[IndexedColumn]] = {}
        self.keys: dict[str, bytes] = {}
        for file in history.files:
            own = [each for each in indexed[file.record] if (file.export, each.name) in self._selected]
            self.columns[file.record] = own
            for column in own:
                if column.check not in self.keys and column.person_set is not None:
                    self.keys[column.check] = (
                        person_search.find_index_key(home, column.salt, column.check) or b""
                    )

    @property
    def key_names(self) -> list[IndexKeyName]:
        indexed = (each for each in chain(*self.columns.values()) if each.check in self.keys)
        return list(dict.fromkeys(IndexKeyName(each.kind, each.salt, each.check) for each in indexed))

    @property
    def is_incomplete(self) -> bool:
        """Whether the recipient may have people who aren't in the index, for another reason than its expiry."""
        exports = {export for export, _ in self._selected}
        for file in self.history.files:
            columns = self.columns[file.record]
            is_searched = bool(columns) and all(each.problem in (None, "expired") for each in columns)
            if file.number and not is_searched and (not exports or file.export in exports):
                return True
        return False

    def find_receipts(self, hashes: Mapping[str, Sequence[int]]) -> dict[int, dict[str, Receipt]]:
        """Return the receipts by form of each person whom the recipient may have, by the position in `hashes`.

        The form is an empty string if the recipient got only rows without an ID.
        """
        positions = {check: {each: index for index, each in enumerate(own)} for check, own in hashes.items()}
        files = {file.record: file for file in self.history.files if file.number}
        versions = {record: self.columns[record] for record in files}

        def get_wanted(key: bytes) -> set[int]:
            return set(positions.get(hash_subject(key, "").hex(), ()))

        kinds: set[str] = set()
        for columns in versions.values():
            kinds.update(column.kind for column in columns)
        receipts = defaultdict[int, dict[str, Receipt]](lambda: defaultdict(Receipt))
        for kind in sorted(kinds):
            for record, column, found in person_search.iter_contained_hashes(
                self._home, versions, kind, get_wanted
            ):
                file = files[record]
                form = file.forms.get(column.name, "")
                for person in found:
                    receipt = receipts[positions[column.check][person]][form]
                    receipt.latest[file.asset] = max(file.number, receipt.latest.get(file.asset, 0))
                    if file.is_confirmed:
                        receipt.spellings.add(column.spelling)
        for forms in receipts.values():
            if len(forms) > 1:
                forms.pop("", None)
        return receipts

    def list_covering_notices(self, person: Collection[int], form: str, receipt: Receipt) -> list[Notice]:
        """Return the notices that listed a person in a form, after the last file that had the person in that form."""
        covering: list[Notice] = []
        for notice, people in self._told:
            if people.isdisjoint(person) or not (notice.form == form or notice.status == "by_hand"):
                continue
            if all(
                number <= notice.attempt_numbers.get(asset, 0) for asset, number in receipt.latest.items()
            ):
                covering.append(notice)
        return covering


def _select_columns(
    history: RecipientHistory, indexed: Mapping[bytes, Sequence[IndexedColumn]]
) -> set[tuple[str, str]]:
    """Return each export and casefolded column in which to look for the people on the list."""
    entry = history.entry
    if entry.erasures is not None and entry.erasures.columns:
        return {(export, name.casefold()) for export, name in entry.erasures.columns.items()}

    # A column's kind changes when it gains a filter list, although its people stay the same.
    kinds: dict[tuple[str, str], str] = {}
    for file in history.files:
        for column in indexed[file.record]:
            kinds[file.export, column.name] = column.kind
    if len(set(kinds.values())) <= 1:
        return set(kinds)
    found = [f"{quote_toml_string(export)} = {quote_toml_string(name)}" for export, name in sorted(kinds)]
    message = (
        f"The files of {entry.key} have several kinds of ID, so a person on its list of erasures could be confused"
        " with someone else."
    )
    hint = (
        f"Add `columns = {{ {', '.join(found)} }}` to its `erasures` in comity/{RECIPIENTS_FILE}, remove the columns"
        " that have other IDs than the list, and run `comity policy publish`."
    )
    raise RequestRefusedError("export_not_sendable", message, 409, hint)
