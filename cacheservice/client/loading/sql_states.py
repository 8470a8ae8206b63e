"""What the codes of databases mean. clients/conformance/vectors/errors.json holds all clients to it."""

from typing import Any, Final

from cacheservice.v1 import cache_pb2 as pb

OUTAGE_STATES: Final = ("08", "40", "53", "57", "58", "25P03", "25P04", "55P03")
"""Lost connections, rollbacks, exhausted resources, cancellations, failures of I/O, and timeouts."""
ANSWER_STATES: Final = ("42501", "02000", "P0001", "P0002", "45000")
"""Missing privileges, missing rows, and what a procedure raises."""
OUTAGE_NUMBERS: Final = (
    *(1021, 1037, 1038, 1040, 1041, 1047, 1053, 1135, 1203, 1205, 1213, 1226, 1317, 1927, 1969),
    *(2002, 2003, 2005, 2006, 2013, 2055, 3024, 3032, 3572, 4031, 9001),
)
ANSWER_NUMBERS: Final = (1044, 1142, 1143, 1227, 1329, 1370, 1643, 1644)
"""These two have the same errors in MySQL and MariaDB, which give most of them the state HY000 or 42000."""

_TELLING_STATES: Final = tuple("012345FPX")
"""Other states, such as HY000, are a driver's own, and may stand for anything."""
_MYSQL_ERRORS: Final = frozenset({"mysql.Error", "mariadb.Error"})
_SQLITE_ERROR: Final = 1
"""A mistake in a statement, such as a missing table, which Python raises as OperationalError."""


def kind_of_state(state: str, number: int = 0) -> pb.ErrorKind.ValueType | None:
    """Returns the kind of an SQLSTATE and MySQL's error number, or None if they say nothing."""
    if state.startswith(OUTAGE_STATES):
        return pb.ERROR_KIND_OUTAGE
    if state in ANSWER_STATES or number in ANSWER_NUMBERS:
        return pb.ERROR_KIND_ANSWER
    if number in OUTAGE_NUMBERS:
        return pb.ERROR_KIND_OUTAGE
    return pb.ERROR_KIND_OTHER if number > 0 or state.startswith(_TELLING_STATES) else None


def state_of(error: Any, names: list[str]) -> tuple[str, int]:
    """Returns the arguments of `kind_of_state` for a driver's error, whose classes have these names."""
    first, number = next(iter(error.args), None), None
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if "pg8000.Error" in names and isinstance(first, dict):
        state = first.get("C")
    elif "pyodbc.Error" in names:
        state = first
    elif getattr(error, "sqlite_errorcode", None) == _SQLITE_ERROR:
        state = "42000"
    elif not _MYSQL_ERRORS.isdisjoint(names):
        number = getattr(error, "errno", None)
    elif any(name.endswith(".MySQLError") for name in names) or "django.OperationalError" in names:
        number = first
    return state if isinstance(state, str) and len(state) == 5 else "", number if type(number) is int else 0
