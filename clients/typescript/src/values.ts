import { isUtf8 } from "node:buffer";
import { deflateSync, inflateSync, type Inflate } from "node:zlib";
import { invalid } from "./checks.js";
import { FailedPreconditionError, type CacheError } from "./errors.js";

/** Converts values to bytes and back. If `decode` throws, the entry counts as a miss. */
export interface Codec<T> {
  /** The client keeps the result until the call has ended, so it must not change meanwhile. */
  encode(value: T): Buffer;
  /** Other callers may get the same `data`, so copy it instead of changing or returning it. */
  decode(data: Buffer): T;
}

/** Stores bytes as they are. */
export const bytes: Codec<Buffer> = { encode: (value) => Buffer.from(value), decode: (data) => Buffer.from(data) };

/** Stores strings as UTF-8. */
export const text: Codec<string> = {
  encode: (value) => Buffer.from(value),
  decode(data) {
    const decoded = data.toString();
    if (decoded.includes("\ufffd") && !isUtf8(data)) throw new TypeError("the value is not UTF-8");
    return decoded;
  },
};

/** Stores JSON. `validate` checks each value that is read, and throws if it is wrong, like Zod's `parse`. */
export function json<T = unknown>(validate: (value: unknown) => T = (value) => value as T): Codec<T> {
  return {
    encode: (value) => Buffer.from(JSON.stringify(value)),
    decode: (data) => validate(JSON.parse(text.decode(data))),
  };
}

/** The marker before a zlib stream (RFC 1950). */
const COMPRESSED = Buffer.from("\xc1CSz", "latin1");
/** The marker before an uncompressed value that itself starts with a marker. */
const ESCAPED = Buffer.from("\xc1CS=", "latin1");
const MAX_PLAIN_BYTES = 64 * 1024 * 1024;

export function compress(data: Buffer, above: number): Buffer {
  if (data.length > above && data.length <= MAX_PLAIN_BYTES) {
    const compressed = Buffer.concat([COMPRESSED, deflateSync(data, { level: 1 })]);
    if (compressed.length < data.length) return compressed;
  }
  return startsWith(data, COMPRESSED) || startsWith(data, ESCAPED) ? Buffer.concat([ESCAPED, data]) : data;
}

export function decompress(data: Buffer): Buffer {
  if (startsWith(data, ESCAPED)) return data.subarray(ESCAPED.length);
  if (!startsWith(data, COMPRESSED)) return data;
  const stream = data.subarray(COMPRESSED.length);
  const inflated: unknown = inflateSync(stream, { maxOutputLength: MAX_PLAIN_BYTES, info: true });
  const { buffer, engine } = inflated as { buffer: Buffer; engine: Inflate };
  if (engine.bytesWritten < stream.length) throw new RangeError("there are bytes after the compressed value");
  return buffer;
}

function startsWith(data: Buffer, marker: Buffer): boolean {
  return data[0] === marker[0] && marker.equals(data.subarray(0, marker.length));
}

export interface ValueSettings {
  compressAbove: number;
  maxValueBytes: number;
  onError(error: CacheError): void;
}

/** A codec combined with the client's compression and size limit. */
export class Values<T> {
  constructor(
    private readonly codec: Codec<T>,
    private readonly settings: ValueSettings,
  ) {}

  encode(value: T): Buffer {
    const { compressAbove, maxValueBytes } = this.settings;
    let data;
    try {
      data = this.codec.encode(value);
    } catch (cause) {
      throw Object.assign(invalid("value", "a value that the codec can encode", cause), { cause });
    }
    if (!Buffer.isBuffer(data)) throw invalid("value", "encoded to a Buffer", typeof data);
    data = compress(data, compressAbove);
    if (data.length > maxValueBytes) throw invalid("value", `at most ${maxValueBytes} bytes`, data.length);
    return data;
  }

  /** Returns undefined if there is no data, or if it cannot be decoded. */
  readonly decode = (data: Buffer | undefined): T | undefined => {
    try {
      return data && this.codec.decode(decompress(data));
    } catch (cause) {
      const message = "a value cannot be decoded, and counts as a miss";
      this.settings.onError(new FailedPreconditionError(message, { reason: "UNDECODABLE_VALUE", cause }));
      return undefined;
    }
  };
}
