"""Pooled queries, beside the data: the compiler, a site's figures and their checks, and the asker's step."""
