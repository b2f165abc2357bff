"""The inputs of decisions: a coalition's state, evidence, and the classes and obligations that data carry."""
