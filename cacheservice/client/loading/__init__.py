"""Read-through, write-through and write-behind between the cache and its origin.

The *origin* is where values come from, usually a database. A *loader* is the application's function that
reads it, and a *load* is one such read of one key. A *refresh* is a load while the cached value may still be
served; a *verification* is a refresh whose result is only compared with that value. An *absence* is the
cached fact that the origin has no value.

The key's primary grants a *lease*, the right to load and store the value, to one caller. The others get a
*ticket*, a number by which the primary recognizes their wait in later reads (docs/design/loading.md).

A client cannot tell the following.

What a cancelled Python loader would have returned. Its thread's result is not its value: the code after the
`await` may still filter it. Running that code would either delay the cancellation, or use the request's
session after the request. Only `background=True` permits the latter.

Whether a late value in Go or TypeScript is complete. It is discarded if the loader has used the context or
signal that it was given, and otherwise stored. If all were discarded, a database that answers after the
callers' deadline would never fill the cache.
"""
