"""Promela models of the consistency protocol, and the tests that check them with Spin."""
