"""Writes the first rules of an organization: from the tables that its Dagster projects make, or in general.

The rules are proposals. Each entry has a comment that says why it is there, so that people can correct it.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.attestation.policy.lint import names_in_rules
from comity.node.client.local_node import POLICY_FILE
from comity.node.client.problems import first_of
from comity.node.coalition.governance_files import TAXONOMY_TEMPLATE
from comity.node.coalition.personal_names import personal_columns
from comity.node.home.owner_files import PUBLIC, translated, write_file
from comity.protocol.errors import ConfigError
from comity.protocol.governance import Policy
from comity.protocol.identifiers import pattern_matches
from comity.protocol.spelling import pattern_spelled
from comity.protocol.toml_values import quote

RULES_FILE: Final = "policy.cedar"
TAXONOMY_FILE: Final = "taxonomy.toml"
ENTRIES_MAX: Final = 1_000
"""A policy has at most 1,024 entries."""

_LEAVING: Final = re.compile(
    r"(^|[^a-z])(exports?|exported|outbound|outgoing|released|s?ftp|reverse_?etl|open_?data|anonymi[sz]ed|deidentified"
    r"|(for|to)_partners?|partner_(drop|exports?|extracts?|feeds?|reports?|shares?)|weitergabe|anonymisiert)([^a-z]|$)"
)
"""Names of assets, groups and stores that say that others get the data."""
_ELSEWHERE: Final = re.compile(
    r"S3|GCS|ADLS|Azure|BigQuery|Databricks|Redshift|Snowflake|Sheets|Http|(?<!file)://"
)
"""Classes and places of IO managers that write to another service."""

_BARE: Final = re.compile(r"[A-Za-z0-9_-]+")
"""Keys that TOML takes without quotes."""

_POLICY: Final = """\
# The data of this project, and who may get which part. `comity init` proposed this file: read it, and correct it.
# docs/rules.md of Comity has twenty rules with examples. To check the files: comity policy lint policy.toml
name = "main"
rules = "policy.cedar"

# The purpose of steps that name no other.
[[purposes]]
name = "operations"

# The first entry whose pattern matches an asset applies to it. `internal` data stay in the organization, and `outgoing`
# data leave it.
"""
_BASE: Final = """\
// Rules of the policy in policy.toml. If no permit applies, everything is refused.
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);

// Personal columns stay in the organization. policy.toml says which columns, and which assets leave.
"""
_PERSONAL: Final = """\
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
_EFFECT: Final = """
// A message or a payment cannot be taken back, so somebody has to approve the step first.
@id("irreversible") @mode("defer") @reason("cannot_be_taken_back") @needs("approval(class=data-protection-officer)")
forbid(principal, action == Action::"materialize", resource is Asset)
when { context.external_effect } unless { context.approvals.contains("data-protection-officer") };
"""


class MadeTable(msgspec.Struct, frozen=True):
    """An asset that a project makes, as `comity.dagster_bridge.projects.tables` describes it."""

    asset: str
    group: str
    columns: tuple[str, ...]
    mentioned: tuple[str, ...]
    published: bool
    external_effect: bool
    store: tuple[str, ...]
    parents: tuple[str, ...] = ()

    def leaves(self) -> str:
        """Why others probably get the data; empty if nothing says so."""
        if self.published:
            return "its IO manager copies it for partners"
        places = {"its name": self.asset, "its group": self.group}
        if self.store:
            places[f"its IO manager {self.store[0]}"] = re.sub(
                r"([a-z])([A-Z])", r"\1_\2", " ".join(self.store)
            )
        found = ((where, _LEAVING.search(text.lower())) for where, text in places.items())
        return next((f"the word {match[2]} in {where}" for where, match in found if match), "")

    def is_elsewhere(self) -> bool:
        """Whether it is kept by a service, where others might read it."""
        return _ELSEWHERE.search(" ".join(self.store[1:])) is not None


@dataclass(frozen=True, slots=True)
class Proposal:
    """The proposal for one asset.

    Attributes:
        personal: the columns that look personal, each with what it seems to hold.
        leaves: why others probably get the data; empty if they stay.
        may_leave: why others could get the data, if nothing clearer says so. The rules do not depend on it.
        known: whether all columns are known, so that its entry can list them.
        follows: if it leaves and lists no columns: the personal columns that may reach it, each with its first asset.
        reaches: the assets that leave, list no columns, and may get personal columns that begin in this asset.
    """

    table: MadeTable
    personal: dict[str, str]
    leaves: str
    may_leave: str
    known: bool
    follows: dict[str, str] = field(default_factory=dict[str, str])
    reaches: tuple[str, ...] = ()

    @classmethod
    def of(cls, table: MadeTable, usual: Collection[str]) -> Proposal:
        """The proposal for an asset. `usual` are the IO managers that keep most of the project's assets."""
        personal, leaves = personal_columns(table.asset, table.columns or table.mentioned), table.leaves()
        elsewhere = not leaves and table.is_elsewhere() and table.store[0] not in usual
        may_leave = f"its IO manager {table.store[0]} writes to another service" if elsewhere else ""
        return cls(table, personal, leaves, may_leave, bool(table.columns))

    @property
    def is_outgoing(self) -> bool:
        """Whether the rules treat it as data that leave. They need a column to keep."""
        return bool(self.leaves) and not (self.known and len(self.personal) == len(self.table.columns))

    @property
    def can_list(self) -> bool:
        """Whether its entry can give a column the class `personal`. An entry has to list all columns for that."""
        return self.known and bool(self.personal)

    @property
    def is_restricted(self) -> bool:
        """Whether the rules leave columns out of it."""
        return self.is_outgoing and (self.can_list or bool(self.follows))

    def value(self) -> dict[str, Any]:
        """The proposal as a JSON value."""
        return {
            "asset": self.table.asset,
            "leaves": self.leaves or (f"perhaps: {self.may_leave}" if self.may_leave else ""),
            "personal": self.personal,
            "columns_known": self.known,
            "withheld": list(self.follows or self.personal) if self.is_restricted else [],
        }

    def entry(self) -> str:
        """Its entry in the policy."""
        return "\n".join([*self._why(), *self._classes(), ""])

    def _why(self) -> Iterator[str]:
        if self.leaves:
            yield f"# It probably leaves the organization: {_plain(self.leaves)}."
        if self.may_leave:
            yield f'# Perhaps it leaves the organization: {_plain(self.may_leave)}. If so, write "outgoing".'
        for column, asset in self.follows.items():
            yield f"# It is written without {_plain(column)}, which is personal in {_plain(asset)}."
        if self.follows:
            yield "# Its step has to return a table for that. A column that Python code renames loses its class."
        if self.reaches:
            yield f"# Its personal columns may reach {_plain(first_of(self.reaches))}, and so leave the organization."
        if self.known:
            if self.leaves and not self.is_outgoing:
                yield "# All of its columns look personal, so nothing would be left of it. Say who may get it."
            return
        unclassed = {column: what for column, what in self.personal.items() if column not in self.follows}
        for column, what in unclassed.items():
            yield f"# Its code names {_plain(column)}, which looks like {what}."
        if unclassed or (self.leaves and not self.follows):
            yield "# Its columns are not known here. A class follows a column, so give it in the first asset"
            yield '# with the column. List all columns there, as in columns = { email = "personal", id = "plain" }.'

    def _classes(self) -> Iterator[str]:
        yield "[[assets]]"
        yield f"pattern = {quote(f'*/{self.table.asset}')}"
        yield f'data_class = "{"outgoing" if self.is_outgoing else "internal"}"'
        if self.can_list:
            yield from self._columns()

    def _columns(self) -> Iterator[str]:
        """All columns with their classes. They are a comment if no rule needs them, so new columns are written."""
        off = "" if self.is_outgoing or self.reaches else "# "
        yield "# All of its columns, in their order. Another column is written only if its definition declares it."
        if off:
            yield "# No rule needs them yet. To use them, remove the first # of these lines."
        yield f"{off}[assets.columns]"
        for column in self.table.columns:
            what = self.personal.get(column)
            name = column if _BARE.fullmatch(column) else quote(column)
            yield f"{off}{name} = " + (f'"personal"  # looks like {what}' if what else '"plain"')


def _followed(proposals: Sequence[Proposal]) -> list[Proposal]:
    """The proposals, with the personal columns followed from their first assets to those that leave."""
    by_asset = {each.table.asset: each for each in proposals}
    follows, reaches = dict[str, dict[str, str]](), defaultdict[str, list[str]](list)
    for export in (each for each in proposals if each.is_outgoing and not each.can_list):
        found = follows[export.table.asset] = {}
        for source in (each for each in _above(export, by_asset) if each.personal):
            classed = {name for each in _above(source, by_asset) if each.known for name in each.personal}
            if first := [name for name in source.personal if name not in classed]:
                reaches[source.table.asset].append(export.table.asset)
                found |= dict.fromkeys(first if source.known else (), source.table.asset)
    return [
        replace(each, follows=follows.get(asset, {}), reaches=tuple(reaches[asset]))
        for asset, each in by_asset.items()
    ]


def _above(proposal: Proposal, by_asset: Mapping[str, Proposal]) -> list[Proposal]:
    """The assets of the project that an asset is made from, over any number of steps."""
    found, seen = [proposal], {proposal.table.asset}
    for each in found:
        new = sorted(by_asset.keys() & set(each.table.parents) - seen)
        seen.update(new)
        found.extend(by_asset[name] for name in new)
    return found[1:]


def proposed_files(
    tables: Sequence[MadeTable], read: Collection[str]
) -> tuple[dict[str, str], list[Proposal]]:
    """The texts of the files, by their names, and the assets that people should look at.

    Args:
        tables: what the projects make. Without any, the rules are for all assets.
        read: the assets that the projects only read. They have no record, so no entry may match them.
    """
    stores = Counter(table.store[0] for table in tables if table.store)
    usual = {store for store, count in stores.items() if 2 * count > len(tables)}
    proposals = _followed([Proposal.of(table, usual) for table in tables])
    notable = [each for each in proposals if each.personal or each.leaves or each.may_leave]
    sentences = ["[sentences]"]
    rules = [_BASE]
    if any(each.is_restricted for each in proposals):
        rules.append(_PERSONAL)
        sentences.append('personal-stays = "Personal columns stay in the organization."')
    else:
        # It would have no effect, and the lint would warn of it.
        rules.append(
            "// To use this rule, write `personal` for a column, and `outgoing` for an asset that it may reach:\n"
        )
        rules += [f"// {line}\n" for line in _PERSONAL.splitlines()]
    if any(table.external_effect for table in tables):
        rules.append(_EFFECT)
        sentences.append('irreversible = "Somebody has to approve what cannot be taken back."')
    policy = [_POLICY, *_entries(notable, {table.asset for table in tables}, read)]
    policy += ["\n".join([*sentences, ""])] if len(sentences) > 1 else []
    files = {TAXONOMY_FILE: TAXONOMY_TEMPLATE, RULES_FILE: "".join(rules), POLICY_FILE: "\n".join(policy)}
    return files, notable


def _entries(notable: Sequence[Proposal], made: Collection[str], read: Collection[str]) -> list[str]:
    """The entries of the policy: for the notable assets, and then for all others that are made."""
    named = {each.table.asset for each in notable}
    others = [*_covering(made, set(read).difference(made))] if made else ["**"]
    entries = [each.entry() for each in notable]
    entries += [_internal(each) for each in others if each not in named]
    if len(entries) > ENTRIES_MAX:
        left = len(entries) - ENTRIES_MAX
        entries[ENTRIES_MAX:] = [f"# {left} more assets have no entry, because a policy cannot hold more.\n"]
    return entries


def additions(policy: Policy, tables: Sequence[MadeTable]) -> tuple[str, str]:
    """The entries that a policy lacks for the tables of a project, and the rule that these entries need.

    A notable asset needs an entry of its own, or one that lists columns. A wildcard is enough for the others.
    """
    _, notable = proposed_files(tables, ())
    proposals = {each.table.asset: each for each in notable}
    paths = [(each.pattern.partition("/")[2], each) for each in policy.assets]
    named = {path for path, _ in paths}
    wide = [(f"*/{path}", bool(entry.columns)) for path, entry in paths if "*" in path]
    entries: list[str] = []
    restricted = any(entry.data_class == "outgoing" for entry in policy.assets) and any(
        each.column_class == "personal" for entry in policy.assets for each in entry.columns
    )
    for table in tables:
        asset = pattern_spelled(f"*/{table.asset}")
        proposal = proposals.get(table.asset)
        if asset.partition("/")[2] in named:
            continue
        lists_columns = next((columns for pattern, columns in wide if pattern_matches(pattern, asset)), None)
        if lists_columns or (lists_columns is not None and proposal is None):
            continue
        entries.append(proposal.entry() if proposal is not None else _internal(table.asset))
        restricted |= proposal is not None and proposal.is_restricted
    classes = names_in_rules(policy.rules, "data class") if restricted else frozenset[str]()
    ruled = not restricted or (
        "personal" in names_in_rules(policy.rules, "column class") and (not classes or "outgoing" in classes)
    )
    return "\n".join(entries), "" if ruled else _PERSONAL


def _internal(path: str) -> str:
    return f'[[assets]]\npattern = {quote(f"*/{path}")}\ndata_class = "internal"\n'


def _covering(made: Collection[str], read: Collection[str]) -> Iterator[str]:
    """The fewest patterns that match all assets that are made, and none that is only read."""
    if not read:
        yield "**"
        return
    inside: defaultdict[str, tuple[list[str], list[str]]] = defaultdict(lambda: ([], []))
    for assets, place in ((made, 0), (read, 1)):
        for name, slash, rest in (each.partition("/") for each in sorted(assets)):
            if slash:
                inside[name][place].append(rest)
            elif place == 0:
                yield name
    for name, (made_there, read_there) in inside.items():
        if made_there:
            yield from (f"{name}/{each}" for each in _covering(made_there, read_there))


def _plain(text: str) -> str:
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
