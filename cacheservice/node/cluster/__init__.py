"""Agrees on which nodes are members and up to date, and defines the interface for calls to other nodes."""
