"""Opens the live tables of dbt models through dbt's own connection, for `adopt`, `inspect`, and upload steps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from typing import Any, TypeAlias

import msgspec

from comity.node.client import PermittedOutput
from comity.node.client.stored_data_schemas import Relation
from comity.steps.dbt.inspection_messages import TableRequest, TableResponse
from comity.steps.dbt.personal_keys import PersonalKeys
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion
from comity.steps.tables.formats import UnwritableError

RequestSender: TypeAlias = Callable[[TableRequest], TableResponse]


@dataclass(frozen=True, slots=True)
class ModelAsset:
    """A model, seed, or snapshot. `name` is its name in requests to the node, and `node` its entry in the manifest."""

    name: str
    node: Mapping[str, Any]

    @property
    def id(self) -> str:
        return str(self.node["unique_id"])


class LiveTable:
    """One relation of a model. A query runs only once, because all partitions share the table.

    The methods raise `EngineFailedError` if the table can't be read.

    Attributes:
        description: The table's columns, or the reason why it can't be read.
    """

    def __init__(self, send: RequestSender, asset: ModelAsset, relation: Relation | None) -> None:
        self._send = send
        self._request = TableRequest("describe", asset.id, relation)
        self.asset = asset
        self._responses: dict[bytes, TableResponse] = {}
        self.description = send(self._request)
        self.relation = self.description.relation or relation or get_manifest_relation(asset, "")

    @cached_property
    def content(self) -> MeasuredVersion:
        """The table's digest, computed as after a build."""
        return self.rehash()

    def rehash(self) -> MeasuredVersion:
        """Compute the table's current digest, even if it has been computed before."""
        result = self._query(replace(self._request, action="hash"), is_cached=False).content
        return result.get_content("") if result else UNBOUND

    def list_non_empty_columns(self, names: Sequence[str]) -> list[str]:
        return self._query(replace(self._request, action="find_values", columns=list(names))).columns

    def find_copies(self, permitted: PermittedOutput, personal_keys: PersonalKeys) -> dict[str, str]:
        """Return a phrase for each unclassified column that has the values of a personal column upstream."""
        permitted = replace(permitted, partition="", values=None)
        request = replace(
            self._request, action="find_copies", permitted=permitted, personal_keys=personal_keys
        )
        response = self._query(request)
        if response.problem:
            raise EngineFailedError(response.problem.message)
        return response.copies

    def list_schema(self) -> TableResponse:
        """List the tables and views in this table's schema, even if the table itself no longer exists."""
        return self._send(replace(self._request, action="list_schema"))

    def check(self, permitted: PermittedOutput, *, should_measure: bool = False) -> TableResponse:
        """Raise `UnwritableError` unless all rows prove a permit, including its PII scan."""
        permitted = replace(permitted, partition="all" if permitted.partition else "")
        response = self._query(
            replace(self._request, action="measure" if should_measure else "check", permitted=permitted)
        )
        if response.problem:
            raise UnwritableError(
                replace(response.problem, message=f"{self.relation.name}: {response.problem.message}")
            )
        return response

    def _query(self, request: TableRequest, *, is_cached: bool = True) -> TableResponse:
        previous = self._responses.get(key := msgspec.json.encode(request))
        if previous is None or not (is_cached or previous.error):
            self._responses[key] = self._send(request)
        if error := self._responses[key].error:
            raise EngineFailedError(error)
        return self._responses[key]


def get_manifest_relation(asset: ModelAsset, warehouse: str) -> Relation:
    """Return the relation in the manifest, which doesn't say what warehouse it was parsed for."""
    return Relation(warehouse, *(str(asset.node.get(part) or "") for part in ("database", "schema", "alias")))


class LiveTables:
    """The tables of a project's dbt models. `connect` returns the dbt process for an asset name and a target."""

    def __init__(
        self,
        models: Iterable[ModelAsset],
        connect: Callable[[str, str], RequestSender],
        *,
        can_connect_without_models: bool = False,
    ) -> None:
        self._fallback_names = [""] if can_connect_without_models else []
        self.models = {model.name: model for model in models}
        self._connect = connect
        self._tables: dict[tuple[str, str, str], LiveTable] = {}

    def open_table(self, asset: ModelAsset, relation: Relation | None = None, target: str = "") -> LiveTable:
        """Open a relation of a model, by default the one that dbt would build. `target` applies if none is set."""
        if (key := (asset.name, target, relation.key if relation else "")) not in self._tables:
            table = self._tables[key] = LiveTable(self._connect(asset.name, target), asset, relation)
            self._tables.setdefault((asset.name, target, table.relation.key), table)
        return self._tables[key]

    def find_table(self, name: str, model: str, relation: Relation) -> LiveTable | None:
        """Open a relation whose model may be gone, with any connection that reaches it. Return `None` without dbt."""
        # Models of one package share their dbt project.
        by_package = {each.node.get("package_name"): each.name for each in self.models.values()}
        names = [name] if name in self.models else list(by_package.values()) or self._fallback_names
        table = None
        for target, each in product(dict.fromkeys(("", relation.target)), names):
            table = self.open_table(ModelAsset(each, {"unique_id": model}), relation, target)
            if table.description.is_missing or not table.description.error:
                break
        return table

    def find_target(self, asset: ModelAsset, built: Relation | None) -> str:
        """Return the target of the latest build if the project seems to pass it to `dbt.cli`, or else `""`.

        That is the case if the manifest names that build's table, and the default target has another, unreadable one.
        """
        own = self.open_table(asset).description
        if built is None or not own.error or get_manifest_relation(asset, "").name != built.name:
            return ""
        return built.target if own.relation is None or own.relation.name != built.name else ""
