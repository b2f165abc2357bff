"""Read a version of an asset: find it, read it once, have the node verify it, and only then parse it."""

from __future__ import annotations

import base64
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

import dagster as dg

from comity.dagster_bridge.gate.failures import (
    ReadRefused,
    refused_locally,
    unanswered,
    unavailable,
)
from comity.dagster_bridge.ungoverned_tests import in_test
from comity.node.client import NodeClient, NodeError, ReadAnswer, ReadForm
from comity.protocol.errors import ConfigError
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_place import NodePlace, client_of
from comity.steps.storage.input_asset import Found, InputAsset, NotAdmittedError, admitted
from comity.steps.storage.unpromoted import IN_PLACE, kept_in

if TYPE_CHECKING:
    from comity.dagster_bridge.gate.gate import Gate
    from comity.dagster_bridge.gate.governed_step import GovernedStep

C = TypeVar("C")


@dataclass(frozen=True, slots=True)
class Reader:
    """The reader of an asset: a step of a run or, without a gate, something outside of any run.

    `stated` are the inputs that the node was told about when the step asked for its permit.
    """

    gate: Gate | None
    step: GovernedStep | None
    home: NodePlace | None
    stated: frozenset[str] = frozenset()

    def verifies(self, asset: InputAsset[Any]) -> bool:
        """Whether the bytes are verified before use.

        A partner's bytes are always verified. For the stated inputs of a step, the node has said whether to verify.
        Other inputs that a function loads, and reads outside of a run, are verified unless the node's list of governed
        assets rules the asset out.
        """
        if in_test():
            return False
        if asset.partners:
            return True
        if self.gate is not None and asset.name in self.stated:
            return self.step is not None and self.step.verifies(asset.name)
        home = self.gate.options.home if self.gate is not None else None
        governed = read_governed_assets(home or self.home)
        return governed is None or governed.name([asset.name])

    def admitted(self, asset: InputAsset[C], partition: str) -> Found[C]:
        """The version of one partition that the node admits.

        Raises:
            ReadRefused: the node admits no version.
            NodeUnavailable: the node gives no answer.
            FileError: there is no version, or there are several.
        """
        step = self.step
        folder = kept_in(step.answer) if step is not None else IN_PLACE
        try:
            found = admitted(asset, partition, partial(self._ask, asset, partition), folder)
        except NotAdmittedError as exc:
            extra = {
                "comity/input": dg.MetadataValue.text(asset.name),
                "comity/digest": dg.MetadataValue.text(exc.digest),
            }
            if partition:
                extra["comity/partition"] = dg.MetadataValue.text(partition)
            answer = step.answer if step is not None else None
            raise refused_locally(ReadRefused, str(exc), exc.causes, answer, extra) from exc
        if step is not None:
            step.reads[asset.name, partition] = found.actuation
            if asset.partners:
                step.partner_reads.add(asset.name)
        return found

    def _ask(self, asset: InputAsset[C], partition: str, found: Found[C]) -> ReadAnswer:
        form = ReadForm(
            intent=self.step.answer.intent if self.step is not None else "",
            to_check=self.step is not None and self.step.only_checks,
            asset=asset.name,
            partition=partition,
            digest=found.digest,
            size=found.size,
            sidecar=base64.b64encode(found.sidecar).decode("ascii"),
            realm=self.step.answer.apart if self.step is not None else "",
        )
        what = f"{asset.words(partition)} cannot be verified"
        try:
            return self.client().read(form)
        except NodeError as exc:
            raise unanswered(ReadRefused, what, exc) from exc
        except ConfigError as exc:
            raise unavailable(what, exc) from exc

    def client(self) -> NodeClient:
        """Raises: ConfigError: no node is named."""
        if self.step is not None:
            return self.step.client
        if self.gate is not None:
            return self.gate.client()
        return client_of(self.home)
