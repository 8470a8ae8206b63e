"""Writes the copy of the runbook that nodes serve, to which the status page links."""

import re
from pathlib import Path
from posixpath import dirname, normpath

from markdown_it import MarkdownIt

from cacheservice.status import RUNBOOK

ROOT = Path(__file__).parent.parent
PAGE = ROOT / "cacheservice/frontends/http/runbook.html"
HEAD = f"""\
<!doctype html>
<!-- Generated from {RUNBOOK} by `make runbook`. -->
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<title>Runbook - cacheservice</title>
<style>
  :root {{ color-scheme: light dark }}
  body {{ max-width: 800px; margin: 0 auto; padding: 16px; font: 15px/1.45 system-ui, sans-serif }}
  body {{ overflow-wrap: anywhere }}
  pre {{ overflow-x: auto }}
  table {{ border-collapse: collapse }}
  th, td {{ min-width: 6em; padding: 5px 8px; border-top: 1px solid #8886; text-align: left }}
  :target {{ background: #f0b84955 }}
</style>
"""


def page() -> str:
    def with_anchor(heading: re.Match[str]) -> str:
        return f'<{heading[1]} id="{heading[2].lower().replace(" ", "-")}">{heading[2]}<'

    def as_path(link: re.Match[str]) -> str:
        """A node has none of the other pages."""
        return f"{link[2]} (<code>{normpath(f'{dirname(RUNBOOK)}/{link[1]}')}</code>)"

    text = MarkdownIt("commonmark").enable("table").render((ROOT / RUNBOOK).read_text())
    text = re.sub(r"<(h[23])>([^<]*)<", with_anchor, text)
    return HEAD + re.sub(r'<a href="(?!#|https?:)([^"]*)">(.*?)</a>', as_path, text, flags=re.DOTALL)


if __name__ == "__main__":
    PAGE.write_text(page())
