"""Runs a node as a process: gives the core in node/ its ports, connections, settings and resource limits.

A *caller* is the sender of a client request, and its *account* is the name to which its share of a limit is
charged. A *member* is a node that gossip knows, and a *seed* is a configured address at which to find
members. The *ring epoch* identifies one version of the ring. To *drain* a node is to hand its entries to
others before it stops. With the setting `workers`, a parent process starts several nodes, the *siblings*.
"""
