"""The old name of `comity.node.client.dagster_webserver`, for programs that were written with it."""

from comity.node.client.dagster_webserver import *  # noqa: F403  all of its names
