"""The routes of the local API, from its OpenAPI document."""

from __future__ import annotations

from typing import Any

from comity.node.api.app import api_document
from manual.markdown import table

_INTRODUCTION = """\
# Local API

Programs on the node's machine call it over HTTP, on the socket `node.sock` in the node directory. The Python client is
`comity.node.client.NodeClient`. Programs on other hosts connect as [workers](../operate.md#connect-workers), and get
only the roles `bridge` or `agent`. The OpenAPI document has the schemas of all requests and answers:

```sh
curl --unix-socket DIR/node.sock -H "Authorization: Bearer $(cat DIR/tokens/reader)" http://node/openapi.json
```"""


def page() -> str:
    """Return the page."""
    document = api_document()
    parts = [_INTRODUCTION, "## Conventions", document["info"]["description"].strip()]
    for role in document["tags"]:
        rows = (
            (f"`{method.upper()} {path}`", operation["summary"] + ".", _query(operation))
            for path, operations in document["paths"].items()
            for method, operation in operations.items()
            if role["name"] in operation["tags"]
        )
        parts += [
            f"## Role `{role['name']}`",
            role["description"],
            table(("route", "purpose", "query"), rows),
        ]
    return "\n\n".join(parts)


def _query(operation: dict[str, Any]) -> str:
    return ", ".join(
        f"`{param['name']}`" for param in operation.get("parameters", ()) if param["in"] == "query"
    )
