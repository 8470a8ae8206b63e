"""Puts real nodes under faults, and checks what their clients were told. See README.md."""
