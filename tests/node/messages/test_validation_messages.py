"""Tests that a value that fails schema validation is described in plain language, without schema jargon."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Annotated, Any, Literal

import msgspec
import pytest

from comity.node.api import operations
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import OutputSpec, StepRequest
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.drafts import build_draft_evaluation_context, draft_intent
from comity.node.messages.validation_errors import describe_validation_error
from comity.node.signing.credentials import CredentialOptions, _build_credential_body
from comity.protocol.bodies.execution import Content
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.serialization.encoding import decode, encode
from memory_coalition import NORTH, MemoryCoalition, derive_test_key
from virtual_time_nodes import create_standalone_core

STEP: dict[str, Any] = {"orchestrator": "d", "run": "r", "step": "s", "job": "j", "code": "c", "outputs": []}


class SampleRequest(msgspec.Struct, forbid_unknown_fields=True):
    mode: Literal["live", "standing"] = "live"
    days: Annotated[int, msgspec.Meta(ge=1, le=9)] = 1
    names: Annotated[
        tuple[Annotated[str, msgspec.Meta(min_length=1, pattern="^[a-z]*$")], ...], msgspec.Meta(max_length=2)
    ] = ()
    sizes: dict[str, float] = {}


@pytest.mark.parametrize(
    ("body", "value", "expected"),
    [
        (
            StepRequest,
            STEP | {"outputs": [{"asset": "a"}, {"asset": "released", "columns": ["x", 3]}]},
            "entry 2 of columns in entry 2 of outputs (released): expected a string, but got an integer",
        ),
        (StepRequest, STEP | {"outputs": [{}]}, "entry 1 of outputs: missing required field asset"),
        (StepRequest, STEP | {"outputs": 3}, "outputs: expected a list, but got an integer"),
        (StepRequest, [], "expected an object, but got a list"),
        (SampleRequest, {"mode": "alive"}, "mode: alive is not an allowed value"),
        (SampleRequest, {"days": 0}, "days: must be at least 1"),
        (SampleRequest, {"days": 10}, "days: must be at most 9"),
        (SampleRequest, {"names": ["a", ""]}, "entry 2 of names: must not be empty"),
        (SampleRequest, {"names": ["A"]}, "entry 1 of names: contains invalid characters"),
        (SampleRequest, {"names": ["a", "b", "c"]}, "names: must have at most 2 entries"),
        (SampleRequest, {"sizes": {"a": "b"}}, "an entry of sizes: expected a number, but got a string"),
        (SampleRequest, {"day": 1}, "unknown field day"),
    ],
)
def test_message_names_invalid_field_and_reason(body: Any, value: Any, expected: str) -> None:
    with pytest.raises(msgspec.ValidationError) as caught:
        msgspec.json.decode(json.dumps(value), type=body)
    assert describe_validation_error(caught.value, value) == expected


def test_record_decode_error_is_rephrased_without_json_path() -> None:
    data = encode(msgspec.structs.replace(Content(b"\0" * 32, 1, "text/csv"), columns=("", "a")))
    with pytest.raises(DecodeError, match=r"\$\.columns\[0\]") as caught:
        decode(data, Content, 1_000)
    assert describe_validation_error(caught.value) == "entry 1 of columns: must not be empty"
    assert describe_validation_error(ValueError("it is too late")) == "it is too late"


async def test_invalid_request_gets_plain_language_error() -> None:
    async def build_body() -> bytes:
        return json.dumps(STEP | {"outputs": [{"asset": "released", "columns": 3}]}).encode()

    request = SimpleNamespace(headers={"content-type": "application/json"}, body=build_body)
    with pytest.raises(
        RequestRefusedError, match=r"^columns in entry 1 of outputs \(released\): expected a list"
    ):
        await operations._parse_json_body(request, StepRequest)


def test_invalid_intent_gets_plain_language_error() -> None:
    coalition = MemoryCoalition((NORTH,))
    core = create_standalone_core(coalition, NORTH)
    credential = coalition[NORTH].credentials["automation/main"][1].id
    request = StepRequest("d", "r", "s", "j", "0" * 64, outputs=[OutputSpec("plain/a", media_type="x" * 300)])
    with pytest.raises(
        RequestRefusedError, match=r"^media_type in entry 1 of classes: must have at most 255"
    ):
        build_draft_evaluation_context(core, draft_intent(core, request, StepDefaults("care", credential)))


def test_invalid_credential_gets_plain_language_error() -> None:
    options = CredentialOptions("person/a", "person", ("data-steward", "No class"))
    with pytest.raises(ConfigError, match="entry 1 of classes: contains invalid characters"):
        _build_credential_body(NORTH, options, ["**"], derive_test_key("a").public_key, None)
