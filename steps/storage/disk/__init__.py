"""Local file handling: names, permissions, locks, and atomic replacement. This package doesn't deal with tables."""
