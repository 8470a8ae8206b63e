"""Adapters for frameworks: Django, dogpile.cache, SQLAlchemy, FastAPI with Starlette, and grpcio.

Each is a module of its own, and imports its framework. All but SQLAlchemy's have an extra of the same name.
"""
