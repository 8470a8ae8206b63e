"""The network between regions. What they tell each other is decided in node/regions."""
