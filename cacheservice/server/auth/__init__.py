"""Who may call which method, and with which keys."""
