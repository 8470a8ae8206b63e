"""Copies the version in pyproject.toml to the files that cannot read it there."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
_MAVEN = r"<artifactId>cacheservice-[\w-]+</artifactId>\s*<version>"
_IMAGE = r"\bcacheservice:"
PLACES = {
    "clients/java/pom.xml": _MAVEN,
    "clients/java/*/pom.xml": _MAVEN,
    "benchmarks/*/*/pom.xml": _MAVEN,
    "clients/typescript/package*.json": r'"name": "cacheservice",\s*"version": "',
    "deploy/helm/cacheservice/Chart.yaml": r'^version: |^appVersion: "',
    "deploy/k8s/**/*.yaml": rf'{_IMAGE}|app\.kubernetes\.io/version: "',
    "docs/**/*.md": rf"{_MAVEN}|{_IMAGE}|\bcacheservice-(?=[\d.]+\.tgz)",
    "README.md": rf"{_IMAGE}|This is version ",
}
"""For each glob, a pattern of the text that comes before a version."""
_HISTORY = ROOT / "docs/operations/upgrading.md"
"""Names earlier releases on purpose."""


def version() -> str:
    number: str = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    if not re.fullmatch(r"\d+\.\d+\.\d+", number):
        # Python formats pre-releases differently from npm, Helm and Go.
        raise ValueError(f"the version in pyproject.toml must be MAJOR.MINOR.PATCH, got {number}")
    return number


def changes(number: str) -> dict[Path, str]:
    """Returns the new text of each file that has another version than `number`."""
    changed = {}
    for glob, before in PLACES.items():
        pattern = re.compile(rf"({before})\d+\.\d+\.\d+(?!\.?\d)", re.MULTILINE)
        texts = {path: path.read_text() for path in ROOT.glob(glob) if path != _HISTORY}
        if not any(map(pattern.search, texts.values())):
            raise ValueError(f"found no version in {glob}: correct PLACES in {__file__}")
        for path, text in texts.items():
            if (new := pattern.sub(rf"\g<1>{number}", text)) != text:
                changed[path] = new
    return changed


if __name__ == "__main__":
    for file, content in changes(version()).items():
        file.write_text(content)
        print(file.relative_to(ROOT))
