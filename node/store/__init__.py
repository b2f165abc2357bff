"""The store's interface, and its SQLite implementation.

Begin with `port`, which says what a store has to do. `tables` has the schema, and `upgrade` the way from older
schemas. The rows of `by_asset` follow from records, and `notes` are what a node keeps for itself.
"""
