"""Generated from proto/cacheservice/peer/v1 by `make proto`; never edited."""
