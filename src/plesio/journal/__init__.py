"""A coordinator's durable state.

Stores keep bytes, and journal.py turns them into facts and state. driver.py runs the coordinator's decisions.
"""
