"""The inputs to decisions: a coalition's state, evidence, and the classes and obligations attached to data."""
