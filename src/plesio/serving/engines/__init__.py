"""Engines run a model inside a replica. `base.Engine` is their interface."""
