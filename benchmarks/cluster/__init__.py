"""Nodes under overload, failures and changes of membership."""
