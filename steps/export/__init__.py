"""Implements `comity export`, which sends the permitted part of a table to a destination as a file."""
