"""Small runs of the demos, and tests of the checks that benchmarks make. `make test-all` runs them."""
