"""Says whether an IO manager verifies an input, and with which node: that of its step, or its own outside of runs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeVar

from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import GovernedStep
from comity.dagster_bridge.ungoverned_tests import in_test
from comity.node.client import NodeClient
from comity.steps.course.reading import verified
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.node_place import NodePlace, client_of
from comity.steps.storage.input_asset import Found, InputAsset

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
        """The version of one partition that the node admits. Raises as `verified`."""
        if self.step is not None:
            return self.step.read(asset, partition)
        return verified(self.client, asset, partition)

    def client(self) -> NodeClient:
        """Raises: ConfigError: no node is named."""
        if self.step is not None:
            return self.step.client
        if self.gate is not None:
            return self.gate.client()
        return client_of(self.home)
