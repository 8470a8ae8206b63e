import { BinaryReader, BinaryWriter, WireType } from "@bufbuild/protobuf/wire";
import { ExchangeRequest, ExchangeResponse, GetResultColumns } from "./generated/cacheservice/driver/v1/driver.js";

const GET_FIELD = 3;
const MAX_KEPT_BYTES = 1 << 20;

/** A new writer doubles its buffer from 128 bytes, which costs more than the encoding. One is therefore kept. */
let idleWriter: BinaryWriter | undefined;

export interface Encoder<T> {
  encode(message: T, writer?: BinaryWriter): BinaryWriter;
}

export function encode<T>(type: Encoder<T>, message: T): Buffer {
  const writer = idleWriter ?? new BinaryWriter();
  idleWriter = undefined;
  const { buffer, byteOffset, length } = type.encode(message, writer).finish();
  if (length <= MAX_KEPT_BYTES) idleWriter = writer;
  return Buffer.from(buffer, byteOffset, length);
}

export function encodeRequest(request: ExchangeRequest): Buffer {
  return encode(ExchangeRequest, request);
}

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
