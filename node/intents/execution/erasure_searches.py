"""Finds which of some people a recipient received, in which form, and whether a notice has told it about them.

Only `load_history` reads the node's state. The other functions search the person index, so call them outside the
worker thread.

Spec: docs/spec/execution.md section 12.4.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

import msgspec

from comity.libraries.data_subjects.person_hashes import decode_hashes, encode_hashes
from comity.libraries.data_subjects.subject_index import hash_subject
from comity.node.client.erasure_schemas import IndexKeyName
from comity.node.client.problems import RequestRefusedError
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, Attempt, RecipientEntry
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.erasure_notices import Backlog, Notice, list_notices, read_backlog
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
OTHER_SPELLING: Final = "other spelling"
"""Stands for the form if a `mixed` column had a listed ID only in another spelling, which may identify someone else."""


@dataclass(frozen=True, slots=True)
class ListedPeople:
    """The people on a list, with two hashes for each under each key: that of the person, and that of the spelling."""

    count: int
    hashes: Mapping[str, Sequence[int]]
    """The hashes by check value. Both are 0 if a person left the list before that key was in use."""

    def get_hashes(self, position: int, *, is_exact: bool) -> list[int]:
        """Return a person's hash under each key or, if `is_exact`, that of the listed spelling."""
        return list(filter(None, (each[2 * position + is_exact] for each in self.hashes.values())))

    def map_positions(self, *, is_exact: bool) -> dict[str, dict[int, list[int]]]:
        """Return the positions that have each hash, by check value."""
        positions: dict[str, dict[int, list[int]]] = {}
        for check, hashes in self.hashes.items():
            positions[check] = {}
            for position, each in enumerate(hashes[is_exact::2]):
                positions[check].setdefault(each, []).append(position)
        return positions

    def encode_by_key(self, positions: Iterable[int]) -> dict[str, bytes]:
        """Return the hashes of some of the people, in the format of `ErasureListRequest`."""
        offsets = [2 * position + half for position in sorted(positions) for half in (0, 1)]
        return {check: encode_hashes(own[each] for each in offsets) for check, own in self.hashes.items()}

    def encode(self, positions: Iterable[int]) -> bytes:
        return b"".join(self.encode_by_key(positions).values())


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
    """A recipient's files, oldest first, the notices that it is known to have, and the last saved backlog."""

    entry: RecipientEntry
    files: list[SentFile]
    notices: list[Notice]
    attempt_numbers: dict[str, int]
    backlog: Backlog


@dataclass(slots=True)
class Receipt:
    """How a recipient got one person in one form.

    Attributes:
        spellings: The spellings of the ID in confirmed files, as in `IndexedColumn`. `mixed` is the listed spelling.
        latest: The last attempt of each export that contained the person.
        is_mixed: Whether a `mixed` column had the person, so that a notice of another spelling doesn't count.
    """

    spellings: set[str] = field(default_factory=set[str])
    latest: dict[str, int] = field(default_factory=dict[str, int])
    is_mixed: bool = False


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
    return RecipientHistory(entry, files, notices, numbers, read_backlog(core, entry.key))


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
        """The names of `keys`, in the same order, which is also that of a notice's hashes."""
        indexed = (each for each in chain(*self.columns.values()) if each.check in self.keys)
        names = dict.fromkeys(IndexKeyName(each.kind, each.salt, each.check) for each in indexed)
        checks = list(self.keys)
        return sorted(names, key=lambda name: checks.index(name.check))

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

    @property
    def formats(self) -> list[str]:
        """The formats of the IDs in the files."""
        distinct = {column.formats for column in chain(*self.columns.values()) if column.formats}
        return sorted({each for lines in distinct for each in lines.split("\n")})

    def find_receipts(self, people: ListedPeople) -> dict[int, dict[str, Receipt]]:
        """Return the receipts by form of each person whom the recipient may have, by the position in the list.

        The form is an empty string if the recipient got only rows without an ID.
        """
        receipts = defaultdict[int, dict[str, Receipt]](lambda: defaultdict(Receipt))
        sent = [file for file in self.history.files if file.number]
        for file, column, position, is_exact in self._iter_matches(sent, people):
            form = file.forms.get(column.name, "")
            receipt = receipts[position][OTHER_SPELLING if form and not is_exact else form]
            receipt.latest[file.asset] = max(file.number, receipt.latest.get(file.asset, 0))
            receipt.is_mixed = receipt.is_mixed or column.spelling == "mixed"
            if file.is_confirmed:
                receipt.spellings.add(column.spelling)
        for forms in receipts.values():
            if len(forms) > 1:
                forms.pop("", None)
        return receipts

    def find_upcoming(self, people: ListedPeople) -> set[int]:
        """Return the positions of the people in the files that are about to be sent."""
        upcoming = [file for file in self.history.files if not file.number]
        return {position for _, _, position, is_exact in self._iter_matches(upcoming, people) if is_exact}

    def _iter_matches(
        self, files: Sequence[SentFile], people: ListedPeople
    ) -> Iterator[tuple[SentFile, IndexedColumn, int, bool]]:
        """Yield each file and column that has a person, the person's position, and whether the spelling is known."""
        by_record = {file.record: file for file in files}
        versions = {record: self.columns[record] for record in by_record}
        spelling_sets = person_search.select_spelling_sets(versions)
        positions = people.map_positions(is_exact=False)
        exact_positions = people.map_positions(is_exact=True)

        def select_wanted(by_check: Mapping[str, Iterable[int]]) -> Callable[[bytes], set[int]]:
            return lambda key: set(by_check.get(hash_subject(key, "").hex(), ()))

        for kind in sorted({column.kind for column in chain(*versions.values())}):
            exact: dict[tuple[bytes, str], set[int]] = {}
            for record, column, found in person_search.iter_contained_hashes(
                self._home, spelling_sets, kind, select_wanted(exact_positions)
            ):
                exact[record, column.name] = set(
                    chain(*(exact_positions[column.check][each] for each in found))
                )
            for record, column, found in person_search.iter_contained_hashes(
                self._home, versions, kind, select_wanted(positions)
            ):
                for position in chain(*(positions[column.check][each] for each in found)):
                    is_exact = column.spelling != "mixed" or position in exact.get((record, column.name), ())
                    yield by_record[record], column, position, is_exact

    def is_told_by_hand(self, people: ListedPeople, position: int) -> bool:
        """Check whether an operator has ever dealt with an entry of the list, as it is spelled there."""
        spelling = people.get_hashes(position, is_exact=True)
        return any(
            notice.status == "by_hand" and not told.isdisjoint(spelling) for notice, told in self._told
        )

    def list_covering_notices(
        self, people: ListedPeople, position: int, form: str, receipt: Receipt
    ) -> list[Notice]:
        """Return the notices that listed a person in a form, after the last file that had the person in that form."""
        person = people.get_hashes(position, is_exact=receipt.is_mixed)
        covering: list[Notice] = []
        for notice, told in self._told:
            if told.isdisjoint(person) or not (notice.form == form or notice.status == "by_hand"):
                continue
            if all(
                number <= notice.attempt_numbers.get(asset, 0) for asset, number in receipt.latest.items()
            ):
                covering.append(notice)
        return covering

    def count_lost_people(self, destination: str, repeated: set[int]) -> int:
        """Count the people who count as told only because of the notice that a file at `destination` would replace.

        Args:
            repeated: The hashes of the people in the new notice, and of their listed spellings.
        """
        # Each notice has passed this check, so the latest one has the people of those that it replaced.
        earlier = [each for each in self.history.notices if each.destination == destination]
        if not earlier:
            return 0
        people = _decode_people(earlier[-1])
        rejoined = self.find_upcoming(people)
        lost = set[int]()
        for position, receipts in self.find_receipts(people).items():
            for form, receipt in receipts.items():
                covering = self.list_covering_notices(people, position, form, receipt)
                is_only_there = {notice.destination for notice in covering} == {destination}
                if is_only_there and repeated.isdisjoint(
                    people.get_hashes(position, is_exact=receipt.is_mixed)
                ):
                    lost.add(position)
        return len(lost - rejoined)


def _decode_people(notice: Notice) -> ListedPeople:
    """Return a delivered notice's people, whose hashes are stored one key after another."""
    checks = list(dict.fromkeys(key.check for key in notice.keys))
    hashes = decode_hashes(notice.people)
    size = len(hashes) // len(checks)
    by_check = {check: hashes[number * size : (number + 1) * size] for number, check in enumerate(checks)}
    return ListedPeople(size // 2, by_check)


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
