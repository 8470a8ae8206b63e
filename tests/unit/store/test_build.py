"""What the compiler has made of the store, and of all that is compiled with it."""

from pathlib import Path

import pytest

from cacheservice.store import store


@pytest.mark.slow  # Only `make compiled` can run it.
@pytest.mark.skipif(not store.__file__.endswith(".so"), reason="this build is not compiled")
@pytest.mark.skipif("unoptimised" in store.__file__, reason="mypyc keeps assertions at -O0; use SOAK=1")
def test_the_assertions_of_pythons_headers_are_left_out() -> None:
    [library] = Path(store.__file__).parents[2].glob("*__mypyc.*.so")
    has_any = b"__assert" in library.read_bytes()
    assert not has_any, "CFLAGS replaces Python's own compiler flags; use CPPFLAGS"
