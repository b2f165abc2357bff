"""Implements `comity dev`, which runs a coalition of three temporary members on one laptop.

Start reading at `node/dev/folder.py`, which describes what the command creates.
"""
