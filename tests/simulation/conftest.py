"""Caches work that every member in a simulation would otherwise repeat."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache

import pytest

from comity.attestation.authority import verification as verification_module
from comity.protocol.serialization import body_decoding as records_module
from comity.protocol.serialization import envelope as envelope_module
from comity.protocol.serialization.encoding import decode


@pytest.fixture(autouse=True, scope="module")
def _cached_record_verification() -> Iterator[None]:
    """Cache record decoding and verification, which make up most of the work and are the same for every member."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(verification_module, "verify_signature", cache(verification_module.verify_signature))
        for module in (envelope_module, records_module):
            patch.setattr(module, "decode", cache(decode))
        yield
