"""Gossip-based cluster membership without I/O: (event, now) -> outputs."""

from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.core import Membership
from cacheservice.membership.member import OLDEST_PROTOCOL, PROTOCOL, Member, Phase, State, is_compatible

__all__ = [
    "OLDEST_PROTOCOL",
    "PROTOCOL",
    "Member",
    "Membership",
    "MembershipConfig",
    "Phase",
    "State",
    "is_compatible",
]
