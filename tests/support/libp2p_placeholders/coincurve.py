"""Lets tests and earlier releases import libp2p directly. Comity itself uses `gossip/libp2p_imports.py`."""

PrivateKey = PublicKey = None
