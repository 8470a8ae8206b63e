"""The asyncio driver of the client's core."""
