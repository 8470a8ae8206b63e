"""Sorted sets, hashes, lists and sets, each as the value of one entry.

A small collection is packed into the entry's bytes (see encoding.py), and a write copies it. A large one is a
pair of trees that the entry refers to (see large.py). Each kind has one interface for both forms, and
forms.py chooses between them.

A collection of up to 32 KiB is packed into its entry, and each write copies it. A larger one is still one
entry, which expires, is evicted and is invalidated as a whole. But that entry holds only a summary, and
refers to one or two trees, until the collection has shrunk to 8 KiB.

No step handles all of a large collection, and each way to divide the work has its own word. A *page* is a
share of the elements in a response (server/codecs/pages.py). A *slice* is a share of a long Redis command
(resp/slices.py). A *piece* is a share of one version, for exports, backups and imports (pieces.py). A *part*
is a share of the trees' rows, for another node or a file (parts.py).

A snapshot has the parts of one revision, and then the entry. It also has the staged parts of journaled keys.
A journal has the deltas of each commit, and the parts of a copy as they arrive, so no commit has to write a
whole collection. The exception is `RENAME` or `COPY`, which a journaled namespace refuses above
`max_message_bytes`. A restore follows the chain of revisions, and drops a collection whose chain has a gap.
"""
