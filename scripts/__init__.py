"""Generators of the files that are checked in. The Makefile has a target for each."""
