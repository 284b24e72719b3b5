"""Placers start `plesio worker` on other machines for `plesio up`: over SSH, or on a Ray cluster."""
