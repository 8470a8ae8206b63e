"""MkDocs hook that makes links out of docs/ work on the site, as they do in a repository browser.

Each linked file is published under repository/: Markdown as a page, a folder as a list of its files, and
source code as plain text. So the site needs no Git server, and always shows the code that it describes.
"""

import os
import re
from functools import partial
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
_LINK_TARGET = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")
_RANKED_LAST = "---\nsearch: {boost: 0.1}\n---\n"


def on_files(files: Files, config: MkDocsConfig) -> None:
    pending = [(file, DOCS / file.src_uri) for file in files.documentation_pages()]

    def rewrite(page: File, origin: Path, link: re.Match[str]) -> str:
        target = (origin.parent / link[0]).resolve()
        if not (target.exists() and target.is_relative_to(ROOT)):
            return link[0]  # A generated page, or a broken link that MkDocs reports.
        uri = _site_path(target)
        if files.get_file_from_path(uri) is None:
            file = File.generated(config, uri, content=_content(target), inclusion=InclusionLevel.NOT_IN_NAV)
            files.append(file)
            if file.is_documentation_page():
                pending.append((file, target))
        return os.path.relpath(uri, Path(page.src_uri).parent)

    while pending:
        page, origin = pending.pop()
        page.content_string = _LINK_TARGET.sub(partial(rewrite, page, origin), page.content_string)


def _site_path(path: Path) -> str:
    if path == DOCS:
        return "index.md"
    if path.is_relative_to(DOCS) and path.suffix in (".md", ".png"):
        return path.relative_to(DOCS).as_posix()
    suffix = "/files.md" if path.is_dir() else "" if path.suffix == ".md" else ".txt"
    # Web servers often hide names that start with a dot.
    return f"repository/{path.relative_to(ROOT).as_posix().lstrip('.')}{suffix}"


def _content(path: Path) -> str | bytes:
    if path.is_dir():
        # Subfolders are not published: they may hold build output.
        links = "".join(
            f"- [`{entry.name}`]({path.name}/{entry.name})\n" if entry.is_file() else f"- `{entry.name}/`\n"
            for entry in sorted(path.iterdir())
            if not entry.name.startswith((".", "__pycache__"))
        )
        return f"---\nsearch: {{exclude: true}}\n---\n# {path.relative_to(ROOT)}\n\n{links}"
    if path.suffix == ".md":
        return _RANKED_LAST + path.read_text()
    data = path.read_bytes()
    # Without a byte order mark, browsers guess the encoding of plain text.
    return data if data.isascii() else b"\xef\xbb\xbf" + data
