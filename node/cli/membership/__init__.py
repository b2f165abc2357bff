"""The commands of `comity coalition`: found a coalition, join it, and change its members."""
