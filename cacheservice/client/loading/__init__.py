"""Read-through, write-through and write-behind between the cache and its origin.

The *origin* is where values come from, usually a database. A *loader* is the application's function that
reads it, and a *load* is one such read of one key. A *refresh* is a load while the cached value may still be
served; a *verification* is a refresh whose result is only compared with that value. An *absence* is the
cached fact that the origin has no value.

The key's primary grants a *lease*, the right to load and store the value, to one caller. The others get a
*ticket*, a number by which the primary recognizes their wait in later reads (docs/design/loading.md).
"""
