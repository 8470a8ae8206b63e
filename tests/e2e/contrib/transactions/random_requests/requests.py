"""What a worker does to the database in the same way with either framework. It uses no cache."""

from importlib import import_module

from tests.e2e.contrib.transactions.databases import vendor_of
from tests.e2e.contrib.transactions.random_requests.programs import ROWS, WORKERS
from tests.e2e.contrib.transactions.random_requests.statements import POSTGRES_OPTIONS, TracedConnection


def part_of(framework, part):
    """Imports the `requests` or the `caches` of a framework."""
    return import_module(f"{__package__}.{framework}_{part}")


def driver_options(url, level):
    match vendor_of(url):
        case "postgresql" if "server" in level:
            return {"options": POSTGRES_OPTIONS + r" -c default_transaction_isolation=repeatable\ read"}
        case "postgresql":
            return {"options": POSTGRES_OPTIONS}
        case "sqlite":
            return {"factory": TracedConnection}
    return {}


class Requests:
    """A subclass adds `sql`, and the other actions of a `Step` that concern the database."""

    def reset(self):
        self.begin("")
        for table, rows in ("random_items", ROWS), ("random_notes", WORKERS):
            self.sql(f"CREATE TABLE IF NOT EXISTS {table} (id int PRIMARY KEY, version int)")
            self.sql(f"DELETE FROM {table}")
            self.sql(f"INSERT INTO {table} VALUES {', '.join(f'({row}, 0)' for row in rows)}")
        self.commit()
        self.close()

    def rows(self):
        self.begin("")
        rows = dict(self.sql("SELECT id, version FROM random_items"))
        self.commit()
        self.close()
        return rows

    def begin(self, how):
        if how == "snapshot by statement":
            self.sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        if how:
            self.sql("SELECT count(*) FROM random_items")

    def write(self, row, version, _how):
        self.sql(f"UPDATE random_items SET version = {version} WHERE id = {row}")

    def note(self, worker):
        """An insert could wait for a gap lock of MySQL."""
        self.sql(f"UPDATE random_notes SET version = version + 1 WHERE id = {worker}")

    def fail(self, how):
        statement = "SELECT missing FROM random_items" if how == "query" else "UPDATE random_notes SET m = 1"
        try:
            self.sql(statement)
        except self.Error:
            return
        raise AssertionError(f"{statement} has not failed")
