"""Load generator of `cacheservice bench`: sends operations from several processes, and measures them."""
