"""Validates the source and destination that a run of `comity export` sends with its request."""

from __future__ import annotations

from comity.node.client.delivery_schemas import EXPORT_ORCHESTRATOR
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import StepRequest
from comity.node.messages.escaping import is_visible
from comity.protocol.bodies.deliveries import LOCATION_CHARS_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names


def require_valid_route(request: StepRequest) -> None:
    """Refuse a request that has a route but isn't an export, or whose route isn't safe to display."""
    route = request.route
    if route is None:
        return
    if request.orchestrator != EXPORT_ORCHESTRATOR:
        message = f"A request can have a route only if its orchestrator is {EXPORT_ORCHESTRATOR}."
        raise RequestRefusedError("form_invalid", message, 422)
    for name, text in (("source", route.source), ("destination", route.destination)):
        if not 0 < len(text) <= LOCATION_CHARS_MAX or not is_visible(text):
            message = (
                f"The export's {name} must have 1 to {LOCATION_CHARS_MAX:,} characters, and no control or"
                " invisible characters."
            )
            raise RequestRefusedError("form_invalid", message, 422)
    if len(route.name_in_zip) > LOCATION_CHARS_MAX or not is_visible(route.name_in_zip):
        message = "The file's name within the ZIP file is too long, or has control or invisible characters."
        raise RequestRefusedError("form_invalid", message, 422)
    if route.source_rows is not None and route.source_rows < 0:
        raise RequestRefusedError("form_invalid", "The export's number of rows can't be negative.", 422)
    # Comity's output restores escaped asset names everywhere, so an approver would read a different destination.
    if unescape_asset_names(route.destination) != route.destination:
        message = "The export's destination can't contain an escaped asset name, which has the form _u-..._."
        raise RequestRefusedError("form_invalid", message, 422)
