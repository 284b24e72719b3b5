"""Learners that are groups of processes, for models that one process cannot hold; see docs/decisions/0033-groups.md."""
