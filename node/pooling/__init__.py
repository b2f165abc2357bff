"""Pooled queries in a node: a site's offers and answers, and the questions of an asker."""
