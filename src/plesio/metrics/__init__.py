"""Serves the state of a pool, or of training runs, to Prometheus. `plesio metrics` runs it as a separate process."""
