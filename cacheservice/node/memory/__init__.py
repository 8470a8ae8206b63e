"""Charges the memory that callers share to their applications, and keeps these within their quotas."""
