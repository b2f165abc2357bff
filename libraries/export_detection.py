"""Describes a project's assets, and detects likely exports from their name, group, folder, or IO manager.

`comity init` uses the result to propose policy entries. Under a closed policy, an asset that looks like an export is
blocked unless it has an entry of its own.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec

_EXPORT_KEYWORDS: Final = re.compile(
    r"(^|[^a-z])(exports?|exported|outbound|outgoing|released|s?ftp|reverse_?etl|open_?data|anonymi[sz]ed|deidentified"
    r"|(for|to)_partners?|partner_(drop|exports?|extracts?|feeds?|reports?|shares?)|weitergabe|anonymisiert)([^a-z]|$)"
)
"""The keywords that mark an asset as an export. A match can block a step, so add new keywords to `_EXPORT_FOLDER`
instead: an upgrade must not stop a pipeline.
"""
_EXPORT_FOLDER: Final = re.compile(
    r"(^|[^a-z])(extern(al)?|egress|outbox|deliverables?|data[_-]?shar(es?|ing)|reverse-etl)([^a-z]|$)"
)
"""Words in a folder, group, or schema that affect only proposals and warnings."""
_THIRD_PARTY: Final = re.compile(
    r"(^|[^a-z])(partners?|vendors?|agenc(y|ies)|third.?party|public|regulators?|feeds?)([^a-z]|$)"
)
"""More words that mark a dbt exposure as a recipient outside the organization."""
_IMPORT_FOLDER: Final = re.compile(r"(^|[^a-z])(raw|staging|stg|sources?|landing|inbound|imports?)([^a-z]|$)")
"""Keywords that mark incoming data. For example, `raw/external` contains imports rather than exports."""
_REMOTE_STORE: Final = re.compile(
    r"S3|GCS|ADLS|Azure|BigQuery|Databricks|Redshift|Snowflake|Sheets|Http|(?<!file)://"
)
"""Matches the class names and locations of IO managers that write to a remote service."""


class ProjectAsset(msgspec.Struct, frozen=True):
    """An asset that a project materializes, with the metadata used to propose a policy for it.

    Attributes:
        columns: all of the asset's columns in order, or empty if they are unknown.
        mentioned: possible column names, taken from dbt descriptions or from the code of the asset's function.
        published: whether Comity's IO manager copies the asset to partners.
        store: the key, class, and locations of the asset's IO manager, or empty for the default IO manager.
        traced: whether the asset's SQL or definition provides column-level lineage.
        tableless: whether the asset is known to give Comity neither a table nor a query. If so, Comity can't drop any
            columns.
        folder: the folder of a dbt model within its project.
        schema: the custom schema of a dbt model.
        file_writes: how a dbt model writes files, such as `COPY` or `external`.
        selected: the columns that appear in a dbt model's SQL or YAML. The list includes `*` if there may be more.
        sources: the input columns that each column is derived from. An input column is omitted if it has the same name
            as the derived column.
        has_location: whether the asset is a dbt node, or declares where it stores its data.
        exposures: the dbt exposures that read the asset, each with whether it seems to be outside the organization.
        package: the installed dbt package that defines the model, or empty for the project's own assets.
        direct_writes: the calls or IO manager through which a Python asset appears to send its data elsewhere.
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
    has_location: bool = False
    exposures: Mapping[str, bool] = {}
    package: str = ""
    direct_writes: Sequence[str] = ()

    @property
    def all_columns(self) -> Sequence[str]:
        """The asset's declared or selected columns, or an empty sequence if the list may be incomplete."""
        return self.columns or (() if "*" in self.selected else self.selected)

    def find_export_reason(self, *, is_closed: bool = False) -> str:
        """Return why the asset looks like an export, or an empty string if it doesn't.

        The folder and schema of a dbt model are considered only if `is_closed` is set, meaning that the policy is
        closed.
        """
        folder = self.folder if is_closed else ""
        reason = detect_export(
            self.asset, group=self.group, folder=folder, store=self.store, published=self.published
        )
        if outside := [name for name, is_outside in self.exposures.items() if is_outside]:
            return reason or f"the dbt exposure {outside[0]} reads it"
        if reason or not is_closed:
            return reason
        return suggest_export(self.asset, group=self.group, folder=folder, schema=self.schema)


def suggest_export(asset: str, *, group: str = "", folder: str = "", schema: str = "") -> str:
    """Return a reason why an asset might be an export, or an empty string if there is none.

    The reason is based on words in the asset's key prefix, group, folder, or schema. It is only a hint, and never
    causes a step to be blocked.
    """
    candidates = {"key prefix": asset.rpartition("/")[0], "group": group, "folder": folder, "schema": schema}
    for label, name in candidates.items():
        text = name.lower()
        match = _EXPORT_KEYWORDS.search(text) or (
            None if _IMPORT_FOLDER.search(text) else _EXPORT_FOLDER.search(text)
        )
        if match:
            return f"the word '{match[2]}' in its {label}"
    return ""


def find_direct_writers(tables: Sequence[ProjectAsset]) -> dict[str, list[str]]:
    """Return the assets that need their own entry if they have personal data, each with how it writes data."""
    read = {parent for table in tables for parent in table.parents if parent != table.asset}
    writers: dict[str, list[str]] = {}
    for table in tables:
        # Downstream models read an external model's file, but not a file that a hook writes.
        files = [call for call in table.file_writes if call != "external" or table.asset not in read]
        if calls := list(dict.fromkeys((*table.direct_writes, *files))):
            writers[table.asset] = calls
    return writers


def find_remote_io_managers(stores: Sequence[Sequence[str]]) -> set[str]:
    """Return the keys of the IO managers that write to a remote service, where other parties might read the data.

    Such an IO manager is only weak evidence of an export, which an exact entry overrides. It is left out of the
    result if it stores more than half of the project's assets.

    `stores` has one item per asset. Each item lists the key, class, and locations of that asset's IO manager.
    """
    counts = Counter(store[0] for store in stores if store and _REMOTE_STORE.search(" ".join(store[1:])))
    return {key for key, count in counts.items() if 2 * count <= len(stores)}


def detect_export(
    asset: str, *, group: str = "", folder: str = "", store: Sequence[str] = (), published: bool = False
) -> str:
    """Return why an asset looks like an export, or an empty string if it doesn't.

    Args:
        asset: the asset's name, without the member's domain.
        folder: the folder of a dbt model within its project.
        store: the key, class, and locations of the asset's IO manager.
        published: whether Comity's IO manager copies the asset to partners.
    """
    if published:
        return "its IO manager copies it to partners"
    candidates = {"its name": asset, "its group": group, "its folder": folder}
    if store:
        candidates[f"its IO manager {store[0]}"] = re.sub(r"([a-z])([A-Z])", r"\1_\2", " ".join(store))
    matches = ((label, _EXPORT_KEYWORDS.search(text.lower())) for label, text in candidates.items())
    return next((f"the word '{match[2]}' in {label}" for label, match in matches if match), "")


def get_dbt_folder(model: Mapping[str, Any]) -> str:
    """Return the directory of a node of dbt's manifest within its project, or `""` if the node is empty."""
    return "/".join(PurePosixPath(model.get("original_file_path") or "").parts[:-1])


def get_dbt_schema(model: Mapping[str, Any]) -> str:
    return str(model.get("config", {}).get("schema") or "")


def get_dbt_package(manifest: Mapping[str, Any] | None, model: Mapping[str, Any]) -> str:
    """Return the installed package that defines a node of dbt's manifest, or `""` if the root project does."""
    project = (manifest or {}).get("metadata", {}).get("project_name")
    package = str(model.get("package_name") or "")
    return package if project and package != project else ""


def is_outside_exposure(exposure: Mapping[str, Any]) -> bool:
    """Check whether a dbt exposure is an application, or has a name, label, or tag that suggests a third party."""
    tags: list[str] = [*(exposure.get("tags") or ()), *(exposure.get("config", {}).get("tags") or ())]
    text = " ".join([exposure["name"], exposure.get("label") or "", *tags]).lower()
    patterns = (_EXPORT_KEYWORDS, _EXPORT_FOLDER, _THIRD_PARTY)
    return exposure.get("type") == "application" or any(pattern.search(text) for pattern in patterns)
