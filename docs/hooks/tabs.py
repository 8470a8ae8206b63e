"""MkDocs hook that shows code blocks as tabs if each follows its language's name in bold.

The syntax of pymdownx.tabbed indents the blocks, which a repository browser would show as raw text.
"""

import re
from textwrap import indent

_LABELLED_BLOCK = re.compile(
    r"^\*\*(Python|Go|TypeScript|Java)\*\*\n\n(```.*?^```)$", re.MULTILINE | re.DOTALL
)


def on_page_markdown(markdown: str, **_: object) -> str:
    return _LABELLED_BLOCK.sub(lambda found: f'=== "{found[1]}"\n\n{indent(found[2], "    ")}', markdown)
