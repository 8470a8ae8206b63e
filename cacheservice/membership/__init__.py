"""Gossip-based cluster membership without I/O: (event, now) -> outputs.

Gossip decides which nodes are in the ring, and declares a silent node dead after about 6 seconds. Requests do
not wait for that: a new term excludes the node after about half a second.

- Probes (SWIM, 2002). Each node pings one other node per second. If that does not respond within half a
  second, three others ping it too.
- Suspicion (Lifeguard, 2017). A suspect has 4 seconds to refute, plus the time that gossip takes. If nobody
  confirms the suspicion, it has six times as long, because the accuser may be the one that is cut off. A
  suspicion moves no keys.
- Reports of deaths are verified. A node that hears of one starts a suspicion of its own. So when two halves
  meet again, nobody dies of what the other half believed.
- Pauses of the observer do not count. A timer that fires more than 200 ms late shows that this process did
  not run.
- Updates travel with all messages, and so does a hash of the sender's view. Nodes whose views keep differing
  exchange them in full. A starting node does so with eight of its seeds, and with all only if none responds.
- Joining. A node is ready once three other nodes, or all if there are fewer, have confirmed that they know of
  it. While none of its seeds' names can be resolved, it does not serve.
- The dead are retried forever, and the seeds' names are resolved every three seconds. So partitions heal by
  themselves.

A node's identity is its `node_id`, so a pod may come back at another address. A new process pings the known
one, directly and through three members, before it restores a snapshot or serves. It exits if that one
responds. It takes the id over at once if that one had the same address or has left, after 0.6 s if it was
declared dead or refuses connections, and after 4 s if it is silent.

If the old process only hung or was cut off, it exits when it learns of the new one. It leaves its entries
behind, because the cluster may have replaced or deleted them.

A node that wakes from a pause may know only processes that have ended since. Its reports do not displace
their successors in the ring: the other members keep a successor until it has taken the id over or has exited,
unless they hear from the earlier process itself.

A node with another `cluster_id`, or with TLS among nodes without it, is refused. It stays `joining` and is
not ready, so a rolling restart stops there. Its log says which node refuses it, and why. Stop all nodes to
change these settings. `replication_factor` and `vnodes` may differ between nodes.
"""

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
