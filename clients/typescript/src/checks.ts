// Checks arguments before they join a batch, where one that cannot be serialized would fail other callers too.

import { InvalidArgumentError } from "./errors.js";

const MAX_KEY_BYTES = 1024;
const MAX_TAG_BYTES = 128;
const MAX_TAGS = 16;
const TEN_YEARS_MS = 315_360_000_000;

export function invalid(field: string, bound: string, got: unknown): InvalidArgumentError {
  const message = `${field} must be ${bound}, got ${String(got).slice(0, 100) || "nothing"}`;
  return new InvalidArgumentError(message, { metadata: { field, bound } });
}

export function text(field: string, value: string, maxBytes = MAX_KEY_BYTES): string {
  const isText = typeof value === "string" && value !== "" && value.isWellFormed();
  if (isText && (value.length * 3 <= maxBytes || Buffer.byteLength(value) <= maxBytes)) return value;
  throw invalid(field, `a string of 1 to ${maxBytes} bytes of UTF-8`, value);
}

export function tag(value: string): string {
  return text("tag", value, MAX_TAG_BYTES);
}

export function tags(values: readonly string[] = []): string[] {
  if (Array.isArray(values) && values.length <= MAX_TAGS) return values.map(tag);
  throw invalid("tags", `an array of at most ${MAX_TAGS} strings`, values);
}

/** Returns the distinct keys. */
export function keys(values: Iterable<string>): string[] {
  if (typeof values === "string") throw invalid("keys", "an iterable of strings", "a single string");
  return Array.from(new Set(values), (key) => text("key", key));
}

/** Returns the duration in whole milliseconds, rounded up because 0 means no expiry. */
export function duration(field: string, ms = 0, min = 0, max = TEN_YEARS_MS): number {
  if (typeof ms === "number" && ms >= min && ms <= max) return Math.ceil(ms);
  throw invalid(field, `${min} to ${max} milliseconds`, ms);
}

/** Checks a duration in milliseconds, and returns it in seconds. */
export function seconds(field: string, ms?: number): number {
  return duration(field, ms) / 1000;
}

/** Checks the duration of a gradual flush in milliseconds, and returns it in seconds. */
export function overSeconds(ms = 0): number {
  return ms === 0 ? 0 : duration("overMs", ms, 1000, 3_600_000) / 1000;
}

export function uint32(field: string, value: number): number {
  if (Number.isInteger(value) && value >= 0 && value < 2 ** 32) return value;
  throw invalid(field, "an integer from 0 to 2^32 - 1", value);
}

export function int64(field: string, value: number | bigint): bigint {
  if (typeof value === "bigint" ? BigInt.asIntN(64, value) === value : Number.isSafeInteger(value))
    return BigInt(value);
  throw invalid(field, "a safe integer, or a bigint of 64 bits", value);
}

export function version(value: bigint | undefined): bigint | undefined {
  if (value === undefined || (typeof value === "bigint" && value > 0n && value < 2n ** 64n)) return value;
  throw invalid("ifVersion", "a bigint from 1 to 2^64 - 1", value);
}
