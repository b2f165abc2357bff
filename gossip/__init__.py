"""Peer-to-peer networking, which moves bytes from one node to another.

`gossip/transport.py` defines the interface, and `gossip/libp2p_transport.py` implements it. The tests have an in-memory
implementation. Payloads are opaque at this layer: a transport identity authorizes a connection, but never the
statements that are sent over it.
"""
