import { BinaryReader, WireType } from "@bufbuild/protobuf/wire";
import { ExchangeResponse, GetResultColumns } from "./generated/cacheservice/driver/v1/driver.js";

const GET_FIELD = 3;

/** Decodes a response. The batch id, ring epoch and clock of a flat one are copied to where a batch has them. */
export function decodeResponse(message: Buffer): ExchangeResponse {
  const response = ExchangeResponse.decode(message);
  if (response.flat) {
    const { batchId = 0n, ringEpoch = 0n, clockMs = 0n } = response.flat;
    return Object.assign(response, { batchId, ringEpoch, clockMs });
  }
  // Nodes may send the field `get` in parts. Protobuf requires that they are merged, but ts-proto keeps only the last.
  const parts = field(message, GET_FIELD);
  if (parts.length > 1) response.get = GetResultColumns.decode(Buffer.concat(parts));
  return response;
}

/** Returns all occurrences of a length-delimited field of a protobuf message, without copying them. */
export function field(message: Buffer = Buffer.alloc(0), number: number): Buffer[] {
  const values = [];
  for (const reader = new BinaryReader(message); reader.pos < reader.len;) {
    const [found, type] = reader.tag();
    if (found === number && type === WireType.LengthDelimited) {
      const { length } = reader.bytes();
      values.push(message.subarray(reader.pos - length, reader.pos));
    } else reader.skip(type);
  }
  return values;
}
