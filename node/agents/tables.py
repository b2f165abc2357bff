"""Resolves the table names in an agent's SQL, refuses unusable tables, and builds the steps of `query` and `make`.

Functions of the core.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import read_version
from comity.attestation.evaluation.inherited_classes import labels_of, listing, packed
from comity.node.agents.delegations import Agent
from comity.node.client.agent_schemas import JOB
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import ExtractTableSpec, TableToDescribe
from comity.node.client.step_schemas import (
    ColumnAnnotationSpec,
    InputSpec,
    OutputSpec,
    PermittedOutput,
    SourceManifest,
    StepMeasurement,
    StepRequest,
)
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing_heads
from comity.node.derived_state.assets import asset_id, governance_in, governs, named_here
from comity.node.derived_state.step_responses import obligation_for_bridge
from comity.node.intents.drafting.deciding_coalitions import InputVersion, newest_version
from comity.node.node_dir.data_keys import derived_key, make_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.agent_requests import AgentRequest
from comity.node.store.head_names import filed_as
from comity.node.store.queries import assets_below
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.outcome import Obligation, union
from comity.protocol.decision_inputs.code_reviews import sql_files
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import ORCHESTRATOR, SqlStatement, extract_of, source_of
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, columns_of
from comity.protocol.limits import INPUTS_MAX
from comity.protocol.pooling.records import is_for_questions
from comity.protocol.serialization.identifiers import PRODUCTION, AssetId, member_of, sha256
from comity.protocol.serialization.name_escaping import AssetName, column_as_written, column_spelled
from comity.protocol.serialization.verified import VerifiedRecord

TABLES_MAX: Final = 64
"""Tables of one statement."""
DESCRIBED_BYTES_MAX: Final = 64 * 1_048_576
"""The largest version that `assets` reads for the types of its columns."""
PARQUET: Final = "application/vnd.apache.parquet"


@dataclass(frozen=True, slots=True)
class QueryTable:
    """An asset with the newest version of each of its partitions."""

    asset: str
    versions: dict[str, InputVersion]

    def records(self) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
        """One record of each version, with the core that holds it."""
        return [next(iter(version.records.items())) for version in self.versions.values()]

    def newest(self) -> tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]:
        return max(self.records(), key=lambda pair: pair[1].header.at)

    def cores(self) -> frozenset[CoalitionCore]:
        return frozenset(core for version in self.versions.values() for core in version.records)

    def ids(self) -> list[str]:
        return [version.id.hex() for _, version in self.records()]

    def columns(self) -> list[str]:
        spelled = dict.fromkeys(name for _, record in self.records() for name in record.body.content.columns)
        return list(map(column_as_written, spelled))

    def classes_of(self, columns: Sequence[str]) -> dict[str, list[str]]:
        core, version = self.newest()
        governance, state = governance_in(core), version.header.governance
        entries = (
            *(state.column_classes if state else ()),
            *packed(governance, listing(governance, self.asset)),
        )
        labels = labels_of(governance, entries, map(column_spelled, columns), self.asset)
        return {name: sorted({label[0] for label in labels[column_spelled(name)]}) for name in columns}

    def opened(self) -> ExtractTableSpec:
        """The table as the runner needs it."""
        is_own = self.newest()[1].member == self.newest()[0].identity.member
        by_version: list[tuple[Obligation, ...]] = []
        for core, version in self.records():
            permitted = read_version(version.body, core.holdings.get)
            obligations = permitted.claim.obligations if permitted is not None else ()
            if obligations not in by_version:
                by_version.append(obligations)
        met = [term for term in union(*by_version) if all(term in claimed for claimed in by_version)]
        path = AssetName.of_id(self.asset).path
        terms = list(map(obligation_for_bridge, met))
        groups = [term for term in terms if term.code == "min_group_rows" and "columns" in term.parameters]
        others = [term for term in terms if term not in groups]
        return ExtractTableSpec(self.asset, path, is_own, list(self.versions), others, self.columns(), groups)

    def described(self, permitted: PermittedOutput, realm: str) -> TableToDescribe | None:
        """The table as the runner needs it to find types. Replaced columns are left out: their types change."""
        version = self.newest()[1]
        replacing = [term.parameters for term in permitted.obligations if term.code in REPLACEMENTS]
        if version.body.content.size > DESCRIBED_BYTES_MAX:
            return None
        if any("class" in options for options in replacing):
            return None
        replaced = {name.casefold() for options in replacing for name in columns_of(options)}
        kept = [name for name in permitted.columns if name.casefold() not in replaced]
        newest = QueryTable(self.asset, {version.body.partition: self.versions[version.body.partition]})
        return TableToDescribe(newest.opened(), version.id.hex(), realm, replace(permitted, columns=kept))


def partitions_of(agent: Agent, asset: str) -> list[str]:
    """The partitions of an asset that have a version in the realm of an agent, in any coalition."""
    return _partitions(agent.core, asset, agent.realm)


def _partitions(core: CoalitionCore, asset: str, realm: str) -> list[str]:
    heads = (standing_heads(holder, asset, realm=realm) for holder in core.coalitions)
    return sorted({head.partition for of_core in heads for head in of_core})


def versions_of(agent: Agent, asset: str) -> QueryTable | None:
    """The newest versions of an asset in the realm of an agent; None if there are none."""
    return newest_table(agent.core, asset, agent.realm)


def newest_table(core: CoalitionCore, asset: str, realm: str) -> QueryTable | None:
    cores, keys = list(core.coalitions), _partitions(core, asset, realm)
    versions = {key: version for key in keys if (version := newest_version(cores, asset, key, realm))}
    if "" in versions and len(versions) > 1:
        # The asset has got partitions, or lost them. The newest version says which.
        is_whole = not QueryTable(asset, versions).newest()[1].body.partition
        versions = {key: version for key, version in versions.items() if is_whole == (not key)}
    return QueryTable(asset, versions) if versions else None


def table_of(agent: Agent, asset: str) -> QueryTable:
    """A table that an agent may ask for.

    Raises:
        Refused: `table_unknown`, also if its delegation does not cover the asset; `table_unusable`.
    """
    name, keys = named_here(agent.core, asset), partitions_of(agent, asset) if agent.reads(asset) else []
    if len(keys) > INPUTS_MAX and "" not in keys:
        message = (
            f"{name} cannot be queried because it has more than {INPUTS_MAX:,} partitions, which is the"
            " limit for a permit."
        )
        raise RequestRefusedError(
            "table_unusable",
            message,
            hint=("A pipeline step can combine the partitions into a single table."),
        )
    table = versions_of(agent, asset) if keys else None
    if table is None:
        hint = (
            "Call `assets` to list the available tables. A person can grant access to more with `comity"
            " credential issue --read PATTERN`."
        )
        if agent.covers(asset) and not agent.reads(asset):
            hint = (
                "You can write this asset but not read it. A person can grant read access with `--read"
                " PATTERN`."
            )
        raise RequestRefusedError(
            "table_unknown",
            f"The table {name!r:.120} does not exist, or you are not allowed to query it.",
            404,
            hint,
        )
    require_usable(agent.core, table)
    return table


def require_usable(core: CoalitionCore, table: QueryTable) -> None:
    """Raises: Refused: `table_unusable`: no extract can be made of the table."""
    asset, name = table.asset, named_here(core, table.asset)
    contents = [version.body.content for _, version in table.records()]
    problems = {
        "it is not covered by a policy or is in audit mode": not any(
            governs(core, asset) and not core.read_audit_mode().covers(asset) for core in table.cores()
        ),
        (
            "its coalition uses an older protocol edition that does not support query extracts. Upgrade it"
            " with `comity coalition upgrade`"
        ): any(core.holdings.edition < Edition.THIRD for core in table.cores()),
        "it has no content hash, so its content cannot be verified": any(
            c.bound_by == "nothing" for c in contents
        ),
        "its materialization record does not list any columns": not all(
            content.columns for content in contents
        ),
    }
    if problem := next((words for words, holds in problems.items() if holds), ""):
        raise RequestRefusedError("table_unusable", f"{name} cannot be queried because {problem}.")


def asset_names(agent: Agent) -> list[str]:
    """The assets with versions whose extracts the delegation of an agent covers."""
    names = {
        name.rpartition("\0")[2]
        for core in agent.core.coalitions
        for domain in core.holdings.domains
        for realm in {PRODUCTION, agent.realm}
        for name in assets_below(core.store, filed_as(domain, realm), core.coalition)
    }
    return sorted(name for name in filter(agent.reads, names) if not is_for_questions(name))


def assets_named(agent: Agent, names: Sequence[list[str]]) -> Iterator[tuple[list[str], str]]:
    """Each name in SQL with its asset: `raw.orders` and `"raw/orders"` are both the asset raw/orders."""
    folded = cache(lambda: {name.lower(): name for name in asset_names(agent)})
    for parts in names:
        default = 0
        while default < len(parts) - 1 and parts[default].lower() in ("memory", "main"):
            default += 1
        whole, short = (asset_id(agent.core, "/".join(path)) for path in (parts, parts[default:]))
        is_there = agent.reads(whole) and bool(partitions_of(agent, whole))
        yield parts, whole if is_there else folded().get(whole.lower()) or folded().get(short.lower(), short)


def sql_name(core: CoalitionCore, asset: str) -> str:
    return '"' + named_here(core, asset).replace('"', '""') + '"'


def statement_of(home: NodeDirectory, text: str) -> SqlStatement:
    """A text with its salt. The salt follows from the text and a secret, so a review holds for each later request."""
    make_secret(home)
    return SqlStatement(hmac.digest(derived_key(home, "statement"), text.encode(), "sha256"), text)


def step_of(
    request: AgentRequest, tables: Sequence[QueryTable], context: StepMeasurement | None
) -> StepRequest:
    """A step of a request that reads some tables, without outputs. Its code is the statement."""
    files = sql_files(request.statement) if request.statement is not None else {}
    return StepRequest(
        orchestrator=ORCHESTRATOR,
        run=request.id,
        step="extract",
        job=JOB,
        code=(request.statement.digest() if request.statement is not None else sha256(b"")).hex(),
        outputs=[],
        inputs=[InputSpec(table.asset, key) for table in tables for key in table.versions],
        purpose=request.purpose,
        credential="" if request.tickets else request.credential,
        ticket=request.tickets,
        context=context,
        together=True,
        sources=SourceManifest([{name: digest.hex() for name, digest in files.items()}]) if files else None,
    )


def _with_outputs(step: StepRequest, outputs: list[OutputSpec]) -> StepRequest:
    sources = step.sources and replace(step.sources, assets={output.asset: [0] for output in outputs})
    return replace(step, outputs=outputs, sources=sources)


def extract_step(step: StepRequest, tables: Sequence[QueryTable], member: str) -> StepRequest:
    """The step that asks for the extract of some tables.

    Each extract is made from all tables, so that rules see which data come together. Tables of further coalitions are
    left out of that: otherwise those coalitions would decide on the extract, and learn its name.
    """
    cores = {table.asset: table.cores() for table in tables}
    outputs = [
        OutputSpec(
            extract_of(member, table.asset),
            columns=table.columns(),
            media_type=PARQUET,
            reads=[name for name in cores if cores[name] <= cores[table.asset]],
        )
        for table in tables
    ]
    return _with_outputs(step, outputs)


def result_step(step: StepRequest, asset: str, notes: Sequence[ColumnAnnotationSpec] | None) -> StepRequest:
    """The step that makes an asset of a result. `notes` has each column with its sources, if they are known."""
    columns = [note.name for note in notes] if notes is not None else None
    output = OutputSpec(asset, "", columns, PARQUET, reversible=True, column_notes=list(notes or ()))
    return _with_outputs(replace(step, step="make"), [output])


def asset_to_make(agent: Agent, name: str) -> str:
    """The id of an asset that an agent wants to make.

    Raises:
        Refused: `asset_wrong`: it is no name, is outside of the delegation, or another program makes the asset.
    """
    core = agent.core
    asset = asset_id(core, name)
    try:
        msgspec.convert(asset, AssetId)
    except msgspec.ValidationError:
        raise RequestRefusedError(
            "asset_wrong", f"Invalid asset name {name!r:.80}. Use a name such as drafts/by_age.", 422
        ) from None
    if source_of(asset) or member_of(asset) != core.identity.member or not agent.covers(asset):
        raise RequestRefusedError(
            "asset_wrong",
            f"You are not allowed to write {name!r:.80}.",
            403,
            "Call `assets` to see which assets you can write.",
        )
    if (table := versions_of(agent, asset)) is None:
        return asset
    for holder, version in table.records():
        intent = holder.holdings.get(version.body.intent, Intent)
        if intent is None or intent.body.run.orchestrator != ORCHESTRATOR:
            raise RequestRefusedError(
                "asset_wrong", f"{name} is materialized by another program.", 409, "Choose a different name."
            )
    return asset
