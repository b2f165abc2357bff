"""Proposes the first policy for `comity init`: guesses which assets leave, and writes the files or missing entries.

It works from the tables of an organization's Dagster projects or scripts, or writes general rules.
The rules are proposals. Each entry has a comment that says why it is there, so that people can correct it. No entry
lists columns: people do that. Until then, an asset that leaves stores nothing under closed rules. Under open rules, it
loses the columns with personal names. These are the rules of earlier releases, which scripts go on getting.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from textwrap import fill
from typing import Any, Final

from comity.attestation.policy.lint import names_in_rules
from comity.node.client.export_signs import MadeTable, managers_elsewhere, suggest_export
from comity.node.client.local_node import POLICY_FILE
from comity.node.client.problems import first_of
from comity.node.coalition.personal_names import USUAL_NAMES, personal_columns
from comity.node.coalition.policy_templates import TAXONOMY_TEMPLATE
from comity.node.coalition.rule_lines import BASE_RULES, PERSONAL_RULE
from comity.node.home.private_files import PUBLIC, translated, write_file
from comity.node.messages.commands import for_coalition
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.deciding.column_classes import WILDCARD, WORDS_MAX, key_in_policy, keys_of, words_in
from comity.protocol.errors import ConfigError
from comity.protocol.writing.identifiers import pattern_matches
from comity.protocol.writing.spelling import AssetName, column_spelled, parts_of, pattern_spelled
from comity.protocol.writing.toml_values import quote

RULES_FILE: Final = "policy.cedar"
TAXONOMY_FILE: Final = "taxonomy.toml"
ENTRIES_MAX: Final = 1_000
"""A policy has at most 1,024 entries."""


EXPORT_PREFIXES: Final = ("exports", "outgoing")
"""Prefixes of assets that leave. The first that the project does not read gets an entry, so the rule is in use."""
_WILDCARDS: Final = tuple(f"{WILDCARD}{name}" for name in USUAL_NAMES.split())
_WILDCARD_KEYS: Final = frozenset(map(key_in_policy, _WILDCARDS))

_POLICY: Final = """\
# The assets of this project, and the classes of their data. `comity init` proposed this file: read it, and correct it.
# docs/policies.md of Comity explains it. After an edit, run: comity policy publish
name = "main"
rules = "policy.cedar"
{closed}
# The purpose of steps that name no other.
[[purposes]]
name = "operations"
"""
_CLOSED: Final = """
# An `outgoing` asset stores nothing until its entry lists the columns that may leave: keep = ["ward", "days"]
# `comity policy review` writes these lists.
closed = ["outgoing"]
"""
_NAMES_IN_ALL: Final = """\
# These columns are personal in every asset, and so is a column that is made from one. An export stops if it keeps such
# a column, until its entry has `mask`, `keep_personal` or `plain` for it. Add your own names, such as "diagnosis".
# Letter case does not count, and "*email" matches each name whose last word is email: Email, contactEmail.
[column_classes]
"""
_NAMES: Final = """\
# These columns are personal in every `outgoing` asset. Add your own names, such as "diagnosis". Letter case does not
# count, and "*email" matches each name whose last word is email: Email, contact_email, contactEmail.
# Any other column leaves. To let only listed columns leave, run: comity policy review
[column_classes.outgoing]
"""
_ENTRIES: Final = """\
# The first entry whose pattern matches an asset applies to it. `internal` data stay in the organization, and `outgoing`
# data leave it. One more line changes a column, such as mask = { email = "hidden" } or drop = ["notes"].
# Put a new entry above the entries with wider patterns.
"""
_SHIPS: Final = "Its step gives Comity no table. It runs only if each of its inputs is an export with `keep`."
_EFFECT: Final = """
// A message or a payment cannot be undone, so somebody has to approve the step first.
@id("irreversible") @mode("defer") @reason("cannot_be_taken_back") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.external_effect } unless { context.approvals.contains("data-protection-officer") };
"""


@dataclass(frozen=True, slots=True)
class Proposal:
    """The proposal for one asset.

    Attributes:
        personal: the columns that look personal, each with what it seems to hold.
        leaves: why others probably get the data; empty if they stay.
        may_leave: why others could get the data, if nothing clearer says so. The rules do not depend on it.
        known: whether all of its columns are known.
        arriving: if it leaves: the personal columns that it has, or may get from the assets above it.
        reaches: the assets that leave, and may get its personal columns under names that SQL or metadata explain.
        is_closed: whether the rules are closed. They class personal names in all assets, so no entry names any.
    """

    table: MadeTable
    personal: dict[str, str]
    leaves: str
    may_leave: str
    known: bool
    arriving: tuple[str, ...] = ()
    reaches: tuple[str, ...] = ()
    is_closed: bool = False

    @classmethod
    def of(cls, table: MadeTable, unusual: Collection[str], *, is_closed: bool) -> Proposal:
        """The proposal for an asset. `unusual` is the result of `managers_elsewhere`."""
        personal = personal_columns(table.asset, table.columns or table.mentioned)
        leaves = table.leaves(is_closed=is_closed)
        elsewhere = not leaves and bool(table.store) and table.store[0] in unusual
        may_leave = f"its IO manager {table.store[0]} writes to another service" if elsewhere else ""
        if is_closed and table.file_writes and not leaves:
            may_leave = f"its dbt model writes a file ({', '.join(table.file_writes)})"
        return cls(table, personal, leaves, may_leave, bool(table.columns), is_closed=is_closed)

    @property
    def is_outgoing(self) -> bool:
        """Whether the rules treat it as data that leave.

        Open rules refuse such an asset if it has no table, so a personal column has to be in sight.
        """
        if self.is_closed:
            return bool(self.leaves)
        return bool(self.leaves) and (bool(self.arriving) or not self.table.tableless)

    @property
    def is_emptied(self) -> bool:
        """Whether the rules would drop all of its columns."""
        return self.known and len(self.arriving) == len(self.table.columns)

    def named(self, listed: frozenset[bytes]) -> list[str]:
        """The personal columns that its own entry has to name. `listed` are the keys of its data class's names."""
        if self.is_closed:
            return []
        unlisted = [name for name in self.arriving if not _is_listed(name, listed)]
        return list(dict.fromkeys(map(_as_listed, (*unlisted, *(self.personal if self.reaches else ())))))

    def next_run(self) -> str:
        """Say what the rules do to an asset that leaves. Empty for the others."""
        asset, columns = self.table.asset, ", ".join(self.arriving)
        if not self.leaves:
            return ""
        if self.is_closed and self.table.tableless:
            return f"{asset} gives Comity no table, so it runs only if each of its inputs is an export with `keep`."
        if self.is_closed:
            return f"{asset} stores nothing until its entry lists the columns that may leave."
        if self.table.tableless and self.is_outgoing:
            return f"The next run of {asset} is refused: Comity gets no table from which to drop {columns}."
        if self.table.tableless:
            return f"Nothing is dropped from {asset}: its step gives Comity no table."
        if self.is_emptied:
            return f"The next run of {asset} is refused: all of its columns look personal, so none would be left."
        if self.arriving:
            return f"The next run of {asset} drops these columns{'' if self.known else ', if it has them'}: {columns}."
        if self.known:
            return f"No column of {asset} looks personal today."
        return f"The columns of {asset} are only known when it runs. Comity then drops those with personal names."

    def value(self) -> dict[str, Any]:
        """The proposal as a JSON value."""
        return {
            "asset": self.table.asset,
            "leaves": self.leaves or (f"perhaps: {self.may_leave}" if self.may_leave else ""),
            "personal": self.personal,
            "columns_known": self.known,
            "withheld": list(self.arriving) if self.is_outgoing and not self.table.tableless else [],
            "next_run": self.next_run(),
        }

    def entry(self, listed: frozenset[bytes]) -> str:
        """Its entry in the policy."""
        comments = "".join(f"# {_comment_text(line)}\n" for line in self._comments())
        names = self.named(listed)
        named = f"column_classes = {{ personal = [{', '.join(map(quote, names))}] }}\n"
        data_class = "outgoing" if self.is_outgoing else "internal"
        return comments + _entry(self.table.asset, data_class) + (named if names else "")

    def _comments(self) -> Iterator[str]:
        if self.leaves:
            yield f"It probably leaves the organization: {self.leaves}."
        if self.leaves and self.is_closed:
            yield (
                _SHIPS
                if self.table.tableless
                else 'List the columns that may leave, as in: keep = ["a", "b"]'
            )
        elif self.leaves and self.table.tableless:
            yield 'Its step gives Comity no table to drop columns from. Such a step is refused if it is "outgoing".'
        elif self.is_emptied:
            yield "All of its columns look personal, so nothing would be left of it. Mask or exempt a column."
        if self.may_leave:
            yield f'Perhaps it leaves the organization: {self.may_leave}. If so, write "outgoing".'
        for column, what in self.personal.items():
            yield f"{'It has' if self.known else 'Its code names'} {column}, which looks like {what}."
        if self.reaches and not self.is_closed:
            yield f"The class follows these columns to {first_of(self.reaches)}, also if SQL renames them."


def _is_listed(column: str, listed: frozenset[bytes]) -> bool:
    return not listed.isdisjoint(keys_of(column_spelled(column)))


def _as_listed(column: str) -> str:
    """A column's name in a policy. Only a wildcard can match a name that has a star."""
    return WILDCARD + "_".join(words_in(column)[-WORDS_MAX:]) if WILDCARD in column else column


def _unlisted(proposals: Iterable[Proposal]) -> list[str]:
    """The names that the usual names lack to cover each column that looks personal."""
    columns = (column for proposal in proposals for column in proposal.personal)
    return sorted({_as_listed(column) for column in columns if not _is_listed(column, _WILDCARD_KEYS)})


def _listed_keys(proposals: Iterable[Proposal]) -> frozenset[bytes]:
    return _WILDCARD_KEYS.union(key_in_policy(column_spelled(name)) for name in _unlisted(proposals))


def _personal_list(proposals: Iterable[Proposal], *, is_closed: bool) -> str:
    """The names that are personal in every export, or in all assets: those of the project, and the usual ones."""
    of_project = "".join(f"    {quote(name)},  # found in this project\n" for name in _unlisted(proposals))
    usual = fill(", ".join(map(quote, _WILDCARDS)), 116, initial_indent="    ", subsequent_indent="    ")
    return f"{_NAMES_IN_ALL if is_closed else _NAMES}personal = [\n{of_project}{usual},\n]\n"


def _trace_to_exports(proposals: Sequence[Proposal]) -> list[Proposal]:
    """The proposals, with the personal columns followed to the assets that leave."""
    by_asset = {proposal.table.asset: proposal for proposal in proposals}
    arriving, reaches = dict[str, tuple[str, ...]](), defaultdict[str, list[str]](list)
    listed = _listed_keys(proposals)
    for export in (proposal for proposal in proposals if proposal.leaves):
        nearest = [export, *_ancestors(export, by_asset, stops=True)]
        names = (
            name
            for origin in nearest
            for name in origin.table.columns or origin.table.mentioned
            if name in origin.personal
            or _is_listed(name, listed if origin.known else listed - _WILDCARD_KEYS)
        )
        arriving[export.table.asset] = tuple(dict.fromkeys(names))
        above = _ancestors(export, by_asset)
        # Without a renaming that Comity can follow, the names in the entry of the export do the same.
        if any(ancestor.table.traced for ancestor in above):
            for source in above:
                reaches[source.table.asset] += [export.table.asset] if source.personal else []
    return [
        replace(proposal, arriving=arriving.get(asset, ()), reaches=tuple(reaches[asset]))
        for asset, proposal in by_asset.items()
    ]


def _ancestors(
    proposal: Proposal, by_asset: Mapping[str, Proposal], *, stops: bool = False
) -> list[Proposal]:
    """All assets of the project that an asset is made from. With `stops`, the search ends at known columns."""
    queue, seen = [proposal], {proposal.table.asset}
    for ancestor in queue:
        new = [] if stops and ancestor.known else sorted(by_asset.keys() & set(ancestor.table.parents) - seen)
        seen.update(new)
        queue.extend(by_asset[name] for name in new)
    return queue[1:]


def proposed_files(
    tables: Sequence[MadeTable], read: Collection[str], *, is_closed: bool = False
) -> tuple[dict[str, str], list[Proposal]]:
    """The texts of the files, by their names, and the assets that people should look at.

    Args:
        tables: the assets that the projects write. Without any, the rules are for all assets.
        read: the assets that the projects only read. They have no record, so no entry may match them.
    """
    unusual = managers_elsewhere([table.store for table in tables])
    proposals = _trace_to_exports([Proposal.of(table, unusual, is_closed=is_closed) for table in tables])
    notable = [p for p in proposals if p.personal or p.leaves or p.may_leave]
    sentences = ["[sentences]", 'personal-stays = "Personal columns stay in the organization."']
    rules = [BASE_RULES, PERSONAL_RULE]
    if any(table.external_effect for table in tables):
        rules.append(_EFFECT)
        sentences.append('irreversible = "Somebody has to approve a step that cannot be undone."')
    entries = _entries(notable, {table.asset for table in tables}, read, is_closed=is_closed)
    head = [_POLICY.format(closed=_CLOSED if is_closed else ""), _personal_list(notable, is_closed=is_closed)]
    policy = [*head, _ENTRIES, *entries, "\n".join([*sentences, ""])]
    files = {TAXONOMY_FILE: TAXONOMY_TEMPLATE, RULES_FILE: "".join(rules), POLICY_FILE: "\n".join(policy)}
    return files, notable


def shared_files(
    coalition: str,
    patterns: Iterable[str],
    purpose: str,
    *,
    is_closed: bool = False,
    keep: Sequence[str] = (),
) -> dict[str, str]:
    """The texts of the first rules of a coalition with partners. They cover only the assets with these patterns."""
    listed = f"keep = [{', '.join(map(quote, keep))}]\n" if keep else ""
    entries = (
        f'[[assets]]\npattern = {quote(pattern)}\ndata_class = "outgoing"\n{listed}' for pattern in patterns
    )
    head = _POLICY.format(closed=_CLOSED if is_closed else "").replace('"operations"', quote(purpose))
    head = head.replace("of this project", "of this coalition").replace("`comity init`", "An invitation")
    policy = [head, _personal_list((), is_closed=is_closed), *entries]
    return {
        TAXONOMY_FILE: TAXONOMY_TEMPLATE,
        RULES_FILE: BASE_RULES + PERSONAL_RULE,
        POLICY_FILE: for_coalition("\n".join(policy), coalition),
    }


def _entries(
    notable: Sequence[Proposal], written: Collection[str], read: Collection[str], *, is_closed: bool
) -> list[str]:
    """The entries of the policy: for the notable assets, for later exports, and then for all other assets."""
    if is_closed:
        # Column classes apply globally, and an `internal` entry would shadow the entry of its folder.
        notable = [proposal for proposal in notable if proposal.is_outgoing]
    named, outside = {proposal.table.asset for proposal in notable}, set(read).difference(written)
    cover = _list_folder_paths if is_closed else _covering_paths
    others = [*cover(written, outside)] if written else ["**"]
    prefixes = [
        prefix for prefix in EXPORT_PREFIXES if not any(name.startswith(f"{prefix}/") for name in outside)
    ]
    listed = _listed_keys(notable)
    # If a policy cannot hold all entries, it keeps those that withhold something.
    entries = [p.entry(listed) for p in sorted(notable, key=lambda proposal: not proposal.is_outgoing)]
    if prefixes:
        exports = f"{prefixes[0]}/**"
        entries.append(f"# Later assets below {prefixes[0]}/ leave, too.\n{_entry(exports, 'outgoing')}")
        named.add(exports)
    last = len(entries)
    for path in (path for path in others if path not in named):
        if reason := suggest_export(path) if is_closed else "":
            entries.append(
                f"# Each asset in this folder is probably an export: {reason}.\n{_entry(path, 'outgoing')}"
            )
        else:
            entries.append(_entry(path))
    if len(entries) > ENTRIES_MAX:
        left, kept = len(entries) - ENTRIES_MAX, [entries[last - 1]] if last > ENTRIES_MAX else []
        entries[ENTRIES_MAX - len(kept) :] = [
            *kept,
            f"# {left} more assets have no entry, because a policy cannot hold more.\n",
        ]
    return entries


def additions(policy: Policy, tables: Sequence[MadeTable]) -> tuple[str, str]:
    """The entries that a policy lacks for the tables of a project, and the rule that these entries need.

    A notable asset needs an entry of its own, or one that classes its columns. A wildcard is enough for the others.
    """
    is_closed = bool(policy.closed)
    _, notable = proposed_files(tables, (), is_closed=is_closed)
    proposals = {proposal.table.asset: proposal for proposal in notable}
    paths = [(AssetName.of_id(entry.pattern).path, entry) for entry in policy.entries()]
    named = {path for path, _ in paths}
    wide = [(f"*/{path}", entry) for path, entry in paths if "*" in path]
    entries, added = list[str](), list[Proposal]()
    for table in tables:
        asset, proposal = pattern_spelled(f"*/{table.asset}"), proposals.get(table.asset)
        entry = next((entry for pattern, entry in wide if pattern_matches(pattern, asset)), None)
        if AssetName.of_id(asset).path in named or (
            entry is not None and _wildcard_suffices(entry, proposal)
        ):
            continue
        entries.append(proposal.entry(_WILDCARD_KEYS) if proposal is not None else _entry(table.asset))
        added += [proposal] if proposal is not None else []
    restricted = any(proposal.is_outgoing for proposal in added)
    has_list = any(rule.data_class == "outgoing" and rule.column_classes for rule in policy.assets)
    if restricted and not has_list and not policy.column_classes:
        entries.insert(0, _personal_list(notable, is_closed=is_closed))
    elif lacking := _unlisted(added):
        names = ", ".join(map(quote, lacking))
        below = "column_classes" if policy.column_classes else "column_classes.outgoing"
        entries.insert(0, f"# `personal` below [{below}] needs these names: {names}\n")
    if not restricted:
        return "\n".join(entries), ""
    classes = names_in_rules(policy.rules, "data class")
    of_columns = names_in_rules(policy.rules, "column class")
    ruled = "personal" in of_columns and (not classes or "outgoing" in classes)
    return "\n".join(entries), "" if ruled else PERSONAL_RULE


def _wildcard_suffices(entry: AssetRule, proposal: Proposal | None) -> bool:
    """Whether an entry with a wildcard does for an asset what its own entry would."""
    if proposal is None or entry.columns:
        return True
    if proposal.is_closed:
        return entry.export is not None or not proposal.leaves
    listed = _WILDCARD_KEYS.union(key_in_policy(column.name) for column in entry.column_classes)
    return proposal.is_outgoing and bool(entry.column_classes) and not proposal.named(listed)


def _entry(path: str, data_class: str = "internal") -> str:
    return f'[[assets]]\npattern = {quote(f"*/{path}")}\ndata_class = "{data_class}"\n'


def _list_folder_paths(written: Collection[str], read: Collection[str]) -> Iterator[str]:
    """Yield a pattern for each top-level key prefix and each export folder, without matching an external asset.

    No `internal` pattern lies within another folder's, so changing a folder to `outgoing` covers all of it.
    """
    with_external = {folder for name in read for folder in _list_folders(name)}
    beside_external = {"".join(_list_folders(name)[-1:]) for name in read}
    exports, others = set[str](), set[str]()
    for name in written:
        folders = _list_folders(name)
        free = [f"{folder}**" for folder in folders if folder not in with_external]
        parent = "".join(folders[-1:])
        exports.update([path for path in free if suggest_export(path)][:1])
        if free:
            others.add(free[0])
        elif read:
            others.add(name if parent in beside_external else f"{parent}*")
    yield from sorted(exports)
    yield from sorted(others - exports)
    if not read:
        yield "**"


def _list_folders(asset: str) -> list[str]:
    """Return the key prefixes of an asset, outermost first: `a/` and `a/b/` for `a/b/c`."""
    return list(accumulate(f"{part}/" for part in parts_of(asset)[:-1]))


def _covering_paths(written: Collection[str], read: Collection[str]) -> Iterator[str]:
    """The fewest patterns that match all assets that are made, and none that is only read."""
    if not read:
        yield "**"
        return
    inside: defaultdict[str, tuple[list[str], list[str]]] = defaultdict(lambda: ([], []))
    for assets, place in ((written, 0), (read, 1)):
        for name, *rest in map(parts_of, sorted(assets)):
            if rest:
                inside[name][place].append("/".join(rest))
            elif place == 0:
                yield name
    for name, (written_there, read_there) in inside.items():
        if written_there:
            yield from (f"{name}/{pattern}" for pattern in _covering_paths(written_there, read_there))


def _comment_text(text: str) -> str:
    """A text of a project in one line of a comment."""
    return re.sub(r"[\x00-\x1f\x7f]", " ", text)


def write_missing(folder: Path, files: dict[str, str]) -> list[Path]:
    """Write the files that a folder lacks. A policy that exists stays as it is, with its own rules.

    Raises:
        ConfigError: the folder has rules without a policy, or something cannot be written.
    """
    has_policy = (folder / POLICY_FILE).exists()
    if (folder / RULES_FILE).exists() and not has_policy:
        raise ConfigError(
            f"{folder / RULES_FILE} exists, and no {POLICY_FILE} beside it names it: write one, or move the rules away"
        )
    with translated(folder, "made"):
        folder.mkdir(parents=True, exist_ok=True)
    wanted: Iterable[str] = (TAXONOMY_FILE,) if has_policy else files
    missing = [folder / name for name in wanted if not (folder / name).exists()]
    for path in missing:
        write_file(path, files[path.name].encode(), mode=PUBLIC, replace=False)
    return missing
