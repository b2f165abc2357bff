"""Fetches and unwraps a step's keys for sealed assets, waiting for writers that are offline.

The keys are kept only in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Final

from comity.node.client import CodedReason, NodeError, StepResponse
from comity.node.client.key_transport import KeysByHeader, KeysRequest, KeyUnwrapper, Recipient
from comity.protocol.errors import ConfigError
from comity.protocol.exchange.sealing import encode_recipient_statement
from comity.steps.lifecycle.errors import ReadRefused, StepDeferred, StepRefused, translate_node_error
from comity.steps.node_access.retrying_client import RetryingClient

PAUSE_S: Final = 1.0
"""The pause between requests for keys. A node requests the keys for an intent at most once per second."""
RENEWALS_MAX: Final = 5
"""The maximum number of times to request a new decision because the permit expired before the keys arrived."""


@dataclass
class Keyring:
    """The keys that one step has received for sealed data.

    Attributes:
        wait_max_s: How long the step waits for a writer to provide its keys.
        renew_permit: A callback that waits for a new decision after the step's permit has expired.
    """

    client: RetryingClient
    wait_max_s: float
    renew_permit: Callable[[], StepResponse]
    keys: KeysByHeader = field(default_factory=KeysByHeader, repr=False)

    @cached_property
    def _unwrapper(self) -> KeyUnwrapper:
        try:
            return KeyUnwrapper()
        except ConfigError as exc:
            raise StepRefused(str(exc), [CodedReason("sealing_unready", message=str(exc))]) from exc

    def build_recipient(self) -> Recipient:
        """Return the step's public key, in the form that the node needs in order to wrap keys for this step.

        Raises:
            `StepRefused`: if the installed `cryptography` package is too old.
        """
        key = self._unwrapper.public
        return Recipient(key, self.client.sign_statement(encode_recipient_statement(key)))

    def unwrap(self, wrapped: bytes) -> KeysByHeader:
        """Decrypt keys that were wrapped for this step, or raise `StepRefused` if that fails."""
        try:
            return self._unwrapper.unwrap(wrapped)
        except ConfigError as exc:
            raise StepRefused(str(exc), [CodedReason("key_refused", message=str(exc))]) from exc

    def fetch(
        self,
        assets: Sequence[str] = (),
        *,
        decision: StepResponse | None = None,
        to_check: str = "",
        for_intermediates: bool = False,
        same_bytes_in: str | None = None,
    ) -> KeysByHeader:
        """Request decryption keys from the node, add them to the keyring, and return the newly received keys.

        `decision` is the node's response that contains the step's permit. The step may have to wait for an asset's
        writer to provide a key. If the permit expires during that wait, the permit is renewed. The other arguments are
        described in `KeysRequest`.

        Raises:
            `StepError`: if a key is refused, or a writer doesn't respond in time.
        """
        client = self.client
        what = f"Cannot get the key for {', '.join(assets) or 'intermediate op outputs'}"
        intent, permit = (decision.intent, decision.permit) if decision is not None else ("", "")
        request = KeysRequest(
            self.build_recipient(), intent, list(assets), to_check, for_intermediates, permit, same_bytes_in
        )
        deadline = client.clock() + self.wait_max_s
        renewals = 0
        reported_writers = ""
        while True:
            try:
                response = client.fetch_keys(request)
            except NodeError as exc:
                may_renew = exc.code == "permit_expired" and renewals < RENEWALS_MAX
                if not may_renew:
                    raise translate_node_error(ReadRefused, what, exc) from exc
                renewals += 1
                client.pause(PAUSE_S)
                request = replace(request, permit=self.renew_permit().permit)
                continue
            if not response.waits_for:
                break
            if client.is_reconnecting:
                client.pause(PAUSE_S)
                continue
            writers = " and ".join(response.waits_for)
            remaining_s = deadline - client.clock()
            if remaining_s <= 0:
                text = (
                    f"{what}: only {writers} can provide it, and there was no response within"
                    f" {self.wait_max_s:g} s."
                )
                raise StepDeferred(text, [CodedReason("writer_offline", {"member": writers}, message=text)])
            if writers != reported_writers:
                client.warn(
                    f"Waiting up to {remaining_s:.0f} s for {writers} to provide the keys for the step's sealed"
                    " inputs."
                )
                reported_writers = writers
            client.pause(min(PAUSE_S, remaining_s))
        new_keys = {
            header: key for wrapped in response.wrapped for header, key in self.unwrap(wrapped).items()
        }
        self.keys |= new_keys
        return new_keys
