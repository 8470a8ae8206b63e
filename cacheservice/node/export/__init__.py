"""Exports of entries as columns, in an order that is the same on every node."""
