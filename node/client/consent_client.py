# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001  # this function extends the client
"""Asks the node what an owner's consent to copies of a partner's table would give up."""

from __future__ import annotations

from dataclasses import dataclass

from comity.node.client.node_client import NodeClient, _quote_url_part


@dataclass(frozen=True, slots=True)
class ConsentLoss:
    """One of your tables whose data would reach `recipient` on easier terms than its data class is released on."""

    source: str
    data_class: str
    recipient: str


def list_consent_losses(client: NodeClient, asset: str, to: str) -> list[ConsentLoss]:
    path = f"/v1/consent-losses/{_quote_url_part(asset, safe='/')}?to={_quote_url_part(to)}"
    return client._get(path, list[ConsentLoss])
