"""Adapters for frameworks: Django, dogpile.cache, SQLAlchemy, FastAPI with Starlette, and grpcio.

Each imports its framework and shared/, but no other adapter. All but SQLAlchemy's have an extra of the same
name. tests/unit/contrib/inner_names.txt lists what they use of the client beyond its public names.
"""
