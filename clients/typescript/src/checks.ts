// Checks arguments before they join a batch, where one that cannot be serialized would fail other callers too.

import { InvalidArgumentError } from "./errors.js";
import { isPlain } from "./json.js";

export const MAX_KEY_BYTES = 3072;
export const MAX_TAG_BYTES = 128;
const MAX_TAGS = 16;
/** In one request on a collection. */
const MAX_ELEMENTS = 10_000;
export const MINUTE_MS = 60_000;
export const DAY_MS = 86_400_000;
export const TEN_YEARS_MS = 315_360_000_000;

export function invalid(field: string, bound: string, got: unknown): InvalidArgumentError {
  const message = `${field} must be ${bound}, got ${describe(got).slice(0, 200) || "nothing"}`;
  return new InvalidArgumentError(message, { metadata: { field, bound } });
}

function describe(value: unknown): string {
  return typeof value === "object" && value && isPlain(value) ? "an object" : String(value);
}

/** Refuses what JavaScript would ignore: unknown options, and arguments after them. */
export function options(given: unknown, names: readonly string[], surplus?: readonly unknown[]): void {
  if (typeof given !== "object" || !given || Array.isArray(given) || !isPlain(given)) {
    throw invalid("options", `an object with any of ${names.join(", ")}`, given);
  }
  for (const name in given) {
    if (!names.includes(name)) throw invalid("options", `an object with any of ${names.join(", ")}`, `"${name}"`);
  }
  if (surplus?.length) throw invalid("options", "the last argument", `${surplus.length} more`);
}

export function signal(value: AbortSignal | undefined): AbortSignal | undefined {
  if (value === undefined || typeof value?.throwIfAborted === "function") return value;
  throw invalid("signal", "an AbortSignal", value);
}

export function flag(field: string, value = false): boolean {
  if (typeof value === "boolean") return value;
  throw invalid(field, "true or false", value);
}

export function text(field: string, value: string, maxBytes = MAX_KEY_BYTES): string {
  const isText = typeof value === "string" && value !== "" && value.isWellFormed();
  if (isText && (value.length * 3 <= maxBytes || Buffer.byteLength(value) <= maxBytes)) return value;
  throw invalid(field, `a string of 1 to ${maxBytes} bytes of UTF-8`, value);
}

/** Returns the longest start of the text that has at most so many bytes of UTF-8. */
export function cut(value: string, maxBytes: number): string {
  return value.slice(0, new TextEncoder().encodeInto(value, new Uint8Array(maxBytes)).read);
}

export function tag(value: string): string {
  return text("tag", value, MAX_TAG_BYTES);
}

export function tags(values: readonly string[] = [], each = tag): string[] {
  if (Array.isArray(values) && values.length <= MAX_TAGS) return values.map(each);
  throw invalid("tags", `an array of at most ${MAX_TAGS} strings`, values);
}

/** Returns the distinct keys. */
export function keys(values: Iterable<string>): string[] {
  if (!isIterable(values)) throw invalid("keys", "an array or another iterable of strings", values);
  return Array.from(new Set(values), (key) => text("key", key));
}

/** Returns the last value of each key. */
export function entries<T>(pairs: Iterable<readonly [string, T]>): Map<string, T> {
  const bound = "an iterable of [key, value], such as a Map or Object.entries(values)";
  if (!isIterable(pairs)) throw invalid("entries", bound, pairs);
  const checked = new Map<string, T>();
  for (const pair of pairs) {
    if (!Array.isArray(pair) || pair.length !== 2) throw invalid("entries", bound, "another element");
    checked.set(text("key", pair[0]), pair[1]);
  }
  return checked;
}

/** An object, or pairs of name and value such as a Map. */
export type Pairs<T> = Iterable<readonly [string, T]> | Readonly<Record<string, T>>;

export function pairs<T>(field: string, given: Pairs<T>, max = MAX_ELEMENTS): [string, T][] {
  const bound = "an object, or an iterable of [name, value] such as a Map";
  if (isIterable(given)) {
    const all = elements(field, given as Iterable<[string, T]>, max);
    if (all.every((pair) => Array.isArray(pair) && pair.length === 2)) return all;
    throw invalid(field, bound, "another element");
  }
  if (typeof given !== "object" || !given || !isPlain(given)) throw invalid(field, bound, given);
  return elements(field, Object.entries(given), max);
}

export function elements<T>(field: string, given: Iterable<T>, max = MAX_ELEMENTS): T[] {
  if (!isIterable(given)) throw invalid(field, "an array or another iterable", given);
  const all = [...given];
  if (all.length > max) throw invalid(field, `at most ${max}`, all.length);
  return all;
}

/** Returns the names or members of one request. */
export function texts(field: string, given: Iterable<string>): string[] {
  const all = elements(field, given);
  for (const each of all) text(field, each);
  return all;
}

/** Returns a count as nodes take it, for which 0 means all. */
export function count(value: number | undefined): number {
  return value === undefined ? 0 : integer("count", value, 1, MAX_ELEMENTS);
}

export function integer(field: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw invalid(field, `an integer from ${min} to ${max}`, value);
}

export function score(field: string, value: number): number {
  if (typeof value === "number" && !Number.isNaN(value)) return value;
  throw invalid(field, "a number other than NaN", value);
}

export function loader(value: unknown): void {
  if (typeof value !== "function") throw invalid("loader", "a function", typeof value);
}

function isIterable(value: unknown): boolean {
  return typeof value === "object" && value !== null && Symbol.iterator in value;
}

/** Returns the duration in whole milliseconds, rounded up because 0 means no expiry. */
export function duration(field: string, ms = 0, min = 0, max = TEN_YEARS_MS): number {
  if (typeof ms === "number" && ms >= min && ms <= max) return Math.ceil(ms);
  throw invalid(field, `${min} to ${max} milliseconds`, ms);
}

/** Returns a time to live, or 0 for the namespace's default. Refuses 0, which says that no time is left. */
export function ttlMs(ms: number | null | undefined): number {
  if (ms !== 0) return duration("ttlMs", ms ?? 0);
  const bound = "above 0, or null for the namespace's default (to keep nothing, delete the key or do not cache it)";
  throw invalid("ttlMs", bound, ms);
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
