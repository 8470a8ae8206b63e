"""What a node keeps for the requests of all protocols: their number, their scripts and who loads."""
