"""Whole applications on the recommended Helm values, through an operator's week. See README.md."""
