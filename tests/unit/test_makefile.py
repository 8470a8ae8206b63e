"""CI installs other groups than the README's first command does, and so never runs most recipes."""

import os
import re
import subprocess

from tests.documents import ROOT


def test_every_recipe_expands_to_valid_shell() -> None:
    [phony] = re.findall(r"(?m)^\.PHONY: (.*)", (ROOT / "Makefile").read_text())
    # Even a dry run would execute the nested `make` of these two.
    targets = [each for each in phony.split() if each not in ("newest", "test-all")]
    command = ["make", "--dry-run", "--always-make", *targets]
    recipes = subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)
    assert "--editable '.[server,lua]'" in recipes
    subprocess.run(["sh", "-n"], input=recipes, text=True, check=True)
