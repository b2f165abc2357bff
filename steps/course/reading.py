"""Reads a version of an asset: finds it, reads it once, and has the node verify it. Only then may it be parsed."""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import TypeVar

from comity.node.client import NodeClient, NodeError, ReadAnswer, ReadForm, StepAnswer
from comity.protocol.errors import ConfigError
from comity.steps.course.errors import ReadRefused, unanswered, unavailable
from comity.steps.storage.input_asset import InputAsset, NotAdmittedError, admitted
from comity.steps.storage.port import Found, words_of
from comity.steps.storage.unpromoted import IN_PLACE, kept_in

C = TypeVar("C")


def verified(
    client: Callable[[], NodeClient],
    asset: InputAsset[C],
    partition: str,
    answer: StepAnswer | None = None,
    *,
    to_check: bool = False,
) -> Found[C]:
    """The version of one partition that the node admits.

    Args:
        client: gives the client, when there is a version to ask about.
        answer: the decision on the step that reads; None for a read outside of any step.
        to_check: whether only a check reads it. A check may read a version whose check has failed.

    Raises:
        ReadRefused: the node admits no version.
        NodeUnavailable: the node gives no answer.
        FileError: there is no version, or there are several.
    """

    def ask(found: Found[C]) -> ReadAnswer:
        form = ReadForm(
            intent=answer.intent if answer is not None else "",
            asset=asset.name,
            digest=found.digest,
            size=found.size,
            partition=partition,
            sidecar=base64.b64encode(found.sidecar).decode("ascii"),
            to_check=to_check,
            realm=answer.apart if answer is not None else "",
        )
        what = f"{words_of(asset.name, partition)} cannot be verified"
        try:
            return client().read(form)
        except NodeError as exc:
            raise unanswered(ReadRefused, what, exc) from exc
        except ConfigError as exc:
            raise unavailable(what, exc) from exc

    try:
        return admitted(asset, partition, ask, kept_in(answer) if answer is not None else IN_PLACE)
    except NotAdmittedError as exc:
        details = {"input": asset.name, "digest": exc.digest} | (
            {"partition": partition} if partition else {}
        )
        raise ReadRefused(str(exc), exc.causes, answer, details=details) from exc
