"""Encrypts and decrypts the values passed between the ops of a graph that has sealed data, using the step's key."""

from __future__ import annotations

import hashlib
import io
import pickle
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from comity.node.client import CodedReason
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES, compute_salted_digest
from comity.steps.lifecycle.errors import ReadRefused, translate_store_errors
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.disk.sealed_files import create_sealing_writer, parse_sealed_file


@dataclass(frozen=True, slots=True)
class SealedValue:
    """A pickled value that has been encrypted in the sealed file format."""

    data: bytes = field(repr=False)


def encrypt_intermediate_value(step: StepLifecycle, value: object) -> object:
    """Encrypt a value that is passed between ops if the step has sealed data, and otherwise return it unchanged.

    Raises:
        `StepError`: if the node doesn't provide a key.
    """
    if not step.has_sealed_data:
        return value
    plain = pickle.dumps(value)
    sealed = io.BytesIO()
    salt = secrets.token_bytes(CONTENT_SALT_BYTES)
    create_sealing_writer(
        plain,
        compute_salted_digest(hashlib.sha256(plain).hexdigest(), salt),
        *step.get_intermediate_key(),
        salt,
    )(sealed)
    return SealedValue(sealed.getvalue())


def decrypt_intermediate_value(step: StepLifecycle | None, value: SealedValue) -> object:
    """Decrypt and unpickle a value that an earlier op in the same graph stored.

    Raises:
        `StepError`: if the value was sealed by a different step or has been modified.
    """
    with translate_store_errors(ReadRefused, "Cannot read the output of an upstream op", None):
        file = parse_sealed_file(Path("the op output"), value.data)
        heading, key = step.get_intermediate_key() if step is not None and step.has_permit else (None, b"")
        if file is None or file.heading != heading:
            text = (
                "The output of an upstream op was sealed under a different permit. Materialize the whole"
                " asset again."
            )
            raise ReadRefused(text, [CodedReason("input_sealed", message=text)])
        # Unpickling is safe, because only a process under this permit can have written these bytes.
        return pickle.loads(file.decrypt(key).data)  # noqa: S301
