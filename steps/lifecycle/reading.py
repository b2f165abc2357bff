"""Reads an input's version once, has the node verify it, and decrypts it if it is sealed. Only then is it parsed."""

from __future__ import annotations

import base64
from collections.abc import Callable
from dataclasses import replace
from typing import TypeAlias, TypeVar

from comity.node.client import CodedReason, NodeClient, NodeError, ReadRequest, ReadResponse, StepResponse
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import SealedFileHeader
from comity.steps.lifecycle.errors import ReadRefused, build_node_unavailable_error, translate_node_error
from comity.steps.storage.input_asset import InputAsset, InputRejectedError, find_accepted_version
from comity.steps.storage.interfaces import KEY_UNAVAILABLE_MESSAGE, StoredVersion, describe_asset_partition
from comity.steps.storage.samples_and_previews import IN_PLACE, get_output_folder

C = TypeVar("C")
KeyLookup: TypeAlias = Callable[[SealedFileHeader], bytes | None]
"""Gives the key of a sealed file; None if the reader gets none."""


def read_verified_version(
    client: Callable[[], NodeClient],
    asset: InputAsset[C],
    partition: str,
    answer: StepResponse | None = None,
    *,
    to_check: bool = False,
) -> StoredVersion[C]:
    """The stored version of one partition that the node admits by its record. A sealed one still has to be `opened`.

    Args:
        client: gives the client, when there is a version to ask about.
        answer: the decision on the step that reads; None for a read outside of any step.
        to_check: whether only a check reads it. A check may read a version whose check has failed.

    Raises:
        ReadRefused: the node admits no version, or denies the request.
        NodeUnavailable: the node gives no answer, or the settings to reach it are wrong.
        FileError: there is no version, or there are several.
    """

    def verify_with_node(version: StoredVersion[C]) -> ReadResponse:
        request = ReadRequest(
            intent=answer.intent if answer is not None else "",
            asset=asset.name,
            digest=version.digest,
            size=version.size,
            partition=partition,
            sidecar=base64.b64encode(version.sidecar).decode("ascii"),
            to_check=to_check,
            fetched=version.fetched,
            realm=answer.apart if answer is not None else "",
        )
        what = f"Cannot verify {describe_asset_partition(asset.name, partition)}"
        try:
            return client().verify_input(request)
        except NodeError as exc:
            raise translate_node_error(ReadRefused, what, exc) from exc
        except ConfigError as exc:
            raise build_node_unavailable_error(what, exc) from exc

    try:
        return find_accepted_version(
            asset, partition, verify_with_node, get_output_folder(answer) if answer is not None else IN_PLACE
        )
    except InputRejectedError as exc:
        details = {"input": asset.name, "digest": exc.digest}
        if partition:
            details["partition"] = partition
        raise ReadRefused(str(exc), exc.causes, answer, details=details) from exc


def decrypt_version(version: StoredVersion[C], get_key: KeyLookup | None = None) -> StoredVersion[C]:
    """An admitted version, ready to be parsed. A sealed one is decrypted, and compared with the admitted digest.

    Raises:
        StepError: the reader gets no key. A reader without a permit has no `key_of`.
        FileError: the file is cut or changed.
    """
    if version.sealed is None:
        return version
    header, decrypt = version.sealed
    key = get_key(header) if get_key is not None else None
    if key is None:
        reason = (
            "is sealed, and none of this step's keys can decrypt it. Either the file was modified, or none"
            " of the step's permitted outputs reads it."
        )
        text = f"{version.where} {KEY_UNAVAILABLE_MESSAGE if get_key is None else reason}"
        raise ReadRefused(text, [CodedReason("input_sealed", {"asset": header.asset}, message=text)])
    return replace(version, content=decrypt(key), sealed=None)
