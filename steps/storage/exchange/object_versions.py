"""Deletes the bytes that S3 keeps of deleted and replaced objects: object versions, and parts of unfinished uploads.

Delete markers stay. They hold no data, and removing one can make an earlier object version the current one.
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
"""The end of the name of S3's directory buckets. They have no versions, and list only whole folders."""
_UNSUPPORTED_STATUSES: Final = (HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED)


@dataclass(frozen=True, slots=True)
class ObjectVersion:
    """One content that an object has or had. Its path begins with the bucket."""

    path: str
    id: str
    is_current: bool


def is_s3(filesystem: Any) -> bool:
    return hasattr(filesystem, "call_s3")


def delete_object_versions(
    filesystem: Any, prefix: str, is_unwanted: Callable[[ObjectVersion], bool]
) -> set[str]:
    """Delete some object versions, and see that they are gone. Returns the paths of their objects."""
    unwanted = list(filter(is_unwanted, list_object_versions(filesystem, prefix)))
    # The oldest come first, because their locks end first.
    for version in reversed(unwanted):
        bucket, _, key = version.path.partition("/")
        filesystem.call_s3("delete_object", Bucket=bucket, Key=key, VersionId=version.id)
    if any(map(is_unwanted, list_object_versions(filesystem, prefix) if unwanted else ())):
        raise OSError("an object version is still listed after it was deleted")
    return {version.path for version in unwanted}


def abort_uploads(filesystem: Any, path: str) -> None:
    """Delete the parts that killed writers have left of one object. MinIO lists them only by the whole key."""
    bucket, _, key = path.partition("/")
    prefix = f"{path.rpartition('/')[0]}/" if bucket.endswith(_DIRECTORY_BUCKET_SUFFIX) else path
    for upload in list(
        _iter_paginated_entries(filesystem, "list_multipart_uploads", prefix, "Uploads", "UploadIdMarker")
    ):
        if upload["Key"] == key:
            filesystem.call_s3("abort_multipart_upload", Bucket=bucket, Key=key, UploadId=upload["UploadId"])


def list_object_versions(filesystem: Any, prefix: str) -> list[ObjectVersion]:
    """The object versions below a prefix; none if the bucket has never had versions, or cannot have any."""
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
    """Whether a bucket that lists no versions has none. It has a status from the day of its first versioning."""
    try:
        return not filesystem.call_s3("get_bucket_versioning", Bucket=bucket).get("Status")
    except OSError as exc:
        return bucket.endswith(_DIRECTORY_BUCKET_SUFFIX) or all(map(_is_unsupported, (listing_error, exc)))


def _is_unsupported(error: OSError) -> bool:
    """Whether the store lacks a call. A missing right or an outage says nothing about versions."""
    response: Any = getattr(error.__cause__, "response", None) or {}
    return response.get("ResponseMetadata", {}).get("HTTPStatusCode") in _UNSUPPORTED_STATUSES


def _iter_paginated_entries(
    filesystem: Any, call: str, prefix: str, field: str, marker: str
) -> Iterator[Any]:
    """The entries on all pages of a listing."""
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
