"""Builds and searches the index of data subjects: the people an asset version contains decisions about."""
