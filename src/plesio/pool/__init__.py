"""A pool runs the tasks that clients submit. Its coordinator leases them to workers, and records each step in a journal.

docs/concepts/tasks.md follows one task through this code.
"""
