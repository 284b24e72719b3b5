"""Code that the cores of runs, pools and clients share. A core only decides: it uses no clock, I/O or torch."""
