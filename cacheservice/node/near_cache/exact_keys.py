"""Says of which keys this node may grant exact copies: those for which all members have the setting."""

from typing import Final

from cacheservice.keys import namespace_of
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.ownership import Ownership

PINGS_AT_ONCE: Final = 32


class ExactKeys:
    """Follows each member's `Namespaces.near_cache_names`. They differ while a roll changes the setting."""

    def __init__(self, node_id: str, own: frozenset[str], ownership: Ownership, agreement: Agreement) -> None:
        self.is_known = not own
        """Whether the process of each member has told its settings."""
        self._node_id = node_id
        self._own = own
        self._ownership = ownership
        self._agreement = agreement
        self._settings = {own}
        self._term = -1

    def covers(self, key: str) -> bool:
        name = namespace_of(key)
        return all(("" in names) != (name != "" and name in names) for names in self._settings)

    def update(self) -> bool:
        """Asks the members whose settings are unknown. Returns whether `covers` may have lost keys."""
        ownership = self._ownership
        if not self._own or (self.is_known and self._term == ownership.term):
            return False
        reported, settings = self._agreement.reports.near_cache_names, {self._own}
        unknown: list[str] = []
        for node_id, record in ownership.configuration.records.items():
            if record.joined and node_id != self._node_id:
                process, names = reported.get(node_id, (0, self._own))
                if process == record.process:
                    settings.add(names)
                else:
                    unknown.append(node_id)
        self._agreement.tell_term(unknown[:PINGS_AT_ONCE])
        has_new = not settings <= self._settings
        self._settings, self._term, self.is_known = settings, ownership.term, not unknown
        return has_new
