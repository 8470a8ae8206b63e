"""Long checks of correctness beside real databases and job queues. The folder above has their README."""
