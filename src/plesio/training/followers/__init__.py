"""Followers: processes that keep the newest weights of a run without taking part. See docs/decisions/0022-followers.md."""
