"""Reads the epochs of a user's sampler from copies of it, so that all learners get the same batches."""
