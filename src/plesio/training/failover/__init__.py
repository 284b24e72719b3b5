"""A run whose journal is in a database, so that a standby on another machine can take it over."""
