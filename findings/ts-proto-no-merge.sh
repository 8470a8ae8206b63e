#!/usr/bin/env bash
# ts-proto drops data if a message field occurs twice.
#
# One would guess that concatenated messages are merged, as protobuf's encoding guide requires. The decoders of
# ts-proto 2.23.11 keep only the last occurrence of an embedded message, without an error. Our TypeScript client lost
# its leases this way. The example uses the stubs of descriptor.proto that ts-proto itself is built on.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
npm install --silent --no-audit --ignore-scripts --prefix . ts-proto-descriptors@2.1.0 @bufbuild/protobuf@2.17.0
node - << 'END'
const { FileDescriptorProto: File } = require("ts-proto-descriptors");
const { fromBinary } = require("@bufbuild/protobuf");
const { FileDescriptorProtoSchema } = require("@bufbuild/protobuf/wkt");

const parts = [{ javaPackage: "java" }, { goPackage: "go" }];
const message = Buffer.concat(parts.map((options) => File.encode(File.fromPartial({ options })).finish()));
const merged = fromBinary(FileDescriptorProtoSchema, message).options.javaPackage;
const last = File.decode(message).options.javaPackage;
console.log({ "protobuf-es": merged, "ts-proto": last });
process.exit(merged === "java" && !last ? 0 : 1);
END
