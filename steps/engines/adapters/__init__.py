"""The database engine adapters, with one module for each engine.

Each module's `ENGINE` is a subclass of `engine_base.Engine`, and imports its driver only when it is used.
"""
