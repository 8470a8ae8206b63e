#!/bin/sh
# Generates the stubs into the current folder, the module cacheclient. Arguments: a Python with grpcio-tools, and proto/.
set -eu
"$1" -m grpc_tools.protoc -I "$2" --go_out=. --go-grpc_out=. "$2"/cacheservice/v1/*.proto
# The driver's stubs import the public ones, and so need their path in this module.
public='cacheclient/cacheservice/v1;cacheservicev1'
paths="Mcacheservice/v1/cache.proto=$public,Mcacheservice/v1/collections.proto=$public"
"$1" -m grpc_tools.protoc -I "$2" --go_out="$paths:." --go-grpc_out="$paths:." cacheservice/driver/v1/driver.proto
