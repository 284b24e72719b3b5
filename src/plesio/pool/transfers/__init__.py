"""Moves the segments of large values between a pool and its clients and slots on other machines."""
