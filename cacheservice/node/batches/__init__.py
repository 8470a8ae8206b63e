"""The forms in which many entries travel in one message or file, and the limit on a response's size."""
