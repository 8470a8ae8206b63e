"""The Redis port: each node looks like one standalone Redis that holds all keys of the cluster.

While a colocated database is refused, only the last command of a pipeline gets LOADING, and only if no
earlier one may have written. The others get ERR.
"""
