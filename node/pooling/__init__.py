"""The node's side of pooled queries: a site's offers and responses, and a requester's queries."""
