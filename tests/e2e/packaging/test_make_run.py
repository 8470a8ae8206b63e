"""`make run` with a Python that it cannot use."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def test_an_old_python_is_refused_before_anything_is_installed(tmp_path: Path) -> None:
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.version_info = (3, 13, 0)")
    python = f"PYTHON=env PYTHONPATH={tmp_path} {sys.executable}"
    done = subprocess.run(["make", "run", python], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0
    assert "needs Python 3.14 or later" in done.stderr
    assert not (tmp_path / ".venv").exists()
