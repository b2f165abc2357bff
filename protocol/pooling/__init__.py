"""Data types for pooled queries: table definitions, offer and query records, and the aggregates that sites return.

Spec: docs/spec/pooling.md.
"""
