"""Gossip-based cluster membership without I/O: (event, now) -> outputs."""

from cacheservice.membership.config import MembershipConfig
from cacheservice.membership.core import Membership
from cacheservice.membership.member import MAX_OUTLIVED, OLDEST_PROTOCOL, PROTOCOL, Member, Phase, State

__all__ = [
    "MAX_OUTLIVED",
    "OLDEST_PROTOCOL",
    "PROTOCOL",
    "Member",
    "Membership",
    "MembershipConfig",
    "Phase",
    "State",
]
