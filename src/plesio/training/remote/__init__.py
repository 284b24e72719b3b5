"""A run whose folder lies at a URL. Its processes use a working copy on the local disk."""
