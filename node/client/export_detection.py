"""The assets that a project makes, and the signs that one leaves: words in its name, group, folder or IO manager.

`comity init` proposes entries by them. Under a closed policy, they stop an asset that has no entry of its own.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

_EXPORT_KEYWORDS: Final = re.compile(
    r"(^|[^a-z])(exports?|exported|outbound|outgoing|released|s?ftp|reverse_?etl|open_?data|anonymi[sz]ed|deidentified"
    r"|(for|to)_partners?|partner_(drop|exports?|extracts?|feeds?|reports?|shares?)|weitergabe|anonymisiert)([^a-z]|$)"
)
"""These words can stop a step, so a new word belongs in `_EXPORT_FOLDER`: an upgrade must not halt a pipeline."""
_EXPORT_FOLDER: Final = re.compile(
    r"(^|[^a-z])(extern(al)?|egress|outbox|deliverables?|data[_-]?shar(es?|ing)|reverse-etl)([^a-z]|$)"
)
"""Words in a folder, group, or schema that affect only proposals and warnings."""
_IMPORT_FOLDER: Final = re.compile(r"(^|[^a-z])(raw|staging|stg|sources?|landing|inbound|imports?)([^a-z]|$)")
"""A folder such as `raw/external` contains data from outside, rather than for outside."""
_REMOTE_STORE: Final = re.compile(
    r"S3|GCS|ADLS|Azure|BigQuery|Databricks|Redshift|Snowflake|Sheets|Http|(?<!file)://"
)
"""Classes and places of IO managers that write to another service."""


class ProjectAsset(msgspec.Struct, frozen=True):
    """An asset that a project makes.

    Attributes:
        columns: all of its columns, in their order; empty if they are not known.
        mentioned: texts that may be columns: those that dbt describes, or that the code of its function names.
        published: whether Comity's IO manager copies it for partners.
        store: the key, the class and the places of its IO manager; empty for the default one.
        traced: whether its SQL or its definition says which columns each of its columns is made from.
        tableless: whether Comity certainly gets no table or query from which it could drop a column.
        folder: the folder of a dbt model within its project.
        schema: the custom schema of a dbt model.
        file_writes: how a dbt model writes files, such as `COPY` or `external`.
        selected: the columns that a dbt model's SQL or YAML shows, with `*` if it may have more.
        sources: by column, the input columns that it is derived from under another name.
    """

    asset: str
    group: str = ""
    columns: Sequence[str] = ()
    mentioned: Sequence[str] = ()
    published: bool = False
    external_effect: bool = False
    store: Sequence[str] = ()
    parents: Sequence[str] = ()
    traced: bool = False
    tableless: bool = False
    folder: str = ""
    schema: str = ""
    file_writes: Sequence[str] = ()
    selected: Sequence[str] = ()
    sources: Mapping[str, Sequence[str]] = {}

    @property
    def all_columns(self) -> Sequence[str]:
        """Its declared or selected columns; empty unless all are known."""
        return self.columns or (() if "*" in self.selected else self.selected)

    def find_export_reason(self, *, is_closed: bool = False) -> str:
        """Why others probably get the data; empty if nothing says so. Only a closed policy looks at dbt's folders."""
        folder = self.folder if is_closed else ""
        reason = detect_export(
            self.asset, group=self.group, folder=folder, store=self.store, published=self.published
        )
        if reason or not is_closed:
            return reason
        return suggest_export(self.asset, group=self.group, folder=folder, schema=self.schema)


def suggest_export(asset: str, *, group: str = "", folder: str = "", schema: str = "") -> str:
    """Return why an asset's location suggests an export, or an empty string. This never stops a step."""
    candidates = {"key prefix": asset.rpartition("/")[0], "group": group, "folder": folder, "schema": schema}
    for label, name in candidates.items():
        text = name.lower()
        match = _EXPORT_KEYWORDS.search(text) or (
            None if _IMPORT_FOLDER.search(text) else _EXPORT_FOLDER.search(text)
        )
        if match:
            return f"the word '{match[2]}' in its {label}"
    return ""


def find_remote_io_managers(stores: Sequence[Sequence[str]]) -> set[str]:
    """The keys of the IO managers that write to another service, except one that keeps most of a project's assets.

    Others may read there. That is only a reason to warn. `stores` has an entry for each asset, as `detect_export`.
    """
    counts = Counter(store[0] for store in stores if store and _REMOTE_STORE.search(" ".join(store[1:])))
    return {key for key, count in counts.items() if 2 * count <= len(stores)}


def detect_export(
    asset: str, *, group: str = "", folder: str = "", store: Sequence[str] = (), published: bool = False
) -> str:
    """Why others probably get an asset's data; empty if nothing says so.

    Args:
        asset: its name, without the member.
        folder: the folder of a dbt model within its project.
        store: the key, the class and the places of its IO manager.
        published: whether Comity's store copies it for partners.
    """
    if published:
        return "its IO manager copies it to partners"
    candidates = {"its name": asset, "its group": group, "its folder": folder}
    if store:
        candidates[f"its IO manager {store[0]}"] = re.sub(r"([a-z])([A-Z])", r"\1_\2", " ".join(store))
    matches = ((label, _EXPORT_KEYWORDS.search(text.lower())) for label, text in candidates.items())
    return next((f"the word '{match[2]}' in {label}" for label, match in matches if match), "")
