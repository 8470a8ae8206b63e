"""The jobs of the GitHub workflow share the steps of `make test-all` among them."""

import re

import pytest


def test_each_step_is_in_one_job(pytestconfig: pytest.Config) -> None:
    makefile = (pytestconfig.rootpath / "Makefile").read_text()
    workflow = (pytestconfig.rootpath / ".github/workflows/ci.yml").read_text()
    # `compiled` makes the build itself.
    steps = " ".join(re.findall(r"(?m)^STEPS_(?!build)\w+ := (.+)", makefile)).split()
    jobs = " ".join(re.findall(r"(?m)^ {10}- (.+)", workflow)).split()
    assert sorted(word for word in jobs if "=" not in word) == sorted(["test", *steps])
