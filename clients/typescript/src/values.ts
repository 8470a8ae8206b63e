import { isUtf8 } from "node:buffer";
import { isPromise, isUint8Array } from "node:util/types";
import { deflateSync, inflateSync, type Inflate } from "node:zlib";
import { fromBinary, toBinary, type DescMessage, type MessageShape } from "@bufbuild/protobuf";
import { invalid } from "./checks.js";
import { UndecodableValueError, type CacheError } from "./errors.js";
import { parse, stringify } from "./json.js";

/** Converts values to bytes and back. If `decode` throws, reads reject, and `getOrLoad` loads the value again. */
export interface Codec<T> {
  /** The client keeps the result until the call has ended, so it must not change meanwhile. */
  encode(value: T): Buffer;
  /** Other callers may get the same `data`, so copy it instead of changing or returning it. */
  decode(data: Buffer): T;
}

/** The value of a near cache's copy, which later callers get too. */
export interface Kept {
  readonly data: Buffer | undefined;
  /** Returns the data, decompressed and decoded as UTF-8. */
  text(): string;
}

/** How the codecs of this file read a copy. Others might change or return its bytes, and so get their own. */
const readers = new WeakMap<Codec<any>["decode"], (kept: Kept) => unknown>();

/** Stores bytes as they are. */
export const bytes: Codec<Buffer> = {
  encode(value) {
    if (!isUint8Array(value)) throw new TypeError(`${typeof value} is no Buffer`);
    return Buffer.from(value);
  },
  decode: (data) => Buffer.from(data),
};

/** Stores strings as UTF-8. */
export const text: Codec<string> = {
  encode(value) {
    if (typeof value !== "string" || !value.isWellFormed()) throw new TypeError("the value is no well-formed string");
    return Buffer.from(value);
  },
  decode(data) {
    const decoded = data.toString();
    if (decoded.includes("\ufffd") && !isUtf8(data)) throw new TypeError("the value is not UTF-8");
    return decoded;
  },
};

readers.set(bytes.decode, ({ data }) => bytes.decode(decompress(data!)));
readers.set(text.decode, (kept) => kept.text());

/**
 * Stores JSON. `validate` checks each value that is read, and throws if it is wrong, like Zod's `parse`.
 *
 * A value with `toJSON`, such as a Date, comes back as its JSON. Others that would change are refused: a Set, a Map,
 * other class instances, a bigint, NaN. Stored integers that a number would round cannot be decoded.
 */
export function json<T = unknown>(validate: (value: unknown) => T = (value) => value as T): Codec<T> {
  if (typeof validate !== "function") throw invalid("validate", "a function, such as schema.parse", typeof validate);
  const decode = (data: Buffer) => validate(parse(text.decode(data)));
  readers.set(decode, (kept) => validate(parse(kept.text())));
  return { encode: (value) => Buffer.from(stringify(value)), decode };
}

/** A message type of ts-proto or protobuf.js. */
export interface MessageType<T> {
  encode(message: T): { finish(): Uint8Array };
  decode(data: Uint8Array): T;
  /** Returns what is wrong with a message. Only protobuf.js has it. */
  verify?(message: object): string | null;
}

/** These encoders drop fields that they do not know, and cut integers to their field's size, without an error. */
function checkKept(given: unknown, decoded: any, path: string): void {
  if (given === undefined || given === null || isUint8Array(given)) return;
  if (decoded === undefined) throw new TypeError(`${path} is no field`);
  if (typeof given === "object") {
    if (typeof decoded !== "object" || decoded === null) return;
    for (const [name, field] of Object.entries(given)) checkKept(field, decoded[name], `${path}.${name}`);
  } else if (Number.isInteger(given) && Number(decoded) !== given && Number(decoded) !== Math.fround(given as number)) {
    throw new TypeError(`${path} would change from ${given} to ${decoded}`);
  }
}

/** Stores messages in protobuf's binary format. Takes a schema of protobuf-es, or a type of ts-proto or protobuf.js. */
export function protobuf<S extends DescMessage>(schema: S): Codec<MessageShape<S>>;
export function protobuf<T>(type: MessageType<T>): Codec<T>;
export function protobuf(type: DescMessage | MessageType<any>): Codec<any> {
  if (typeof (type as MessageType<unknown>)?.decode === "function") {
    const coder = type as MessageType<unknown>;
    return {
      encode(message) {
        if (typeof message !== "object" || !message || Array.isArray(message)) throw new TypeError("it is no message");
        const problem = coder.verify?.(message);
        if (problem) throw new TypeError(problem);
        const data = Buffer.from(coder.encode(message).finish());
        checkKept(message, coder.decode(data), "message");
        return data;
      },
      decode: (data) => coder.decode(Buffer.from(data)),
    };
  }
  const schema = type as DescMessage;
  if (schema?.kind !== "message") throw invalid("type", "a message's schema or generated type", typeof type);
  return {
    encode: (message) => Buffer.from(toBinary(schema, message)),
    decode: (data) => fromBinary(schema, new Uint8Array(data)),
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
  readonly #read = (data: Buffer): T => this.codec.decode(decompress(data));
  readonly #readKept: (kept: Kept) => T;

  constructor(
    private readonly codec: Codec<T>,
    private readonly settings: ValueSettings,
  ) {
    if (typeof codec?.encode !== "function" || typeof codec.decode !== "function") {
      throw invalid("codec", "an object with encode and decode, such as json()", typeof codec);
    }
    this.#readKept = (readers.get(codec.decode) as (kept: Kept) => T) ?? (({ data }) => this.#read(Buffer.from(data!)));
  }

  encode(value: T): Buffer {
    let data;
    try {
      data = this.codec.encode(value);
    } catch (cause) {
      throw Object.assign(invalid("value", "one that the codec keeps as it is", cause), { cause });
    }
    if (!Buffer.isBuffer(data)) throw invalid("value", "encoded to a Buffer", typeof data);
    return compress(data, this.settings.compressAbove);
  }

  /** Returns the data if the nodes take it. */
  bounded(data: Buffer): Buffer {
    const { maxValueBytes } = this.settings;
    if (data.length > maxValueBytes) throw invalid("value", `at most ${maxValueBytes} bytes`, data.length);
    return data;
  }

  /** Returns undefined if there is no data. Throws an UndecodableValueError. */
  readonly decode = (data: Buffer | undefined): T | undefined => data && this.#checked(this.#read, data);

  /** Like `decode`. The result shares nothing with the copy that a caller could change. */
  decodeKept(kept: Kept): T | undefined {
    return kept.data && this.#checked(this.#readKept, kept);
  }

  #checked<S>(read: (source: S) => T, source: S): T {
    try {
      const value = read(source);
      if (typeof value !== "object" || !isPromise(value)) return value;
      value.catch(() => {});
      throw new TypeError("the codec or its validator is async, which it must not be");
    } catch (cause) {
      throw new UndecodableValueError(`the value cannot be decoded: ${cause}`, { cause });
    }
  }

  /** For a caller that can load the value again: reports an error, and returns undefined. */
  tryDecode(data: Buffer | undefined): T | undefined {
    try {
      return this.decode(data);
    } catch (error) {
      this.settings.onError(error as CacheError);
      return undefined;
    }
  }
}
