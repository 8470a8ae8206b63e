"""The conformance tests of the interceptors that cache gRPC responses. See README.md."""
