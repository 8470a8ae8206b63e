"""Generated from proto/cacheservice/driver/v1 by `make proto`; never edited."""
