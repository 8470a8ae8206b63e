"""Short notation for the histories in tests of the checkers."""

from tests.faults.history import Operation
from tests.faults.scenarios import MINORITY_CLIENT


def history_of(workload: str, calls: str, first: int = 1) -> list[Operation]:
    """Parses calls such as "set 1, delete?, get 0" on one key, with one call per second from `first`.

    A question mark means that the call failed. After "&", a call is concurrent with the previous one.
    An asterisk marks a call of MINORITY_CLIENT.
    """
    history = []
    for start, group in enumerate(calls.split(","), first):
        for action, *numbers in map(str.split, group.split("&")):
            op = Operation(workload, action.rstrip("?*"), "key", start, start + 0.5)
            op.elements = list(map(int, numbers))
            op.value = op.elements[0] if numbers else 0
            op.error = "Unavailable" if action.endswith("?") else ""
            op.client = MINORITY_CLIENT if "*" in action else 0
            op.ttl = int(workload == "ttl")
            history.append(op)
    return history
