"""Warnings about a pattern, or another language's placeholder, where text is taken literally.

Keys may contain any character, so none of these is an error.
"""

import re
from typing import Final

_WILDCARD: Final = re.compile(r"\.\*|\*|%$")
"""Of a regular expression, of Redis and the shell, and of SQL's LIKE."""
_FOREIGN: Final = re.compile(
    r"[$#%]\{(\w+) *\}|%\((\w+)\)[sd]|%[sv]|%d(?![\dA-Fa-f])|\$\d\b|\$([a-z_]\w*)|<(\w+)>"
    r"|(?<=[:/]):((?:[a-z]+_)?id)\b|(?<=:)\?(?=:|$)"
)
_FORMAT: Final = re.compile(r"(?<!\{)(\{[\w.]+):[^{}]*")
"""The format of a placeholder, as in {day:%d}, which is no part of the key."""


def prefix_warning(prefix: str) -> str:
    """Says how to mend a prefix that has a wildcard or a placeholder; "" if it has none.

    Braces are no sign of one, because they enclose hash tags.
    """
    if (found := _WILDCARD.search(prefix) or _FOREIGN.search(prefix)) is None:
        return ""
    start = prefix[: found.start()].removeprefix("^")
    mend = f"write {start!r} for all keys that begin so" if start else "the empty prefix stands for all keys"
    return f"{prefix!r} is a prefix, not a pattern, so {found[0]} matches only itself: {mend}"


def namespace_warning(name: str) -> str:
    """Says how to mend the name of a namespace that has a wildcard or a placeholder; "" if it has none."""
    if (found := _WILDCARD.search(name) or _FOREIGN.search(name)) is None:
        return ""
    start = name[: found.start()]
    mend = f"name each namespace in full, such as {start!r}" if start else "the top level applies to all"
    return f"the namespace {name!r} is a name, not a pattern, so {found[0]} matches only itself: {mend}"


def template_warning(template: str, instead_of_wildcard: str) -> str:
    """Says how to mend a template that has a wildcard or a foreign placeholder; "" if it has none."""
    text = _FORMAT.sub(lambda found: found[1].ljust(len(found[0])), template)
    if found := _FOREIGN.search(text):
        name = next(filter(None, found.groups()), "NAME")
        mended = f"{template[: found.start()]}{{{name}}}{template[found.end() :]}"
        fixed = found[0][0] if found[1] else found[0]
        return f"in {template!r}, {fixed} is fixed text, and no part of a placeholder: write {mended!r}"
    if found := _WILDCARD.search(text):
        return f"{template!r} is not a pattern, so {found[0]} matches only itself: {instead_of_wildcard}"
    return ""
