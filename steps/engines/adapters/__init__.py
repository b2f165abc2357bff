"""One module for each engine. Its `ENGINE` is a subclass of `port.Engine`, and it imports no driver before use."""
