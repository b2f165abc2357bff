"""The requester's side of a pooled query, which implements `comity.pool` and `comity pool`.

It sends the query to the sites, waits for their responses, and combines the responses in a governed step.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from comity.node.client import (
    CodedReason,
    InputSpec,
    NodeClient,
    NodeError,
    OutputSpec,
    ReadRequest,
    StepRequest,
    pool_client,
)
from comity.node.client.connections import resolve_outage_wait
from comity.node.client.pool_schemas import (
    CollectRequest,
    CollectResponse,
    OfferedTable,
    PooledQueryEntry,
    PooledQueryRequest,
    PooledResultRequest,
)
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.exchange.sealing import parse_sealed_header
from comity.protocol.pooling.aggregates import PADDED_SIZE, PooledQueryError, SiteResponse
from comity.protocol.pooling.display_tables import format_data_cut_dates, iter_data_cut_notes
from comity.protocol.pooling.files import POOLED_STORED_BYTES_MAX, AggregatesFile, PooledProof
from comity.protocol.pooling.merging import pool_responses
from comity.protocol.pooling.records import ORCHESTRATOR, POOLED_RESULT_MEDIA_TYPE
from comity.protocol.pooling.response_validation import decode_site_response, require_poolable_response
from comity.steps.evidence.measurement import get_process_distributions, measure_code, measure_context
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.errors import (
    ReadRefused,
    StepDeferred,
    StepRefused,
    WriteRefused,
    translate_node_error,
    translate_store_errors,
)
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.governed_assets import fetch_governed_assets
from comity.steps.node_access.launch_tickets import resolve_requester
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.pooling import recording
from comity.steps.pooling.compiler import CompiledPooledQuery, compile_pooled_query
from comity.steps.pooling.result_table import ResultTable, build_result_table, require_evaluable_expressions
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.duckdb_types import quote_identifier
from comity.steps.tables.formats import as_sentence

if TYPE_CHECKING:
    import pandas as pd

    from comity.steps.lifecycle.default_store import StoreOrPath
    from comity.steps.storage.store import Store

SITE_WORK_S_MAX: Final = 3_600.0
"""The maximum time to wait for a site that reports that it is running the query. A site's first query also has to load
its table.
"""
POLL_INTERVAL_S: Final = 1.0
"""The interval between requests to a site that is waiting or offline."""
DECISION_WAIT_S: Final = 20.0
"""The minimum time to wait for a decision on the step that combines the responses."""
CONFLICT_RETRIES_MAX: Final = 8
"""The maximum number of retries after a conflict with another process that is pooling the same query. Only one process
at a time can record the next version of the result.
"""
_CONFLICT_CAUSES: Final = ("slot_taken", "permit_used", "permit_of_another_run")
SITE_STATE_MESSAGES: Final = {
    "answered": "has responded",
    "working": "is running the query",
    "waits": "is waiting",
    "declined": "has declined",
    "offline": "is offline",
}

SiteStateCallback: TypeAlias = Callable[[str, CollectResponse], None]
log = logging.getLogger("comity")


@dataclass(frozen=True, slots=True)
class PoolOptions:
    """A pooled query's SQL and the options passed to `pool`.

    Attributes:
        table: the governed asset to store the result in, and that asset's store.
        notes: additional notes to attach to the result.
    """

    sql: str
    sites: Sequence[str] = ()
    partial: bool = False
    by_site: bool = False
    purpose: str = ""
    credential: str = ""
    wait_max_s: float = 0.0
    with_proof: bool = False
    table: tuple[AssetPartition, Store] | None = None
    run: str = ""
    notes: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class PoolResult:
    """The result of a pooled query, together with each site's response.

    Attributes:
        version: the version ID of the pooled aggregates.
        table_version: the version ID of the governed asset that stores the result, if one was requested.
    """

    question: PooledQueryEntry
    sites: Mapping[str, CollectResponse]
    result: ResultTable
    version: str
    table_version: str
    proof: PooledProof | None

    @property
    def cuts(self) -> dict[str, int]:
        """The time of each responding site's data cut, or 0 for a site that has no data cut."""
        return {site: response.cut for site, response in self.sites.items() if response.state == "answered"}

    @property
    def cut_dates(self) -> dict[str, str | None]:
        return format_data_cut_dates(self.cuts)


def pool(  # noqa: PLR0913  # every option has a default and is keyword-only
    sql: str = "",
    *,
    describe: str = "",
    by: str = "",
    columns: Sequence[str] = (),
    sites: Sequence[str] = (),
    partial: bool = False,
    by_site: bool = False,
    asset: str = "",
    store: StoreOrPath | None = None,
    proof: Path | str | None = None,
    purpose: str = "",
    wait_max_s: float = 0.0,
    coalition: str = "",
    home: Path | str | None = None,
    credential: str = "",
) -> pd.DataFrame:
    """Send a query to every site that offers a table, and return the pooled result as a DataFrame.

    ```python
    wards = comity.pool("SELECT ward, count(*) AS visits, avg(days) FROM visits GROUP BY ALL")
    table_one = comity.pool(describe="visits", by="sex")
    ```

    The DataFrame's `attrs` contain `question` (the query's ID), `version` (the ID of the pooled result), `sites`,
    `notes`, and `cuts` (the date of each site's data cut, or None if the site has no data cut).

    Args:
        sql: A single SELECT statement on one table. Prefix it with DESCRIBE to get descriptive statistics (a Table 1).
        describe: The table to generate a Table 1 for, instead of running `sql`. The result has one row per statistic.
        by: The key column to group a Table 1 by.
        columns: The columns to include in a Table 1. Defaults to all columns. A column is omitted if any of the queried
            sites doesn't offer it.
        sites: The members to query. Defaults to all members that offer the table.
        partial: Whether to continue without the sites that don't respond. If a site is missing, no aggregate is exact.
        by_site: Whether to also include rows with each site's own aggregates.
        asset: An asset name under which to also store the result, so that governed steps can read it. The sites become
            owners of the asset.
        store: The store for `asset`. Accepts the same values as `store` in `comity.step`.
        proof: The path of a proof file to write for `comity verify`. The file contains each site's response.
        purpose: The query's purpose. Defaults to the node's purpose, or to the coalition's purpose if it has only one.
        wait_max_s: The maximum number of seconds to wait for pending or offline sites, up to 3,600.
        coalition: The name of the coalition to query, if more than one defines the table.
        home: The node directory. Defaults to `COMITY_HOME`, or to the node set in a worker's environment variables.
        credential: The ID of an automation credential. Defaults to the node's credential.

    Raises:
        ConfigError: The query isn't supported as written, or an argument is invalid. Nothing was sent to the sites.
        StepDeferred: A site hasn't responded. The error's `details` contain each site's status. Try again later.
        StepRefused: The query, or the pooling of its responses, is not permitted.
        NodeUnavailable: The node didn't respond.
    """
    node = find_configured_node(home)
    credential, requester = resolve_requester(credential, None, None, node)
    if requester is not None:
        raise ConfigError(
            "Pooled queries require an automation credential and do not accept a launch ticket."
        )
    table = resolve_result_asset(asset, store)
    client = create_node_client(node).with_coalition(coalition)
    sql, notes = build_query_sql(client, sql, describe, by, columns, sites)
    options = PoolOptions(
        sql, sites, partial, by_site, purpose, credential, wait_max_s, proof is not None, table, notes=notes
    )
    pool_result = run_pooled_query(client, options, _log_site_state)
    if proof is not None and pool_result.proof is not None:
        write_proof(pool_result.proof, Path(proof))
    return _to_dataframe_with_attrs(pool_result)


def _to_dataframe_with_attrs(pool_result: PoolResult) -> pd.DataFrame:
    frame: pd.DataFrame = _to_dataframe(pool_result.result.table)
    frame.attrs.update(
        question=pool_result.question.question,
        version=pool_result.version,
        sites=list(pool_result.cuts),
        cuts=pool_result.cut_dates,
        notes=list(pool_result.result.notes),
    )
    return frame


def _log_site_state(site: str, response: CollectResponse) -> None:
    log.info("Comity: %s", format_site_state(site, response))


def _to_dataframe(table: Any) -> Any:
    """Convert an Arrow table to pandas, using nullable integers so that counts with nulls don't become floats."""
    import pandas as pd

    from comity.steps.tables.arrow import pa

    return table.to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get)


def resolve_result_asset(asset: str, store: StoreOrPath | None) -> tuple[AssetPartition, Store] | None:
    if not asset:
        return None
    from comity.steps.lifecycle.default_store import resolve_store_option
    from comity.steps.python_api.assets import Asset

    return Asset(asset).slot, resolve_store_option(store)


def write_proof(proof: PooledProof, path: Path) -> None:
    """Write a pooled query's proof to `path`, creating the file so that only its owner can read it.

    Raises:
        `ConfigError`: if the file can't be written.
    """
    try:
        path.touch(0o600)
        path.write_bytes(proof.to_bytes())
    except OSError as exc:
        raise ConfigError(f"Cannot write {path}: {exc.strerror}") from exc


def format_site_state(site: str, response: CollectResponse) -> str:
    return ": ".join(filter(None, (f"{site} {SITE_STATE_MESSAGES[response.state]}", response.reason)))


def build_query_sql(
    client: NodeClient, sql: str, describe: str, by: str, columns: Sequence[str], sites: Sequence[str]
) -> tuple[str, list[str]]:
    """Return the SQL to send to the sites, and notes about any columns that were omitted.

    If `describe` is set, the SQL is a generated Table 1 query without the columns that some site doesn't offer.
    Otherwise, it is `sql` unchanged.

    Raises:
        `ConfigError`: if the options are invalid or inconsistent.
    """
    if isinstance(sites, str):
        raise ConfigError(f"`sites` must be a list of members. Use sites=[{sites!r}].")
    if isinstance(columns, str):
        raise ConfigError(f"`columns` must be a list of column names. Use columns=[{columns!r}].")
    if bool(sql) == bool(describe):
        raise ConfigError("Specify either a SELECT statement or a table to describe, but not both.")
    if sql:
        if by or columns:
            raise ConfigError(
                "`by` and `columns` apply only with `describe`. In a SQL query, use GROUP BY and the SELECT"
                " list instead."
            )
        return sql, []
    _, table = compile_for_offered_table(client, f"SELECT count(*) FROM {quote_identifier(describe)}")  # noqa: S608  the name is quoted
    offers = [offer for offer in table.offers if offer.site in (sites or [offer.site])]
    names = list[str]()
    notes = list[str]()
    for name in columns or [column.name for column in table.terms.columns]:
        if sites_without_column := [
            offer.site for offer in offers if name.casefold() in map(str.casefold, offer.lacks)
        ]:
            notes.append(
                f"Column {name} was omitted, because it is not offered by {', '.join(sites_without_column)}."
            )
        else:
            names.append(quote_identifier(name))
    if not names:
        raise ConfigError(
            f"The query was not sent, because no columns remain. {' '.join(notes)} Choose different sites."
        )
    items = ", ".join(names) if columns or notes else "*"
    group = f" GROUP BY {quote_identifier(by)}" if by else ""
    return f"DESCRIBE SELECT {items} FROM {quote_identifier(table.terms.name)}{group}", notes  # noqa: S608  the names are quoted


def compile_for_offered_table(client: NodeClient, sql: str) -> tuple[CompiledPooledQuery, OfferedTable]:
    """Compile a pooled query against the offered tables, and return it with the table that it reads.

    Raises:
        `ConfigError`: if no site would accept the query as written.
    """
    tables = pool_client.list_offered_tables(client)
    try:
        compiled = compile_pooled_query(sql, [table.terms for table in tables])
        require_evaluable_expressions(compiled)
    except PooledQueryError as exc:
        raise ConfigError(f"The query was not sent: {exc}") from None
    table, *others = (table for table in tables if table.terms.name == compiled.terms.name)
    if others:
        names = " and ".join(holder.coalition_name for holder in (table, *others))
        raise ConfigError(f"{names} each have a table named {table.terms.name}. Choose one with --coalition.")
    return compiled, table


def run_pooled_query(
    client: NodeClient, options: PoolOptions, on_state_change: SiteStateCallback
) -> PoolResult:
    """Send a query to the sites, collect their responses, and return the pooled result.

    `on_state_change` is called whenever a site's state changes. Only one process at a time can record the next version
    of the result, so the query is retried if it conflicts with another process that is running the same query. Raises
    the same errors as `pool`.
    """
    permit_requests.validate_wait_max(options.wait_max_s)
    for _ in range(CONFLICT_RETRIES_MAX):
        try:
            return _run_pooled_query_once(client, options, on_state_change)
        except StepRefused as exc:
            if set(exc.codes).isdisjoint(_CONFLICT_CAUSES):
                raise
    return _run_pooled_query_once(client, options, on_state_change)


def _run_pooled_query_once(
    node: NodeClient, options: PoolOptions, on_state_change: SiteStateCallback
) -> PoolResult:
    client = RetryingClient(node, resolve_outage_wait(0.0))
    try:
        if options.table is not None and not fetch_governed_assets(client).is_any_enforced(
            [options.table[0].name]
        ):
            raise ConfigError(
                f"No policy is enforced for {options.table[0].name}, so the sites would not be recorded as"
                " owners of downstream assets. Add it to [[assets]] in your policy, or take it out of audit"
                " mode."
            )
        compiled, table = compile_for_offered_table(client, options.sql)
        if compiled.plan.describes and options.by_site:
            raise ConfigError(
                "The query was not sent, because a Table 1 cannot be broken down by site. To describe a"
                " single site, use --sites."
            )
        sites = sorted(set(options.sites)) or [offer.site for offer in table.offers]
        query_request = PooledQueryRequest(
            table.terms.name, options.sql.strip(), sites, options.purpose, options.credential
        )
        query = pool_client.submit_query(client.with_coalition(table.coalition), query_request)
        with ThreadPoolExecutor(len(sites) + 1) as threads:
            # Record the installed packages while the sites run the query.
            packages = threads.submit(get_process_distributions)
            states = _await_sites(client, query, sites, options.wait_max_s, on_state_change, threads)
            responded = {site: response for site, response in states.items() if response.state == "answered"}
            if not (responded and options.partial):
                _require_all_responses(query, states)
            packages.result()
            lifecycle = _begin_step(client, options, compiled, query, responded)
            collect_requests = (
                CollectRequest(query.question, site, lifecycle.response.intent) for site in responded
            )
            fetched = dict(
                zip(
                    responded,
                    threads.map(pool_client.fetch_site_response, repeat(client), collect_requests),
                    strict=True,
                )
            )
        with lifecycle.report_errors():
            _require_all_responses(query, fetched)
            files = {
                site: _verify_and_unseal_response(lifecycle, response) for site, response in fetched.items()
            }
            pool_result = _pool_and_record(lifecycle, options, compiled, query, states | fetched, files)
    except NodeError as exc:
        raise translate_node_error(StepRefused, "The pooled query failed", exc) from exc
    basis = f"The result is based on data from {', '.join(files)}."
    if omitted_members := ", ".join(member for member in table.partners if member not in sites):
        basis += f" It does not include data from {omitted_members}."
    notes = (basis, *iter_data_cut_notes(pool_result.cuts), *options.notes, *pool_result.result.notes)
    return replace(pool_result, result=replace(pool_result.result, notes=notes))


def _await_sites(
    client: RetryingClient,
    query: PooledQueryEntry,
    sites: Sequence[str],
    wait_max_s: float,
    on_state_change: SiteStateCallback,
    threads: ThreadPoolExecutor,
) -> dict[str, CollectResponse]:
    start_time = client.clock()
    states = dict[str, CollectResponse]()

    def poll_site(site: str) -> None:
        response = pool_client.fetch_site_response(client, CollectRequest(query.question, site))
        if response != states.get(site):
            on_state_change(site, response)
        states[site] = response

    timeouts_by_state = {"working": SITE_WORK_S_MAX, "waits": wait_max_s, "offline": wait_max_s}
    pending = sites
    while pending:
        round_ends = time.monotonic() + POLL_INTERVAL_S
        list(threads.map(poll_site, pending))
        pending = [
            site
            for site in sites
            if client.clock() < start_time + timeouts_by_state.get(states[site].state, 0.0)
            or (states[site].state == "offline" and client.is_reconnecting)
        ]
        time.sleep(max(0.0, round_ends - time.monotonic()) if pending else 0.0)
    return dict(sorted(states.items()))


def _require_all_responses(query: PooledQueryEntry, states: Mapping[str, CollectResponse]) -> None:
    causes = [
        CodedReason(
            "answer_missing",
            {"member": site, "state": response.state},
            message=format_site_state(site, response),
        )
        for site, response in states.items()
        if response.state != "answered"
    ]
    if causes:
        text = f"Query {query.question[:16]} has no result: {permit_requests.format_reasons(causes)}."
        raise StepDeferred(text, causes, details={site: response.state for site, response in states.items()})


def _build_output_specs(
    options: PoolOptions, compiled: CompiledPooledQuery, query: PooledQueryEntry, responded: Collection[str]
) -> list[OutputSpec]:
    """Describe the pooled result and, if the requester stores it as an asset too, that table."""
    outputs = [
        recording.build_aggregates_output_spec(
            query.pooled_asset, POOLED_RESULT_MEDIA_TYPE, compiled.plan, {}
        )
    ]
    if options.table is not None:
        empty = SiteResponse(
            compiled.plan, compiled.terms.least_group, (), parts=((),) * len(compiled.plan.parts)
        )
        empty_result = build_result_table(compiled, dict.fromkeys(responded, empty), by_site=options.by_site)
        names = empty_result.table.column_names
        used = compiled.plan.columns
        # A result column with a new name may be computed from any column that the query uses.
        unrenamed_columns = () if compiled.plan.describes else used
        notes = [
            ColumnAnnotationSpec(name, sources=list(used))
            for name in names
            if used and name not in unrenamed_columns
        ]
        asset_partition, store = options.table
        outputs.append(
            OutputSpec(asset_partition.name, "", names, reversible=store.versions > 0, column_notes=notes)
        )
    return outputs


def _begin_step(
    client: RetryingClient,
    options: PoolOptions,
    compiled: CompiledPooledQuery,
    query: PooledQueryEntry,
    responded: Mapping[str, CollectResponse],
) -> StepLifecycle:
    """Request a permit for the step that reads and combines the sites' responses, and start that step."""
    step_request = StepRequest(
        orchestrator=ORCHESTRATOR,
        run=options.run or str(uuid.uuid4()),
        step="pool",
        job=query.table,
        code=query.question,
        outputs=_build_output_specs(options, compiled, query, responded),
        inputs=[InputSpec(response.asset) for response in responded.values()],
        purpose=query.purpose,
        credential=query.credential,
        context=measure_context(measure_code(Path(__file__).parent)),
        wait_s=permit_requests.FIRST_WAIT_S,
        together=True,
    )
    wait_s = max(options.wait_max_s, DECISION_WAIT_S)
    response = permit_requests.request_decision(
        client,
        step_request,
        wait_s,
        lambda _, needs, __: client.warn(f"The pooled query is waiting for {needs}."),
    )
    if response.outcome not in permit_requests.PERMITTED_OUTCOMES:
        raise permit_requests.build_not_permitted_error(
            step_request.step, response, wait_s, "Run the query again once that requirement is met."
        )
    lifecycle = StepLifecycle(
        client,
        step_request,
        response,
        exchange_copy_assets={query.pooled_asset},
        sealable_assets={query.pooled_asset},
    )
    with lifecycle.report_errors():
        recording.require_unrestricted_output(
            lifecycle, lifecycle.require_permitted_output(query.pooled_asset, "")
        )
        if options.table is not None:
            with translate_store_errors(WriteRefused, f"{options.table[0].name} was not written", response):
                lifecycle.require_writable_store(options.table[1], [options.table[0]])
        input_kinds = lifecycle.classify_inputs(unread="hash_on_read")
        lifecycle.start(lifecycle.require_all_outputs_permitted(), input_kinds=input_kinds, has_read=True)
    return lifecycle


def _verify_and_unseal_response(lifecycle: StepLifecycle, response: CollectResponse) -> AggregatesFile:
    """Return a site's response file, decrypted, after verifying that it is the version that the permit specifies."""
    file = response.file or AggregatesFile(b"")
    read = lifecycle.client.verify_input(
        ReadRequest(lifecycle.response.intent, response.asset, file.digest.hex(), PADDED_SIZE)
    )
    if not read.admitted:
        raise ReadRefused(
            f"Cannot read {response.asset}: {permit_requests.format_reasons(read.causes)}.",
            read.causes,
            lifecycle.response,
        )
    try:
        return (
            pool_client.decrypt_aggregates_file(
                file, lifecycle.get_decryption_key(parse_sealed_header(file.content))
            )
            if file.is_sealed
            else file
        )
    except DecodeError as exc:
        raise _build_unreadable_error(response.asset, str(exc)) from exc


def _decode_site_response(site: str, file: AggregatesFile, compiled: CompiledPooledQuery) -> SiteResponse:
    try:
        response = decode_site_response(file.content)
        require_poolable_response(compiled.terms, compiled.plan, response)
    except DecodeError as exc:
        raise _build_unreadable_error(f"the response from {site}", str(exc)) from exc
    return response


def _build_unreadable_error(what: str, reason: str) -> ReadRefused:
    text = f"Cannot pool {what}: {as_sentence(reason)} Run the query with only the other sites."
    return ReadRefused(text, [CodedReason("data_unreadable", message=text)])


def _pool_and_record(
    lifecycle: StepLifecycle,
    options: PoolOptions,
    compiled: CompiledPooledQuery,
    query: PooledQueryEntry,
    states: Mapping[str, CollectResponse],
    files: dict[str, AggregatesFile],
) -> PoolResult:
    responses = {site: _decode_site_response(site, file, compiled) for site, file in files.items()}
    missing = tuple(site for site in states if site not in files)
    try:
        aggregates = recording.create_salted_file(
            msgspec.json.encode(pool_responses(compiled.terms, responses, missing))
        )
        result = build_result_table(compiled, responses, missing, by_site=options.by_site)
    except PooledQueryError as exc:
        raise ConfigError(str(exc)) from None
    except DecodeError as exc:
        raise _build_unreadable_error("one of the responses", str(exc)) from exc
    version, stored = recording.record_aggregates(
        lifecycle,
        lifecycle.require_permitted_output(query.pooled_asset, ""),
        aggregates,
        POOLED_RESULT_MEDIA_TYPE,
    )
    save_request = PooledResultRequest(
        version, stored if len(stored.content) <= POOLED_STORED_BYTES_MAX else None, options.with_proof
    )
    bundle = pool_client.save_pooled_result(lifecycle.client, save_request).bundle
    proof = PooledProof(bundle, aggregates.salt, files, missing) if bundle else None
    pool_result = PoolResult(query, states, result, version, "", proof)
    if options.table is None:
        return pool_result
    from comity.steps.lifecycle.staged_output import StagedOutput
    from comity.steps.lifecycle.withheld_messages import iter_withheld_log_messages

    asset_partition, store = options.table
    output = StagedOutput(lifecycle, store, {asset_partition: _to_dataframe(result.table)})
    with (
        closing(output),
        translate_store_errors(WriteRefused, f"{asset_partition.name} was not written", lifecycle.response),
    ):
        versions = output.write()
    for _, message in iter_withheld_log_messages(asset_partition.name, versions):
        lifecycle.client.warn(message)
    return replace(pool_result, table_version=versions[0].actuation)
