"""Declares HTTP routes, and parses a request's path, query and JSON body, or refuses it with `form_invalid`.

An operation is a path, and a function whose annotations say what it takes from a request:

- `Request`: the request itself.
- `Annotated[T, FromRequest(function)]`: the result of an async function, whose parameters follow the same rules.
- the name of a part of the path: that part, as text.
- a dataclass: the body, in JSON.
- anything else: a value of the query. `msgspec.Meta` bounds it, and explains it in the OpenAPI document. An underscore
  at the end of a name is left out, so that a value may be named `class`.

Annotations are read at the first request, or for the OpenAPI document. So a node starts quickly. The
docstring of a function is its summary in that document.
"""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, is_dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar, cast, get_type_hints

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from comity.node.client.problems import RequestRefusedError
from comity.node.messages.validation_errors import describe_validation_error

Function: TypeAlias = Callable[..., Awaitable[Any]]
FunctionT = TypeVar("FunctionT", bound=Function)

_IN_PATH: Final = re.compile(r"{(\w+)(?::\w+)?}")
_IS_JSON: Final = re.compile(r"application/(?:[\w.+-]+\+)?json *(?:;.*)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class FromRequest:
    """Marks a parameter that a function makes from the request."""

    resolver: Function


class BodyContent(NamedTuple):
    """The media type of a body, and its schema if it has one."""

    media_type: str
    schema: Mapping[str, Any] | None = None


class HandlerParameters:
    """The parameters of a function, by the part of the request from which they come."""

    def __init__(self, function: Function, in_path: Iterable[str]) -> None:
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
                self.resolved_parameters[name] = HandlerParameters(markers[0].resolver, in_path)
            elif hint is Request:
                self._request_parameter_names.append(name)
            elif name in in_path:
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
        """Call the function for a request. Values that do not fit its annotations are refused with `form_invalid`."""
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
    """The outcome for one asset in an intent."""
    with contextlib.suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(body)
    return None


@dataclass(frozen=True)
class Operation:
    """A path with a method, and the function that answers.

    Attributes:
        check: refuses requests before their parameters are read.
        answers_with: the type of the answer in JSON, or another `BodyContent`. It is for the OpenAPI document, as are the
            answer's `headers` and `tag`, which names a role.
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
        # Starlette would also answer HEAD, with the body of GET.
        route.methods = {self.method}
        return route

    async def handle_request(self, request: Request) -> Response:
        if self.check is not None:
            self.check(request)
        response: Response = await self.parameters.call_handler(request)
        return response


@dataclass(frozen=True, slots=True)
class OperationGroup:
    """Operations with a common beginning of the path, check and tag. Its decorators add functions."""

    prefix: str = ""
    check: Callable[[Request], None] | None = None
    tag: str = ""
    operations: list[Operation] = field(default_factory=list[Operation])

    def get(
        self, path: str, response_type: object = None, headers: object = None
    ) -> Callable[[FunctionT], FunctionT]:
        return partial(self._add_operation, "GET", path, response_type, headers)

    def post(self, path: str, response_type: object = None) -> Callable[[FunctionT], FunctionT]:
        return partial(self._add_operation, "POST", path, response_type, None)

    def _add_operation(
        self, method: str, path: str, response_type: object, headers: object, function: FunctionT
    ) -> FunctionT:
        self.operations.append(
            Operation(method, self.prefix + path, function, self.check, response_type, headers, self.tag)
        )
        return function
