"""Test vectors and scenarios that every client passes; see README.md."""
