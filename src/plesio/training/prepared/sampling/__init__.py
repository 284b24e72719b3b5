"""The order and the lengths of a script's data. It reads a sampler from copies, so all learners get the same batches."""
