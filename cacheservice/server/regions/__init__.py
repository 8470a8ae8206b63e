"""Carries messages between regions over gRPC. node/regions decides what they contain."""
