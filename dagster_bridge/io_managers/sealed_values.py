"""Encrypts and decrypts the values between the ops of a graph with sealed data, under a key of their step."""

from __future__ import annotations

import hashlib
import io
import pickle
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from comity.node.client import CodedReason
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES, salted
from comity.steps.lifecycle.errors import ReadRefused, refusing
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.disk.sealed_files import sealed_in, sealing


@dataclass(frozen=True, slots=True)
class SealedValue:
    """A pickled value as a sealed file."""

    data: bytes = field(repr=False)


def sealed_value(step: StepLifecycle, value: object) -> object:
    """The value to store: sealed if the step has sealed data. Raises: StepError: the node gives no key."""
    if not step.has_sealed:
        return value
    plain, sealed = pickle.dumps(value), io.BytesIO()
    salt = secrets.token_bytes(CONTENT_SALT_BYTES)
    sealing(plain, salted(hashlib.sha256(plain).hexdigest(), salt), *step.own_key(), salt)(sealed)
    return SealedValue(sealed.getvalue())


def opened_value(step: StepLifecycle | None, value: SealedValue) -> object:
    """The value that an earlier op has stored. Raises: StepError: another step has sealed it, or it was changed."""
    with refusing(ReadRefused, "Cannot read the output of an upstream op", None):
        file = sealed_in(Path("the op output"), value.data)
        heading, key = step.own_key() if step is not None and step.has_permit else (None, b"")
        if file is None or file.heading != heading:
            text = (
                "The output of an upstream op was sealed under a different permit. Materialize the whole"
                " asset again."
            )
            raise ReadRefused(text, [CodedReason("input_sealed", message=text)])
        # Only a process under this permit can have written these bytes.
        return pickle.loads(file.opened(key).data)  # noqa: S301
