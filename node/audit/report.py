"""Write the folder of an audit from a store, a part at a time, and check such a folder without a node."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any, BinaryIO, Final

import msgspec

from comity.attestation.bundles.offline import Told
from comity.attestation.bundles.roots import Roots
from comity.node.audit import first_form
from comity.node.audit import matters as found
from comity.node.audit.bundling import Bundler, Held
from comity.node.audit.completeness import derive
from comity.node.audit.coverage import NAMED_MAX
from comity.node.audit.findings import Findings
from comity.node.audit.folder import STATEMENT, decoded, verified_bundle, wrong
from comity.node.audit.page import Audit, Tally, page_of
from comity.node.audit.past import Past
from comity.node.audit.requests import Matter
from comity.node.audit.rows import OUTCOMES, Row, in_words
from comity.node.audit.sheets import MARK, line_of
from comity.node.audit.verdict import Verdict
from comity.node.client.plain_values import plain
from comity.node.store.history import History, Stored
from comity.protocol.identifiers import sha256
from comity.protocol.limits import BUNDLE_BYTES_MAX, BUNDLE_TARGETS_MAX
from comity.protocol.spelling import asset_spelled

PAGE: Final = "report.html"
CSV: Final = "decisions.csv"
LINES: Final = "decisions.jsonl"
UNPROVED: Final = "No bundle proves this row."
COUNTED: Final = "Only this node counted the rows that were withheld."
_RULES: Final = ("taxonomy", "policy", "owner_policy")


def _finished(row: Row, bundle: str, rows_withheld: int) -> Row:
    """Add to a row what does not follow from records."""
    row.bundle, row.rows_withheld, row.text = bundle, rows_withheld, in_words(row)
    if rows_withheld or not bundle:
        words = (row.own_word, COUNTED if rows_withheld else "", "" if bundle else UNPROVED)
        row.own_word = " ".join(filter(None, words))
    return row


def _fields(audit: Audit) -> tuple[str, ...]:
    last = {1: "text", 2: "orchestrator", 3: "orchestrator"}.get(audit.v)
    return Row.__struct_fields__[: Row.__struct_fields__.index(last) + 1 if last else None]


def _head(audit: Audit) -> bytes:
    return (MARK + line_of(_fields(audit))).encode()


def _csv(audit: Audit, row: Row) -> bytes:
    return line_of(msgspec.structs.astuple(row)[: len(_fields(audit))]).encode()


def _key(row: Row) -> tuple[str, str, str]:
    """Tells the rows of a matter apart, except for partitions of an asset that declare other columns."""
    return row.asset, row.decision, row.answer


def _rule_files(records: Iterable[Stored]) -> Iterator[tuple[str, bytes]]:
    """The texts of the taxonomies and policies among some records, each with its path."""
    for each in records:
        if each.header.kind in _RULES:
            name, value = _rule_name(each), plain(each.body)
            if rules := value.pop("rules", ""):
                yield f"{name}.cedar", rules.encode()
            for entry in value["assets"] if each.header.kind == "policy" else ():
                # Reports of earlier releases are compared with this text, and their entries lack this key.
                if not entry["column_classes"]:
                    del entry["column_classes"]
            for entry in value["releases"] if each.header.kind == "policy" else ():
                if not entry["each_version"]:
                    del entry["each_version"]
            value = {key: said for key, said in value.items() if said or key not in ("recognises", "sealed")}
            value |= {"published_by": each.header.member} if each.header.kind == "owner_policy" else {}
            yield f"{name}.json", msgspec.json.format(msgspec.json.encode(value, order="sorted")) + b"\n"


def _rule_name(record: Stored) -> str:
    return f"policies/{record.header.kind}-{sha256(record.parts[2]).hex()[:16]}"


class Writer:
    """Writes the files of a report into a folder."""

    def __init__(self, folder: Path, audit: Audit, store: History, past: Past, bundler: Bundler) -> None:
        self.folder, self.audit, self.store, self.past, self.bundler = folder, audit, store, past, bundler
        self.tally = Tally(audit.question)
        self._batch: list[tuple[Matter, list[Row], list[bytes]]] = []
        self._targets: dict[bytes, None] = {}
        self._batches = 0
        self._rules: set[bytes] = set()
        self._against = found.adverse(store)
        self._findings = Findings(past, self._against)

    def write(self, noted: Iterable[Stored], told: Told, *, with_bundles: bool) -> None:
        """Write the rows of the matters among some records, with their bundles and policies."""
        question, store = self.audit.question, self.store
        total = store.count("intent", question.since, question.before)
        for name in ("policies", "bundles")[: 1 + with_bundles]:
            (self.folder / name).mkdir()
        with (self.folder / CSV).open("wb") as sheet, (self.folder / LINES).open("wb") as lines:
            sheet.write(_head(self.audit))
            for done, matter in enumerate(
                found.matters(store, noted, self._against, question.since, question.before)
            ):
                rows = [row for row in matter.rows(self.past, self._findings) if question.has(row)]
                targets = _targets(matter, rows, store) if rows else []
                if len(self._targets) + len(targets) > BUNDLE_TARGETS_MAX:
                    self._flush(sheet, lines, with_bundles=with_bundles)
                if rows:
                    self._batch.append((matter, rows, targets))
                    self._targets.update(dict.fromkeys(targets))
                if done % 100 == 0:
                    told("writing decisions", min(done, total), total)
            self._flush(sheet, lines, with_bundles=with_bundles)
        self.audit.totals = self.tally.totals()
        for number, epoch in enumerate(self.past.epochs.values()):
            if number in self.tally.epochs:
                records = [each for key in epoch.governing() if (each := self.past.governing.get(key))]
                self._write_rules(records)
                self.audit.epochs[str(number)] = list(map(_rule_name, records))

    def conclude(self, told: Told) -> Verdict:
        """Derive the verdict from the files, as a stranger does, and write the page."""
        roots = Roots(self.store.coalition, 0, self.store.coalition, "", 0)
        verdict = derive(self.folder, self.audit, roots, rows_in(self.folder), told)
        (self.folder / PAGE).write_bytes(page_of(self.audit, self.tally, verdict))
        return verdict

    def _flush(self, sheet: BinaryIO, lines: BinaryIO, *, with_bundles: bool) -> None:
        """Write the bundles of the matters that have gathered, and then their rows."""
        if not self._batch:
            return
        self._batches += 1
        name, fetches, proved = f"{self._batches:04}", self.bundler.fetches, set[bytes]()
        for part, (targets, held) in enumerate(self.bundler.bundles(list(self._targets))):
            proved.update(held)
            self._write_rules(held.values())
            if with_bundles:
                path = self.folder / "bundles" / f"{name}{f'-{part + 1}' if part else ''}.bundle"
                path.write_bytes(self.bundler.encoded(targets, held))
            self.store.read = {} if part else self.store.read
        of_stranger = Findings(self.past, lambda i: [e for e in self._against(i) if e.id in self._targets])
        for matter, first, targets in self._batch:
            rows, is_proved = first, with_bundles and self.bundler.unproved.isdisjoint(targets)
            inputs = matter.root.body.inputs() if matter.root.header.kind == "intent" else ()
            # A stranger lacks the inputs that no ask relied on, and so the findings on them.
            if self.bundler.fetches > fetches or (
                is_proved and (matter.proofs or not proved.issuperset(inputs))
            ):
                findings = of_stranger if is_proved else self._findings
                rows = self._again(matter, first, proved if is_proved else None, findings)
            for row in rows:
                made = (self.store.find(bytes.fromhex(each)) for each in row.versions if row.obligations)
                counted = sum(map(self.store.rows_withheld, filter(None, made)))
                self.tally.add(_finished(row, name if is_proved else "", counted))
                sheet.write(_csv(self.audit, row))
                lines.write(msgspec.json.encode(row) + b"\n")
        self._batch, self._targets, self.store.read = [], {}, {}

    def _again(
        self, matter: Matter, rows: list[Row], proved: set[bytes] | None, findings: Findings
    ) -> list[Row]:
        """The same rows, from the records that were fetched meanwhile, and only from those that a stranger has."""
        assets, chosen, find = {row.asset for row in rows}, set(map(_key, rows)), self.store.find

        def find_proved(wanted: bytes) -> Stored | None:
            return find(wanted) if proved is None or wanted in proved else None

        self.past.find = find_proved
        try:
            return [
                row
                for row in matter.rows(self.past, findings)
                if _key(row) in chosen
                or row.recipient
                or (row.asset in assets and self.audit.question.has(row))
            ]
        finally:
            self.past.find = find

    def _write_rules(self, records: Iterable[Stored]) -> None:
        new = [each for each in records if each.header.kind in _RULES and each.id not in self._rules]
        self._rules.update(each.id for each in new)
        for name, data in _rule_files(new):
            (self.folder / name).write_bytes(data)


def _targets(matter: Matter, rows: list[Row], store: History) -> list[bytes]:
    """The records that prove some rows of a matter. The intent is a dependency of its decision."""
    chosen, root = {asset_spelled(row.asset) for row in rows}, matter.root
    about = [each for each in matter.about if each.header.kind != "actuation" or each.body.asset in chosen]
    proofs = sorted({i for asset in {row.asset for row in rows} for i in matter.proofs.get(asset, ())})
    if root.header.kind != "intent":
        return [root.id, *(each.id for each in about), *proofs]
    credential = [root.body.credential] if store.find(root.body.credential) is not None else []
    is_decided = any(row.decision for row in rows)
    return [*credential, *([] if is_decided else [root.id]), *(each.id for each in about), *proofs]


# Checking


@dataclass(slots=True)
class Checked:
    """The result of the check of a folder.

    Attributes:
        verdict: None for a report of an earlier release.
        proved: the rows whose fields follow from verified bundles.
        reworded: the files whose sentences are not those that this version writes.
        left_out: in words, the first rows that follow from the bundles, and that a report of the first form hides.
    """

    audit: Audit
    verdict: Verdict | None = None
    proved: int = 0
    bundles: int = 0
    records: int = 0
    votes_rejudged: int = 0
    level: str = "re-judged"
    reworded: set[str] = field(default_factory=set[str])
    left_out: list[str] = field(default_factory=list[str])
    notes: dict[str, None] = field(default_factory=dict[str, None])


def check(folder: Path, roots: Roots, told: Told) -> Checked:
    """Check the rows of a folder against its bundles, and its other files against the rows.

    The caller has verified the statement, and so the digests of the files.

    Raises:
        DecodeError, VerificationError: a file says something else than the records.
    """
    audit = audit_in(folder)
    checking, tally = _Checking(folder, roots, audit), Tally(audit.question)
    sheet = hashlib.sha256(_head(audit))
    total, seen = sum(audit.totals.values()), set[int]()
    for _, same in groupby(rows_in(folder), key=lambda row: row.record):
        rows = list(same)
        if (key := hash(rows[0].record)) in seen:
            raise wrong(f"{LINES} has the rows of {rows[0].record[:16]} twice")
        seen.add(key)
        checking.compare(rows)
        for row in rows:
            tally.add(row)
            sheet.update(_csv(audit, row))
        told("checking decisions", tally.rows, total)
    if sheet.hexdigest() != audit.files[CSV]:
        raise wrong(f"{CSV} has other rows than {LINES}")
    if tally.totals() != audit.totals:
        raise wrong(f"the totals of {STATEMENT} are not those of {LINES}")
    verdict = checking.result.verdict = (
        derive(folder, audit, roots, rows_in(folder), told) if audit.log else None
    )
    if sha256(page_of(audit, tally, verdict)).hex() != audit.files[PAGE]:
        checking.result.reworded.add(PAGE)
    return checking.result


def audit_in(folder: Path) -> Audit:
    """The statement of a report, after `verified_statement`."""
    audit = decoded((folder / STATEMENT).read_bytes(), Audit, STATEMENT)
    if (audit.log is None) != (audit.v in (1, 2)):
        raise wrong(f"{STATEMENT} has not the fields of its form {audit.v}")
    if unlisted := {PAGE, CSV, LINES, *(audit.log.files() if audit.log else ())} - audit.files.keys():
        raise wrong(f"the statement lists no {min(unlisted)}")
    return audit


def rows_in(folder: Path) -> Iterator[Row]:
    with (folder / LINES).open("rb") as file:
        for number, line in enumerate(iter(lambda: file.readline(BUNDLE_BYTES_MAX), b""), 1):
            row = decoded(line, Row, f"line {number} of {LINES}")
            if row.outcome not in OUTCOMES:
                raise wrong(f"line {number} of {LINES} has an outcome that is not known here")
            yield row


class _Checking:
    """Compares rows with the records of their bundles. It holds the bundles of one number at a time."""

    def __init__(self, folder: Path, roots: Roots, audit: Audit) -> None:
        self._folder, self._roots, self.result = folder, roots, Checked(audit)
        self._files: Mapping[str, str] = audit.files
        self._name, self._held, self._targets = "", Held(), list[Stored]()
        self._about = self._against = found.by_subject(())
        self._past = Past(self._held.get, audit.member, audit.made, names=audit.question.names)
        self._findings = Findings(self._past, self._against)
        self.result.notes |= dict.fromkeys([first_form.NOTE] if audit.v == 1 else [])

    def compare(self, rows: list[Row]) -> None:
        """Compare the rows of one matter."""
        bundle, record = rows[0].bundle, rows[0].record
        if not bundle:
            if any(row.bundle or UNPROVED not in row.own_word for row in rows):
                raise wrong(f"a row of {record[:16]} has no bundle, and does not say so")
            return
        if bundle != self._name:
            self._open(bundle)
        audit, matter = self.result.audit, self._matter(rows[0])
        today = matter.rows(self._past, self._findings)
        if audit.v == 1:
            self._take(rows, first_form.rows_of(matter, self._past, self._findings))
        left = today if audit.v == 1 else self._take(rows, today)
        of_asset: dict[str, list[Row]] = {}
        for row in rows:
            of_asset.setdefault(row.asset, []).append(row)
        is_whole = audit.log is not None and not audit.question.conditions()
        for row in (e for e in left if (is_whole or e.asset in of_asset) and audit.question.has(e)):
            if audit.v != 1:
                raise wrong(
                    f"{LINES} leaves out a row of {row.asset} under {record[:16]}: {row.outcome} at {row.at}"
                )
            if first_form.is_hidden(row, of_asset[row.asset]) and len(self.result.left_out) < NAMED_MAX:
                self.result.left_out.append(f"{record[:16]}, {row.at}: {in_words(row)}")

    def _take(self, rows: list[Row], derived: list[Row]) -> list[Row]:
        """Find each row among those that follow from the records. Returns the others."""
        expected: dict[tuple[str, str, str], list[Row]] = {}
        for each in derived:
            expected.setdefault(_key(each), []).append(each)
        for row in rows:
            same = [
                _finished(msgspec.structs.replace(each), rows[0].bundle, row.rows_withheld)
                for each in expected.get(_key(row), ())
            ]
            differences = [_differences(row, each) for each in same] or [["asset, decision or answer"]]
            fields = min(differences, key=len)
            if facts := [name for name in fields if name != "text"]:
                raise wrong(
                    f"the row of {row.asset} under {row.record[:16]} differs from its records in: {', '.join(facts)}"
                )
            del expected[_key(row)][differences.index(fields)]
            self.result.reworded.update((CSV, LINES) if fields else ())
            self.result.proved += 1
        return [each for left in expected.values() for each in left]

    def _matter(self, row: Row) -> Matter:
        root = self._held.get(found.id_of(row.record))
        if root is not None and root.header.kind == "intent":
            return found.request(root, self._about, self._against, self._held.get)
        if root is None or not found.is_about_copies(root):
            raise wrong(f"bundle {row.bundle} does not hold the request or copy {row.record[:16]}")
        wanted = found.id_of(row.versions[0]) if row.versions else b""
        version = next((each for each in self._targets if each.id == wanted), None)
        if not found.can_know(root, version, self._held.get):
            raise wrong(f"the record {row.record[:16]} is not by the writer of the version that it names")
        return found.copy(root, version, self._against, self._held.get)

    def _open(self, name: str) -> None:
        self._name, self._targets, result = name, list[Stored](), self.result
        self._held.clear()
        for path in (
            each for each in self._files if each.startswith((f"bundles/{name}.", f"bundles/{name}-"))
        ):
            bundle = verified_bundle(self._folder, path, self._roots)
            self._held.update(bundle.held)
            self._targets += bundle.targets
            self._past.learn(bundle.epochs, bundle.held.values())
            result.bundles += 1
            result.records += bundle.report.records
            result.votes_rejudged += bundle.report.votes_rejudged
            result.level = "signed" if bundle.report.why_not_rejudged else result.level
            result.notes |= dict.fromkeys(
                filter(None, (bundle.report.why_not_rejudged, *bundle.report.notes))
            )
        for path, data in _rule_files(self._held.values()):
            if self._files.get(path) != sha256(data).hex():
                raise wrong(f"{path} is not the text that the bundles hold")
        self._about = found.by_subject(self._targets)
        self._against = found.by_subject(
            each for each in self._targets if each.kind.is_adverse(each.header.outcome)
        )
        self._findings = Findings(self._past, self._against)


def _differences(row: Row, expected: Row) -> list[str]:
    pairs: Any = zip(msgspec.structs.astuple(row), msgspec.structs.astuple(expected), strict=True)
    return [name for name, (one, other) in zip(Row.__struct_fields__, pairs, strict=True) if one != other]
