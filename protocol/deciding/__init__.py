"""What decisions are made from: a coalition's state, evidence, and the classes and obligations that data carry."""
