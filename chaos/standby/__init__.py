"""Scenarios in which a standby coordinator on another machine takes over."""
