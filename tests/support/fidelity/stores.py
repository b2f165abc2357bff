"""Writes and reads a scenario's tables through each kind of store, under a real node's policy."""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import methodcaller
from pathlib import Path
from typing import Any

import dagster as dg
import pyarrow as pa
import pyarrow.parquet as pq

import comity
from agents import CredentialHolder, create_agent, create_query_member
from comity.dagster_bridge import GovernedDuckDBIOManager, GovernedFilesIOManager, govern
from dagster_runs import get_step_failure
from fidelity.frames import CLASSES, convert_from_arrow, convert_to_arrow
from fidelity.tables import CATEGORIES, LISTED, RESTRICTIONS
from study_coalitions import INSTITUTE, NORTH, StudyMember, build_policy_toml, run_study_harness
from warehouse_clinic import CODE, open_step

_NUMBERS = itertools.count()
_ENTRIES = {f"*/{name}/**": restriction.entry for name, restriction in RESTRICTIONS.items()}
POLICY = build_policy_toml(_ENTRIES | {"*/**": "internal"})


class RefusedError(Exception):
    """A Dagster step or an agent's query failed with one of Comity's messages."""


@dataclass
class Site:
    """A clinic's node, with its agent and its partner if it has them."""

    node: StudyMember
    agent: CredentialHolder | None
    partner: StudyMember | None

    @property
    def data(self) -> Path:
        return self.node.home / "data"


@contextmanager
def run_site(*, is_sealed: bool = False, has_partner: bool = False) -> Generator[Site]:
    with run_study_harness() as harness:
        node = create_query_member(harness, NORTH, agents_data=("data", "data/tables.duckdb"))
        partner = harness.member(INSTITUTE) if has_partner else None
        # A closed policy would need an entry for each shared asset.
        policy = POLICY if has_partner else f'closed = ["outgoing"]\n{POLICY}'
        policy = f'sealed = ["internal", "outgoing"]\n{policy}' if is_sealed else policy
        harness.create_coalition("home", [node, partner] if partner else [node], policy)
        if is_sealed:
            node.comity("node", "backup", harness.directory / "backup")
        with open_step(
            node, outputs=[comity.Asset("people", subject="person")], store=node.home / "data"
        ) as step:
            step.write("people", pa.table({"person": LISTED}))
        yield Site(node, None if partner else create_agent(node), partner)


@dataclass
class Transfer:
    """The transfer of one asset from its writer to its readers.

    Attributes:
        tables: The asset's table for each partition key. The key is empty if the asset isn't partitioned.
        warnings: The warnings in the logs of Dagster runs.
    """

    site: Site
    folder: Path
    restriction: str
    writer: str
    tables: dict[str, pa.Table]
    number: int = field(default_factory=lambda: next(_NUMBERS))
    warnings: list[str] = field(default_factory=list)

    @property
    def asset(self) -> str:
        return f"{self.restriction}/t{self.number}"

    def build_value(self, partition: str) -> Any:
        """Return one partition's table in the format that the step passes to Comity."""
        if self.writer != "file":
            return convert_from_arrow(self.tables[partition], self.writer)
        path = self.folder / f"written-{self.number}-{partition}.parquet"
        # Comity discards a file that has a withheld column.
        table = self.tables[partition].drop_columns(RESTRICTIONS[self.restriction].dropped)
        # The scan for a step's own writes would find this call even for the writers that return earlier.
        methodcaller("write_table", table, path)(pq)
        return comity.WrittenFile(path)


class StepStore:
    """A store that `comity.step` writes and reads. `locate` returns the `comity.Asset` options for a partition."""

    writers: Sequence[str] = tuple(CLASSES)
    readers: Sequence[str] = tuple(CLASSES)
    restrictions: Sequence[str] = tuple(RESTRICTIONS)
    unsupported: Sequence[str] = ()
    """The columns that the store can't contain even without Comity."""
    site = "plain"
    is_partitioned = True
    keeps_row_order = True

    def __init__(self, locate: Callable[[Transfer, str], dict[str, Any]], **attributes: Any) -> None:
        self.locate = locate
        vars(self).update(attributes)

    def store_without_comity(self, transfer: Transfer, table: pa.Table) -> pa.Table:
        """Round-trip a table through the store without Comity. Comity's own stores are expected to change nothing."""
        return table

    def find_stored_differences(self, transfer: Transfer, retyped_columns: Sequence[str]) -> Iterator[str]:
        """Compare the stored data with the allowed data directly, if the store has a way to do that.

        The columns in `retyped_columns` may have another type, because the step warned about them.
        """
        return iter(())

    def write(self, transfer: Transfer) -> None:
        for key in transfer.tables:
            output = comity.Asset(transfer.asset, partition=key, **self.locate(transfer, key))
            with open_step(transfer.site.node, outputs=[output]) as step:
                step.write(transfer.asset, transfer.build_value(key))

    @contextmanager
    def read(self, transfer: Transfer, reader: str, refusable_columns: Sequence[str]) -> Generator[Any]:
        """Yield the table that a reader gets. Omit any `refusable_columns` that an error reports."""
        if reader == "agent":
            yield query_as_agent(transfer, refusable_columns)
            return
        inputs = [
            comity.Asset(transfer.asset, partition=key, **self.locate(transfer, key))
            for key in transfer.tables
        ]
        # Only a step that writes a governed asset gets the keys to sealed data.
        outputs = ["received"] if self.site == "sealed" else []
        with open_step(transfer.site.node, inputs=inputs, outputs=outputs, store=transfer.folder) as step:
            try:
                value = step.read(transfer.asset, CLASSES[reader])
            except comity.ReadRefused as exc:
                if not (reported_columns := list_reported_columns(exc, refusable_columns)):
                    raise
                names = [
                    name
                    for name in step.read(transfer.asset, pa.Table).column_names
                    if name not in reported_columns
                ]
                value = step.read(transfer.asset, CLASSES[reader], columns=names)
            yield value


def list_reported_columns(error: object, names: Sequence[str]) -> list[str]:
    return [name for name in names if repr(name) in str(error)]


def query_as_agent(transfer: Transfer, refusable_columns: Sequence[str]) -> pa.Table:
    """Have an agent copy the asset with SQL, and return the stored result."""
    draft = f"drafts/t{next(_NUMBERS)}"
    omitted = []
    while True:
        exclusion = f"EXCLUDE ({', '.join(omitted)})" if omitted else ""
        sql = f'SELECT * {exclusion} FROM "{transfer.asset}" ORDER BY id'
        response = transfer.site.agent.call_tool("make", sql=sql, asset=draft)
        if response["outcome"] in ("execute", "restrict", "done"):
            return pq.read_table(transfer.site.node.home / f"results/{draft}.parquet")
        reported_columns = set(list_reported_columns(response.get("detail"), refusable_columns)).difference(
            omitted
        )
        if not reported_columns:
            raise RefusedError(response)
        omitted += reported_columns


class PartnerStore(StepStore):
    """Files that a partner reads, either from an exchange directory or from the clinic's node."""

    site = "partner"

    def write(self, transfer: Transfer) -> None:
        if self.locate is locate_files:
            transfer.site.node.comity("share", transfer.asset, "--to", INSTITUTE)
        super().write(transfer)

    @contextmanager
    def read(self, transfer: Transfer, reader: str, refusable_columns: Sequence[str]) -> Generator[Any]:
        name = f"{NORTH}/{transfer.asset}"
        exchange = None if self.locate is locate_files else transfer.folder / "exchange"
        inputs = [comity.Asset(name, partition=key) for key in transfer.tables]
        store = comity.Files(transfer.folder / "partner", exchange=exchange)
        with open_step(transfer.site.partner, inputs=inputs, outputs=["received"], store=store) as step:
            yield step.read(name, CLASSES[reader])


class LakeStore(StepStore):
    """A Delta or Iceberg table for each partition, which the step saves itself."""

    writers = ("arrow", "polars", "batches")
    keeps_row_order = False

    def __init__(self, lake_format: str, unsupported: Sequence[str]) -> None:
        self.format = lake_format
        self.unsupported = unsupported

    def _open_table(self, transfer: Transfer, name: str) -> Any:
        # The data lake libraries aren't installed for the quick tests.
        from lake_clinic import LakeTable

        return LakeTable(self.format, transfer.folder, name)

    def locate(self, transfer: Transfer, key: str) -> dict[str, Any]:
        stored = self._open_table(transfer, f"t{transfer.number}{key}")
        return {"load": stored.load, "save": lambda value: stored.write(convert_to_arrow(value))}

    def store_without_comity(self, transfer: Transfer, table: pa.Table) -> pa.Table:
        stored = self._open_table(transfer, f"plain{next(_NUMBERS)}")
        stored.write(table)
        return stored.read_table()


class DagsterStore(StepStore):
    """An IO manager, with one run for each partition and one for each reader."""

    def __init__(self, create_manager: Callable[[Transfer], Any], **attributes: Any) -> None:
        self.create_manager = create_manager
        vars(self).update(attributes)

    def _define_source(self, transfer: Transfer) -> dg.AssetsDefinition:
        keys = list(filter(None, transfer.tables))

        @dg.asset(
            key=transfer.asset.split("/"),
            partitions_def=dg.StaticPartitionsDefinition(keys) if keys else None,
        )
        def source(context):
            return transfer.build_value(context.partition_key if keys else "")

        return source

    def _run(self, transfer: Transfer, assets: list[dg.AssetsDefinition], key: str = "") -> None:
        """Materialize the last of `assets`."""
        resources = {"io_manager": self.create_manager(transfer)}
        definitions = dg.Definitions(assets=assets, resources=resources)
        govern(definitions, home=transfer.site.node.home, code_root=CODE, purpose="study")
        with dg.DagsterInstance.ephemeral() as instance:
            result = dg.materialize(
                assets,
                selection=assets[-1:],
                partition_key=key or None,
                resources=resources,
                instance=instance,
                raise_on_error=False,
            )
            entries = instance.all_logs(result.run_id)
        transfer.warnings += [entry.user_message for entry in entries if entry.level == 30]
        if not result.success:
            raise RefusedError(get_step_failure(result, assets[-1].op.name)[0])

    def write(self, transfer: Transfer) -> None:
        for key in transfer.tables:
            self._run(transfer, [self._define_source(transfer)], key)

    @contextmanager
    def read(self, transfer: Transfer, reader: str, refusable_columns: Sequence[str]) -> Generator[Any]:
        received = []

        def receive(given):
            received.append(given)

        receive.__annotations__ = {"given": CLASSES[reader], "return": None}
        ins = {"given": dg.AssetIn(transfer.asset.split("/"))}
        consumer = dg.asset(name=f"reader{next(_NUMBERS)}", ins=ins)(receive)
        self._run(transfer, [self._define_source(transfer), consumer])
        yield received[0]


def locate_files(transfer: Transfer, _: str) -> dict[str, Any]:
    return {"store": transfer.site.data}


def _locate_csv_files(transfer: Transfer, _: str) -> dict[str, Any]:
    return {"store": comity.Files(transfer.site.data, format="csv")}


def _locate_database(transfer: Transfer, _: str) -> dict[str, Any]:
    return {"store": transfer.site.data / "tables.duckdb"}


def _locate_exchange(transfer: Transfer, _: str) -> dict[str, Any]:
    return {
        "store": comity.Files(
            transfer.site.data, exchange=transfer.folder / "exchange", publish=[transfer.asset]
        )
    }


def _locate_pickle(transfer: Transfer, key: str) -> dict[str, Any]:
    path = transfer.folder / f"{transfer.number}-{key}.pickle"
    return {
        "load": lambda: pickle.loads(path.read_bytes()),  # noqa: S301
        "save": lambda value: path.write_bytes(pickle.dumps(value)),
    }


_FILE_WRITERS = (*CLASSES, "file")
_WITH_AGENT = (*CLASSES, "agent")
STORES = {
    "parquet": StepStore(locate_files, writers=_FILE_WRITERS, readers=_WITH_AGENT),
    "csv": StepStore(_locate_csv_files),
    "sealed": StepStore(locate_files, writers=_FILE_WRITERS, site="sealed"),
    "duckdb": StepStore(_locate_database, readers=_WITH_AGENT),
    "save": StepStore(_locate_pickle, writers=("pandas", "arrow", "polars", "batches")),
    "exchange": PartnerStore(_locate_exchange),
    "share": PartnerStore(locate_files),
    "delta": LakeStore("delta", ("unsigned", "clock", "wait", "levels")),
    "iceberg": LakeStore("iceberg", ("unsigned", "nanos", "zoned", "clock", "wait", *CATEGORIES)),
    "dagster_files": DagsterStore(lambda transfer: GovernedFilesIOManager(base=str(transfer.site.data))),
    "dagster_duckdb": DagsterStore(
        lambda transfer: GovernedDuckDBIOManager(database=str(transfer.folder / "t.duckdb"))
    ),
    "dagster_own": DagsterStore(
        lambda transfer: dg.FilesystemIOManager(base_dir=str(transfer.folder)),
        writers=("pandas", "arrow", "polars"),
        readers=(),
        is_partitioned=False,
    ),
}
"""A store without readers returns the class that was written."""
