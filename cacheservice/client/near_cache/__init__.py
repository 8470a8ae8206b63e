"""Near cache: copies of entries in the client's own process, invalidated by events from the nodes.

When all nodes have confirmed an invalidation, the primaries have noted its keys. The client asks each node
from which it may have copies for what it has noted, and serves no copy until all have responded. With
`routing="proxy"`, after an error, or if a node was unreachable, it drops all copies instead.
"""
