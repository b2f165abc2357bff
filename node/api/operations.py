"""Declares HTTP routes, and parses each request's path, query string, and JSON body into handler arguments.

Invalid requests are refused with `form_invalid`. An operation consists of a path and a handler function, whose
parameters determine what it receives from the request:

- A parameter of type `Request` receives the request itself.
- `Annotated[T, FromRequest(function)]` receives the result of an async function, whose parameters follow these same
  rules.
- A parameter named after a path segment receives that segment as a string.
- A dataclass parameter receives the JSON body.
- Any other parameter receives a query string value. `msgspec.Meta` sets its bounds and its description in the OpenAPI
  document. A trailing underscore is dropped from the name, so that a query parameter can be called `class`.

To keep startup fast, annotations are not read until the first request or until the OpenAPI document is built. A
handler's docstring becomes its summary in that document.
"""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, is_dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, TypeAlias, cast, get_type_hints

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from comity.node.client.problems import RequestRefusedError
from comity.node.messages.validation_errors import describe_validation_error

Function: TypeAlias = Callable[..., Awaitable[Any]]

_IN_PATH: Final = re.compile(r"{(\w+)(?::\w+)?}")
_IS_JSON: Final = re.compile(r"application/(?:[\w.+-]+\+)?json *(?:;.*)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class FromRequest:
    """An annotation that marks a handler parameter whose value `resolver` computes from the request."""

    resolver: Function


class BodyContent(NamedTuple):
    """The media type of an HTTP body, and its JSON schema if it has one."""

    media_type: str
    schema: Mapping[str, Any] | None = None


class HandlerParameters:
    """A route handler's parameters, grouped by the part of the request that provides their values."""

    def __init__(self, function: Function, path_parameter_names: Iterable[str]) -> None:
        self._function = function
        self._request_parameter_names: list[str] = []
        self.resolved_parameters: dict[str, HandlerParameters] = {}
        self.body_parameter: tuple[str, type] | None = None
        path: list[tuple[str, Any]] = []
        query: list[tuple[str, Any] | tuple[str, Any, Any]] = []
        hints = get_type_hints(function, include_extras=True)
        for name, parameter in inspect.signature(function).parameters.items():
            hint: Any = hints[name]
            markers = [
                annotation
                for annotation in getattr(hint, "__metadata__", ())
                if isinstance(annotation, FromRequest)
            ]
            if markers:
                self.resolved_parameters[name] = HandlerParameters(markers[0].resolver, path_parameter_names)
            elif hint is Request:
                self._request_parameter_names.append(name)
            elif name in path_parameter_names:
                path.append((name, hint))
            elif is_dataclass(hint):
                self.body_parameter = name, cast("type", hint)
            elif parameter.default is parameter.empty:
                query.append((name, hint))
            else:
                query.append((name, hint, parameter.default))
        self.path = msgspec.defstruct("Path", path)
        self.query = msgspec.defstruct("Query", query, kw_only=True, rename=lambda name: name.rstrip("_"))

    async def call_handler(self, request: Request) -> Any:
        """Parse a request into arguments and call the handler. Invalid values are refused with `form_invalid`."""
        arguments = dict.fromkeys(self._request_parameter_names, request)
        for name, nested in self.resolved_parameters.items():
            arguments[name] = await nested.call_handler(request)
        arguments |= msgspec.structs.asdict(_convert_or_refuse(request.path_params, self.path))
        arguments |= msgspec.structs.asdict(_convert_or_refuse(dict(request.query_params), self.query))
        if self.body_parameter is not None:
            name, target_type = self.body_parameter
            arguments[name] = await _parse_json_body(request, target_type)
        return await self._function(**arguments)


def _convert_or_refuse(values: Mapping[str, Any], target_type: type[Any]) -> Any:
    try:
        return msgspec.convert(values, target_type, strict=False)
    except msgspec.ValidationError as exc:
        raise RequestRefusedError("form_invalid", describe_validation_error(exc, values), 422) from exc


async def _parse_json_body(request: Request, target_type: type[Any]) -> Any:
    if not _IS_JSON.fullmatch(request.headers.get("content-type", "")):
        hint = "Send the header `Content-Type: application/json`."
        raise RequestRefusedError("form_invalid", "The request's content type is not JSON.", 422, hint)
    body = await request.body()
    try:
        return msgspec.json.decode(body, type=target_type, strict=False)
    except msgspec.ValidationError as exc:
        raise RequestRefusedError(
            "form_invalid", describe_validation_error(exc, _decode_untyped_body(body)), 422
        ) from exc
    except (msgspec.DecodeError, RecursionError) as exc:
        raise RequestRefusedError(
            "form_invalid", f"The request body is not valid UTF-8 JSON: {exc}", 422
        ) from exc


def _decode_untyped_body(body: bytes) -> object:
    """Decode a JSON body without validation, for use in an error message. Return `None` if it cannot be decoded."""
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(body)
    return None


@dataclass(frozen=True)
class Operation:
    """One API endpoint: an HTTP method, a path, and the handler function.

    Attributes:
        check: Called before the parameters are parsed, so that it can refuse the request.
        response_type: The type of the JSON response, or a `BodyContent` for another media type. It is used in the
            OpenAPI document.
        headers: The response headers, for the OpenAPI document.
        tag: The role that the OpenAPI document lists the operation under.
    """

    method: str
    path: str
    function: Function
    check: Callable[[Request], None] | None = None
    response_type: object = None
    headers: object = None
    tag: str = ""

    @cached_property
    def parameters(self) -> HandlerParameters:
        return HandlerParameters(self.function, _IN_PATH.findall(self.path))

    @cached_property
    def route(self) -> Route:
        route = Route(self.path, self.handle_request, methods=[self.method])
        # Otherwise, Starlette would also respond to HEAD requests, with the body of the GET response.
        route.methods = {self.method}
        return route

    async def handle_request(self, request: Request) -> Response:
        if self.check is not None:
            self.check(request)
        response: Response = await self.parameters.call_handler(request)
        return response


@dataclass(frozen=True, slots=True)
class OperationGroup:
    """A group of API endpoints that share a path prefix, an access check, and a tag.

    Use the `get` and `post` decorators to add handlers.
    """

    prefix: str = ""
    check: Callable[[Request], None] | None = None
    tag: str = ""
    operations: list[Operation] = field(default_factory=list[Operation])

    def get[FunctionT: Function](
        self, path: str, response_type: object = None, headers: object = None
    ) -> Callable[[FunctionT], FunctionT]:
        return partial(self._add_operation, "GET", path, response_type, headers)

    def post[FunctionT: Function](
        self, path: str, response_type: object = None
    ) -> Callable[[FunctionT], FunctionT]:
        return partial(self._add_operation, "POST", path, response_type, None)

    def _add_operation[FunctionT: Function](
        self, method: str, path: str, response_type: object, headers: object, function: FunctionT
    ) -> FunctionT:
        self.operations.append(
            Operation(method, self.prefix + path, function, self.check, response_type, headers, self.tag)
        )
        return function
