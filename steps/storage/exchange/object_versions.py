"""Deletes the data that S3 retains for deleted or replaced objects: object versions and incomplete uploads.

Delete markers are left in place. They contain no data, and removing one can make an earlier object version current.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

S3_PERMISSIONS_HINT: Final = (
    "Grant the writer s3:ListBucketVersions, s3:GetObjectVersion, s3:DeleteObjectVersion,"
    " s3:ListBucketMultipartUploads, and s3:AbortMultipartUpload. If an object lock applies, try again"
    " after it expires."
)
_DIRECTORY_BUCKET_SUFFIX: Final = "--x-s3"
"""The name suffix of S3 directory buckets, which have no versioning and can list only whole directories."""
_UNSUPPORTED_STATUSES: Final = (HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """A current or noncurrent version of an S3 object. `path` starts with the bucket name."""

    path: str
    id: str
    is_current: bool


def is_s3(filesystem: Any) -> bool:
    return hasattr(filesystem, "call_s3")


def delete_object_versions(
    filesystem: Any, prefix: str, is_unwanted: Callable[[ObjectVersion], bool]
) -> set[str]:
    """Delete the S3 object versions under `prefix` that match `is_unwanted`, and verify that they are gone.

    Returns:
        The paths of the objects whose versions were deleted.
    """
    unwanted = list(filter(is_unwanted, list_object_versions(filesystem, prefix)))
    # Delete the oldest versions first, because their object locks expire first.
    for version in reversed(unwanted):
        bucket, _, key = version.path.partition("/")
        filesystem.call_s3("delete_object", Bucket=bucket, Key=key, VersionId=version.id)
    if any(map(is_unwanted, list_object_versions(filesystem, prefix) if unwanted else ())):
        raise OSError("an object version is still listed after it was deleted")
    return {version.path for version in unwanted}


def abort_uploads(filesystem: Any, path: str) -> None:
    """Abort the incomplete multipart uploads that killed writers left behind for one object.

    Uploads are looked up per object, because MinIO lists them only by their full key.
    """
    bucket, _, key = path.partition("/")
    prefix = f"{path.rpartition('/')[0]}/" if bucket.endswith(_DIRECTORY_BUCKET_SUFFIX) else path
    for upload in list(
        _iter_paginated_entries(filesystem, "list_multipart_uploads", prefix, "Uploads", "UploadIdMarker")
    ):
        if upload["Key"] == key:
            filesystem.call_s3("abort_multipart_upload", Bucket=bucket, Key=key, UploadId=upload["UploadId"])


def list_object_versions(filesystem: Any, prefix: str) -> list[ObjectVersion]:
    """Return the S3 object versions under `prefix`.

    If the listing fails, an empty list is returned only if the bucket has never had versioning enabled, or doesn't
    support versioning.
    """
    bucket = prefix.partition("/")[0]
    try:
        entries = list(
            _iter_paginated_entries(filesystem, "list_object_versions", prefix, "Versions", "VersionIdMarker")
        )
    except OSError as exc:
        if _is_unversioned(filesystem, bucket, exc):
            return []
        raise
    return [
        ObjectVersion(f"{bucket}/{entry['Key']}", entry["VersionId"], entry["IsLatest"]) for entry in entries
    ]


def _is_unversioned(filesystem: Any, bucket: str, listing_error: OSError) -> bool:
    """Check whether a bucket whose object versions couldn't be listed has never had versioning.

    A bucket reports a versioning status from the time that versioning is first enabled.
    """
    try:
        return not filesystem.call_s3("get_bucket_versioning", Bucket=bucket).get("Status")
    except OSError as exc:
        return bucket.endswith(_DIRECTORY_BUCKET_SUFFIX) or all(map(_is_unsupported, (listing_error, exc)))


def _is_unsupported(error: OSError) -> bool:
    """Check whether an error means that the object store doesn't implement the API call.

    A permission error or an outage doesn't count, because it doesn't reveal whether object versions exist.
    """
    response: Any = getattr(error.__cause__, "response", None) or {}
    return response.get("ResponseMetadata", {}).get("HTTPStatusCode") in _UNSUPPORTED_STATUSES


def _iter_paginated_entries(
    filesystem: Any, call: str, prefix: str, field: str, marker: str
) -> Iterator[Any]:
    """Yield the entries from every page of an S3 listing call."""
    bucket, _, key = prefix.partition("/")
    markers: dict[str, str] = {}
    while True:
        page = filesystem.call_s3(call, Bucket=bucket, Prefix=key, **markers)
        yield from page.get(field, ())
        if not page.get("IsTruncated"):
            return
        next_markers = {
            name: page[f"Next{name}"] for name in ("KeyMarker", marker) if page.get(f"Next{name}")
        }
        if next_markers in ({}, markers):
            raise OSError("the listing was truncated without a marker for the next page")
        markers = next_markers
