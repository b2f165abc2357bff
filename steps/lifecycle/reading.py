"""Reads an input version once, has the node verify it, and decrypts it if it is sealed, all before it is parsed."""

from __future__ import annotations

import base64
from collections.abc import Callable
from dataclasses import replace
from typing import TypeAlias

from comity.node.client import CodedReason, NodeClient, NodeError, ReadRequest, ReadResponse, StepResponse
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import SealedFileHeader
from comity.steps.lifecycle.errors import ReadRefused, build_node_access_error, translate_node_error
from comity.steps.storage.input_asset import InputAsset, InputRejectedError, find_accepted_version
from comity.steps.storage.interfaces import KEY_UNAVAILABLE_MESSAGE, StoredVersion, describe_asset_partition
from comity.steps.storage.samples_and_previews import IN_PLACE, get_output_folder

KeyLookup: TypeAlias = Callable[[SealedFileHeader], bytes | None]
"""A callback that returns the key for a sealed file, or `None` if the reader isn't given a key."""


def read_verified_version[C](
    client: Callable[[], NodeClient],
    asset: InputAsset[C],
    partition: str,
    response: StepResponse | None = None,
    *,
    to_check: bool = False,
    is_waived: bool = False,
) -> StoredVersion[C]:
    """Return the stored version of a partition, after the node has verified it against its record.

    A sealed version must still be passed to `decrypt_version`.

    Args:
        client: A function that returns the node client. It is called only once there is a version to verify.
        response: The decision for the reading step, or `None` for a read outside of any step.
        to_check: Whether the version is read only to run a data quality check. Such a read is allowed even if the
            version has failed an earlier check.
        is_waived: Whether the user accepts a record without a digest even if it has a gap.

    Raises:
        `ReadRefused`: if the node accepts no version, or denies the request.
        `NodeUnavailable`: if the node doesn't respond.
        `StepRefused`: if the token or the connection settings are invalid.
        `FileError`: if there is no version, or there are several.
    """

    def verify_with_node(version: StoredVersion[C]) -> ReadResponse:
        request = ReadRequest(
            intent=response.intent if response is not None else "",
            asset=asset.name,
            digest=version.digest,
            size=version.size,
            partition=partition,
            sidecar=base64.b64encode(version.sidecar).decode("ascii"),
            to_check=to_check,
            is_waived=is_waived,
            fetched=version.fetched,
            realm=response.apart if response is not None else "",
        )
        what = f"Cannot verify {describe_asset_partition(asset.name, partition)}"
        try:
            return client().verify_input(request)
        except NodeError as exc:
            raise translate_node_error(ReadRefused, what, exc) from exc
        except ConfigError as exc:
            raise build_node_access_error(what, exc) from exc

    try:
        return find_accepted_version(
            asset,
            partition,
            verify_with_node,
            get_output_folder(response) if response is not None else IN_PLACE,
        )
    except InputRejectedError as exc:
        details = {"input": asset.name, "digest": exc.digest}
        if partition:
            details["partition"] = partition
        raise ReadRefused(str(exc), exc.causes, response, details=details) from exc


def decrypt_version[C](version: StoredVersion[C], get_key: KeyLookup | None = None) -> StoredVersion[C]:
    """Return a verified version that is ready to parse, decrypting it if it is sealed.

    The decrypted data is compared with the digest that the node verified. `get_key` is the function that looks up the
    decryption key. A caller without a permit omits it, and so can't read a sealed version.

    Raises:
        `StepError`: if no key is available, or a partner's file has a column that its record doesn't list.
        `FileError`: if the file is truncated or has been modified.
    """
    if version.sealed is None:
        return _require_recorded_columns(version)
    header, decrypt = version.sealed
    key = get_key(header) if get_key is not None else None
    if key is None:
        reason = (
            "is sealed, and none of this step's keys can decrypt it. Either the file was modified, or none"
            " of the step's permitted outputs reads it."
        )
        text = f"{version.where} {KEY_UNAVAILABLE_MESSAGE if get_key is None else reason}"
        raise ReadRefused(text, [CodedReason("input_sealed", {"asset": header.asset}, message=text)])
    return _require_recorded_columns(replace(version, content=decrypt(key), sealed=None))


def _require_recorded_columns[C](version: StoredVersion[C]) -> StoredVersion[C]:
    if version.recorded_columns:
        from comity.steps.lifecycle.partner_columns import require_recorded_columns

        require_recorded_columns(version)
    return version
