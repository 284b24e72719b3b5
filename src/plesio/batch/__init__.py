"""`plesio map`: call a function on every record of an input, and write each result exactly once."""

from __future__ import annotations

from plesio.batch.mapping import AllFailed, Progress, Summary, map_records

__all__ = ["AllFailed", "Progress", "Summary", "map_records"]
