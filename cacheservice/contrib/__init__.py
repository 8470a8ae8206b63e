"""Adapters for frameworks: Django, dogpile.cache, FastAPI with Starlette, and grpcio.

Each is a module of its own, needs the extra of the same name, and imports its framework.
"""
