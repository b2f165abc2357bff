"""Generates the reference for the local API's routes from its OpenAPI document."""

from __future__ import annotations

from typing import Any

from comity.node.api.app import build_api_document
from manual.markdown import format_table

_INTRODUCTION = """\
# Local API

Each node serves an HTTP API on the Unix socket `node.sock` in its node directory, for programs that run on the same
machine. From Python, use `comity.node.client.NodeClient`. Programs on other hosts connect as
[workers](../operate.md#connect-workers) and are limited to the `bridge` or `agent` role.

For the schemas of all requests and responses, download the OpenAPI document. Replace `DIR` with the node directory:

```sh
curl --unix-socket DIR/node.sock -H "Authorization: Bearer $(cat DIR/tokens/reader)" http://node/openapi.json
```"""


def page() -> str:
    """Render the local API reference page as Markdown."""
    document = build_api_document()
    parts = [_INTRODUCTION, "## Conventions", document["info"]["description"].strip()]
    for role in document["tags"]:
        rows = (
            (f"`{method.upper()} {path}`", operation["summary"] + ".", _format_query_parameters(operation))
            for path, operations in document["paths"].items()
            for method, operation in operations.items()
            if role["name"] in operation["tags"]
        )
        parts += [
            f"## Role `{role['name']}`",
            role["description"],
            format_table(("Route", "Description", "Query parameters"), rows),
        ]
    return "\n\n".join(parts)


def _format_query_parameters(operation: dict[str, Any]) -> str:
    return ", ".join(
        f"`{param['name']}`" for param in operation.get("parameters", ()) if param["in"] == "query"
    )
