"""Pooled queries: the `terms` of a table, the `records` of offers and questions, and the `figures` of answers.

Spec: docs/spec/pooling.md.
"""
