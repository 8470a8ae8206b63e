"""Follows the application's database transactions, through the hooks of its framework.

Nothing here sends a statement on the application's connection, or changes how a transaction ends. The hooks
tell a `Transaction` each statement. A loader's `Reads` collect the transactions that it has used, and so say
how old its value may be, and whether it has to wait for a commit. The rules are in
docs/guides/transactions.md.

- statements.py: what the text of a statement says, with the functions of functions.py.
- isolation.py: which rows a connection sees.
- transaction.py, reads.py: the two classes above.
- django.py: the hooks for Django, which follow every client of the process. Those for SQLAlchemy are in its
  adapter. server_default.py asks for the isolation level that Django does not know.
"""

import sys
from types import ModuleType

from cacheservice.client.transactions.transaction import Transaction


def follow_django() -> ModuleType | None:
    """Puts the hooks in place if the process uses Django's ORM, and returns their module."""
    if "django.db" not in sys.modules:
        return None
    from cacheservice.client.transactions import django

    return django


def open_transactions() -> list[Transaction]:
    """Returns Django's transactions that the caller is in."""
    return [] if (django := follow_django()) is None else django.open_transactions()
