"""Lets other libraries take part in a run, or use a pool. Each module needs the library that its name begins with."""
