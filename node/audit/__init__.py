"""Reports for auditors and statements of usage: folders that a node signs, and that a stranger checks."""
