"""The benchmark `features`: each feature through each interface, beside Valkey."""
