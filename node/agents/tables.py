"""Resolves the table names in an AI agent's SQL, rejects unusable tables, and builds the steps to run the SQL.

The steps are for the agent's `query` tool, which returns rows, and its `make` tool, which materializes an asset. Call
these functions on the node's worker thread.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from typing import Final

import msgspec

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.inherited_classes import (
    get_column_labels,
    get_listed_column_classes,
    pack_column_classes,
)
from comity.attestation.state_machines.releases import find_copy_record_id
from comity.node.agents.delegations import Agent
from comity.node.agents.upstream_classes import collect_upstream_classes
from comity.node.client.agent_schemas import JOB
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import DatabaseVersion, ExtractTableSpec, TableToDescribe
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
from comity.node.core.heads import list_effective_heads
from comity.node.core.partner_listings import index_share_terms
from comity.node.derived_state.assets import (
    format_local_asset_name,
    is_asset_governed,
    require_governance,
    resolve_asset_id,
)
from comity.node.derived_state.relations import find_dataset_location, find_version_relation
from comity.node.derived_state.step_responses import convert_obligation_for_step
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.intents.drafting.deciding_coalitions import InputVersion, find_latest_input_version
from comity.node.node_dir.data_keys import derive_data_key, ensure_data_secret
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.agent_requests import AgentRequest
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_domain_assets
from comity.protocol.bodies.engine_media_types import is_postgresql_table
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.bodies.outcome import Obligation, merge_reasons
from comity.protocol.decision_inputs.code_reviews import build_sql_file_list
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import (
    ORCHESTRATOR,
    SqlStatement,
    build_extract_id,
    get_extract_source,
)
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, resolve_obligation_columns
from comity.protocol.limits import INPUTS_MAX
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.identifiers import PRODUCTION, AssetId, get_member_id, sha256
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

TABLES_MAX: Final = 64
"""The maximum number of tables in one SQL statement."""
DESCRIBED_BYTES_MAX: Final = 64 * 1_048_576
"""The size of the largest version that the `assets` tool reads to determine column types."""
DESCRIBED_ROWS_MAX: Final = 1_000_000
PARQUET: Final = "application/vnd.apache.parquet"


@dataclass(frozen=True, slots=True)
class QueryTable:
    """An asset that an agent can refer to in SQL, with the latest version of each of its partitions."""

    asset: str
    versions: dict[str, InputVersion]

    def list_records(self) -> list[tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]]:
        """Return one materialization record for each partition, paired with the coalition that has the record."""
        return [next(iter(version.records.items())) for version in self.versions.values()]

    def get_latest_record(self) -> tuple[CoalitionCore, VerifiedRecord[MaterializationRecord]]:
        return max(self.list_records(), key=lambda pair: pair[1].header.at)

    def get_coalition_cores(self) -> frozenset[CoalitionCore]:
        return frozenset(core for version in self.versions.values() for core in version.records)

    def list_version_ids(self) -> list[str]:
        return [version.id.hex() for _, version in self.list_records()]

    def list_columns(self) -> list[str]:
        recorded_columns = dict.fromkeys(
            name for _, record in self.list_records() for name in record.body.content.columns
        )
        return list(map(unescape_column_name, recorded_columns))

    def get_column_classes(self, columns: Sequence[str]) -> dict[str, list[str]]:
        core, version = self.get_latest_record()
        governance = require_governance(core)
        state = version.header.governance
        entries = (
            *(state.column_classes if state else ()),
            *pack_column_classes(governance, get_listed_column_classes(governance, self.asset)),
        )
        labels = get_column_labels(governance, entries, map(escape_column_name, columns), self.asset)
        return {name: sorted({label[0] for label in labels[escape_column_name(name)]}) for name in columns}

    def to_runner_table(self) -> ExtractTableSpec:
        """Convert the table to the description that the query runner process needs in order to open it."""
        is_own = self.get_latest_record()[1].member == self.get_latest_record()[0].identity.member
        by_version: list[tuple[Obligation, ...]] = []
        for core, version in self.list_records():
            permitted = find_permitted_partition(version.body, core.record_set.get)
            obligations = permitted.claim.obligations if permitted is not None else ()
            if obligations not in by_version:
                by_version.append(obligations)
        common_obligations = [
            term for term in merge_reasons(*by_version) if all(term in claimed for claimed in by_version)
        ]
        path = AssetName.from_id(self.asset).path
        terms = list(map(convert_obligation_for_step, common_obligations))
        classes = collect_upstream_classes(self.asset, self.versions.values())
        stored = {
            version.body.partition: _describe_database_version(core, version)
            for core, version in (self.list_records() if is_own else ())
        }
        return ExtractTableSpec(
            self.asset,
            path,
            is_own,
            list(self.versions),
            terms,
            self.list_columns(),
            upstream_classes=classes,
            database_versions=stored,
        )

    def build_type_lookup(self, permitted: PermittedOutput, realm: str) -> TableToDescribe | None:
        """Build a request for this table's column types, to send to the subprocess that runs queries.

        The request omits any column whose values an obligation replaces, for example by masking, because replacing the
        values changes the column's type.

        Returns `None` if the table's latest version is too large, or if an obligation replaces a whole class of
        columns.
        """
        version = self.get_latest_record()[1]
        replacement_options = [term.parameters for term in permitted.obligations if term.code in REPLACEMENTS]
        content = version.body.content
        if content.size > DESCRIBED_BYTES_MAX:
            return None
        # The size of a version that was hashed in its database says nothing about the size of its table.
        if is_postgresql_table(content.media_type) and content.rows > DESCRIBED_ROWS_MAX:
            return None
        if any("class" in options for options in replacement_options):
            return None
        replaced = {
            name.casefold() for options in replacement_options for name in resolve_obligation_columns(options)
        }
        unchanged_columns = [name for name in permitted.columns if name.casefold() not in replaced]
        newest = QueryTable(self.asset, {version.body.partition: self.versions[version.body.partition]})
        return TableToDescribe(
            newest.to_runner_table(), version.id.hex(), realm, replace(permitted, columns=unchanged_columns)
        )


def _describe_database_version(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> DatabaseVersion:
    body = version.body
    relation = find_version_relation(core, version)
    name = ""
    if relation is not None:
        name = relation.name if relation.adapter == "postgres" else ""
    elif dataset := find_dataset_location(core, version.header.realm, body.asset, body.partition):
        name = dataset.name if dataset.namespace.startswith("postgres://") else ""
    return DatabaseVersion(body.content.media_type, body.content.rows, name)


def list_agent_partitions(agent: Agent, asset: str) -> list[str]:
    """Return the partitions of an asset that have a version in the agent's environment, in any coalition."""
    return _list_partitions(agent.core, asset, agent.realm)


def _list_partitions(core: CoalitionCore, asset: str, realm: str) -> list[str]:
    heads = (list_effective_heads(coalition_core, asset, realm=realm) for coalition_core in core.coalitions)
    return sorted({head.partition for core_heads in heads for head in core_heads})


def find_agent_table(agent: Agent, asset: str) -> QueryTable | None:
    """Return an asset's latest versions in the agent's environment, or `None` if it has no versions there."""
    return find_latest_table(agent.core, asset, agent.realm)


def find_latest_table(core: CoalitionCore, asset: str, realm: str) -> QueryTable | None:
    cores = list(core.coalitions)
    keys = _list_partitions(core, asset, realm)
    versions = {
        key: version for key in keys if (version := find_latest_input_version(cores, asset, key, realm))
    }
    if "" in versions and len(versions) > 1:
        # The asset has switched between partitioned and unpartitioned. Its latest version shows which it is now.
        is_unpartitioned = not QueryTable(asset, versions).get_latest_record()[1].body.partition
        versions = {key: version for key, version in versions.items() if is_unpartitioned == (not key)}
    return QueryTable(asset, versions) if versions else None


def require_queryable_table(agent: Agent, asset: str) -> QueryTable:
    """Return the latest versions of an asset, after checking that the agent may query it.

    Raises:
        `RequestRefusedError`: with the code `table_unknown` if the asset does not exist or the agent's credential does
            not cover it, or `table_unusable` if it cannot be queried.
    """
    name = format_local_asset_name(agent.core, asset)
    keys = list_agent_partitions(agent, asset) if agent.can_read(asset) else []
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
    table = find_agent_table(agent, asset) if keys else None
    if table is None:
        hint = (
            "Call `assets` to list the available tables. A person can grant access to more with `comity"
            " credential issue --read PATTERN`."
        )
        if agent.covers(asset) and not agent.can_read(asset):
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
    require_extractable_table(agent.core, table)
    return table


def require_extractable_table(core: CoalitionCore, table: QueryTable) -> None:
    """Check that an extract can be created from the table, so that an agent can query it.

    Raises:
        `RequestRefusedError`: with the code `table_unusable` if no extract can be created.
    """
    asset = table.asset
    name = format_local_asset_name(core, table.asset)
    contents = [version.body.content for _, version in table.list_records()]
    problems = {
        "it is in audit mode, or no entry in the policy matches its name": not any(
            is_asset_governed(core, asset) and not core.read_audit_mode().covers(asset)
            for core in table.get_coalition_cores()
        ),
        (
            "its coalition uses an older protocol edition that does not support query extracts. Upgrade it"
            " with `comity coalition upgrade`"
        ): any(core.record_set.edition < Edition.THIRD for core in table.get_coalition_cores()),
        (
            "a partner shares it through its node, and agents can't download shared tables. Materialize a copy with a"
            " pipeline step, and query that copy"
        ): _is_only_downloadable(core, table),
        "it has no content hash, so its content cannot be verified": any(
            c.bound_by == "nothing" for c in contents
        ),
        "its materialization record does not list any columns": not all(
            content.columns for content in contents
        ),
    }
    if problem := next((message for message, applies in problems.items() if applies), ""):
        raise RequestRefusedError("table_unusable", f"{name} cannot be queried because {problem}.")


def _is_only_downloadable(core: CoalitionCore, table: QueryTable) -> bool:
    """Check whether a partner shares a table through its node, and hasn't also copied it to an exchange."""
    if table.asset not in index_share_terms(other.partner_shares for other in core.coalitions):
        return False
    member = core.identity.member
    return not all(
        any(
            find_copy_record_id(holder.record_set, record, member, in_exchange=True)
            for holder, record in list_records_across_coalitions(*version)
        )
        for version in table.list_records()
    )


def list_readable_assets(agent: Agent) -> list[str]:
    """Return the assets that have at least one version and that the agent's credential allows it to query."""
    names = {
        name.rpartition("\0")[2]
        for core in agent.core.coalitions
        for domain in core.record_set.domains
        for realm in {PRODUCTION, agent.realm}
        for name in iter_domain_assets(core.store, build_head_name(domain, realm), core.coalition)
    }
    return sorted(name for name in filter(agent.can_read, names) if not is_pooled_query_pattern(name))


def resolve_sql_table_names(agent: Agent, names: Sequence[list[str]]) -> Iterator[tuple[list[str], str]]:
    """Yield each table name from a SQL statement together with the asset that it refers to.

    For example, `raw.orders` and `"raw/orders"` both refer to the asset `raw/orders`.
    """
    assets_by_lowercase = cache(lambda: {name.lower(): name for name in list_readable_assets(agent)})
    for parts in names:
        default = 0
        while default < len(parts) - 1 and parts[default].lower() in ("memory", "main"):
            default += 1
        full_id, short_id = (
            resolve_asset_id(agent.core, "/".join(path)) for path in (parts, parts[default:])
        )
        exists = agent.can_read(full_id) and bool(list_agent_partitions(agent, full_id))
        yield (
            parts,
            full_id
            if exists
            else assets_by_lowercase().get(full_id.lower())
            or assets_by_lowercase().get(short_id.lower(), short_id),
        )


def format_sql_table_name(core: CoalitionCore, asset: str) -> str:
    return '"' + format_local_asset_name(core, asset).replace('"', '""') + '"'


def build_salted_statement(home: NodeDirectory, text: str) -> SqlStatement:
    """Return a SQL statement together with the salt that is used to hash it.

    The salt is derived from the SQL text and a secret, so the same text always has the same hash. A code review of the
    statement therefore also applies to later requests with the same text.
    """
    ensure_data_secret(home)
    return SqlStatement(hmac.digest(derive_data_key(home, "statement"), text.encode(), "sha256"), text)


def build_base_step(
    request: AgentRequest, tables: Sequence[QueryTable], context: StepMeasurement | None
) -> StepRequest:
    """Build the step that represents an agent's request, with `tables` as its inputs and no outputs yet.

    The request's SQL statement serves as the step's code.
    """
    files = build_sql_file_list(request.statement) if request.statement is not None else {}
    return StepRequest(
        orchestrator=ORCHESTRATOR,
        run=request.id,
        step="extract",
        job=JOB,
        code=(request.statement.compute_digest() if request.statement is not None else sha256(b"")).hex(),
        outputs=[],
        inputs=[InputSpec(table.asset, key) for table in tables for key in table.versions],
        purpose=request.purpose,
        credential="" if request.tickets else request.credential,
        ticket=request.tickets,
        context=context,
        together=True,
        sources=SourceManifest([{name: digest.hex() for name, digest in files.items()}]) if files else None,
    )


def _replace_step_outputs(step: StepRequest, outputs: list[OutputSpec]) -> StepRequest:
    sources = step.sources and replace(step.sources, assets={output.asset: [0] for output in outputs})
    return replace(step, outputs=outputs, sources=sources)


def build_extract_step(step: StepRequest, tables: Sequence[QueryTable], member: str) -> StepRequest:
    """Return a copy of `step` whose outputs are the extracts of `tables`, one extract per table.

    Each extract lists all of the tables as its inputs, so that rules can see which data is being combined.

    There is one exception: the extract of table A doesn't list table B if B is in a coalition that A is not in. Listing
    B would make that coalition vote on A's extract, and so learn the extract's name.
    """
    cores = {table.asset: table.get_coalition_cores() for table in tables}
    outputs = [
        OutputSpec(
            build_extract_id(member, table.asset),
            columns=table.list_columns(),
            media_type=PARQUET,
            reads=[name for name in cores if cores[name] <= cores[table.asset]],
        )
        for table in tables
    ]
    return _replace_step_outputs(step, outputs)


def build_result_step(
    step: StepRequest, asset: str, notes: Sequence[ColumnAnnotationSpec] | None
) -> StepRequest:
    """Return a copy of `step` that materializes a query's result as `asset`.

    The `notes` argument lists each result column and the input columns that it is derived from. It is `None` if the
    result's columns are unknown.
    """
    columns = [note.name for note in notes] if notes is not None else None
    output = OutputSpec(asset, "", columns, PARQUET, reversible=True, column_notes=list(notes or ()))
    return _replace_step_outputs(replace(step, step="make"), [output])


def resolve_writable_asset(agent: Agent, name: str) -> str:
    """Return the full ID of the asset that an agent wants to materialize, after checking that it may write the asset.

    Raises:
        `RequestRefusedError`: with the code `asset_wrong` if the name is invalid, the agent's credential does not cover
            it, or another program materializes the asset.
    """
    core = agent.core
    asset = resolve_asset_id(core, name)
    try:
        msgspec.convert(asset, AssetId)
    except msgspec.ValidationError:
        raise RequestRefusedError(
            "asset_wrong", f"Invalid asset name {name!r:.80}. Use a name such as drafts/by_age.", 422
        ) from None
    if get_extract_source(asset) or get_member_id(asset) != core.identity.member or not agent.covers(asset):
        raise RequestRefusedError(
            "asset_wrong",
            f"You are not allowed to write {name!r:.80}.",
            403,
            "Call `assets` to see which assets you can write.",
        )
    if (table := find_agent_table(agent, asset)) is None:
        return asset
    for coalition_core, version in table.list_records():
        intent = coalition_core.record_set.get(version.body.intent, Intent)
        if intent is None or intent.body.run.orchestrator != ORCHESTRATOR:
            raise RequestRefusedError(
                "asset_wrong", f"{name} is materialized by another program.", 409, "Choose a different name."
            )
    return asset
