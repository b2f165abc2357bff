"""The local HTTP API: routes, access, and the server on the Unix socket.

`app` puts the routes together; each `*_routes` module has those of one role or subject.
"""
