"""Peer-to-peer networking, which moves bytes from one node to another.

`gossip/transport.py` defines the interface, and `gossip/libp2p_transport.py` implements it. The tests have an in-memory
implementation. This package doesn't interpret payloads. A peer's network key allows the peer to connect, but doesn't
prove anything about the records that it sends.
"""
