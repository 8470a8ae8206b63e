"""The parts that the adapters share. None of them imports a framework."""
