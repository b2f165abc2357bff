"""Builds the dataset names that OpenLineage and its dbt integration use for files and tables.

These names are sent only to the organization's own node.
"""

from __future__ import annotations

from pathlib import Path

from comity.node.client.step_schemas import DatasetLocation


def build_file_dataset_name(path: object) -> DatasetLocation | None:
    """Return the OpenLineage name of a local path or an S3 or Google Cloud Storage object, or `None` for other URLs."""
    scheme, is_url, rest = str(path).partition("://")
    if not is_url or scheme in ("file", "local"):
        return _build_dataset_name("file", str(Path(rest if is_url else scheme).absolute()))
    bucket, _, key = rest.partition("/")
    canonical_scheme = {"s3": "s3", "s3a": "s3", "gs": "gs", "gcs": "gs"}.get(scheme)
    return _build_dataset_name(f"{canonical_scheme}://{bucket}", key) if canonical_scheme else None


def build_table_dataset_name(namespace: str, *parts: str | None) -> DatasetLocation | None:
    """Return the OpenLineage name of a table. `parts` are its database, schema, and table name."""
    return _build_dataset_name(namespace, ".".join(part for part in parts if part))


def _build_dataset_name(namespace: str, name: str) -> DatasetLocation | None:
    # A path may contain bytes that JSON can't represent.
    return DatasetLocation(namespace, name) if (namespace + name).isprintable() else None
