"""The node's local HTTP API: its routes, access control, and the server on the Unix socket.

Each `*_routes` module defines the routes for one role or topic, and `node/api/app.py` combines them.
"""
