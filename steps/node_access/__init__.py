"""Requests to the node: where it is, who asks, and the client that waits for it."""
