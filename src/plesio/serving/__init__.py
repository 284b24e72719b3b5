"""`plesio serve`: a router divides requests among replicas, and each replica runs the model in an engine.

docs/concepts/serving.md follows one request through this package. The HTTP interface is in `plesio.web.serving`.
"""
