"""A step's access to its node: locating the node, identifying the requester, and retrying requests."""
