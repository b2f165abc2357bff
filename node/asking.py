"""The old name of `comity.node.signing.asking`, for programs that were written with it."""

from comity.node.signing.asking import *  # noqa: F403  all of its names
