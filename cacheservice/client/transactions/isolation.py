"""Follows the statements that change the isolation level of a connection."""

from cacheservice.client.transactions.statements import Level, Statement


class StatedLevel:
    """The level that statements have set on one connection of the driver, which a pool may pass on.

    It counts only where it is higher than the configured one, since a statement may fail or be rolled back.
    """

    def __init__(self) -> None:
        self._of_session = self._of_transaction = Level.READ_COMMITTED

    def observe(self, statement: Statement, *, in_transaction: bool) -> None:
        if (level := statement.level) is None:
            return
        if not statement.is_for_session:  # Outside a transaction, MySQL keeps it for the next.
            self._of_transaction = max(self._of_transaction, level)
        elif in_transaction:
            self._of_session = max(level, min(self._of_session, Level.SNAPSHOT))
        else:
            self._of_session = level

    def transaction_ended(self) -> None:
        self._of_transaction = Level.READ_COMMITTED

    @property
    def level(self) -> Level:
        return max(self._of_session, self._of_transaction)
