"""The `cached` decorator, which derives keys from a function's arguments, and reads through loading/."""
