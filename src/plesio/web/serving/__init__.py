"""The HTTP interface of `plesio serve`. It uses plain ASGI, because a web framework would cost more than a small model."""
