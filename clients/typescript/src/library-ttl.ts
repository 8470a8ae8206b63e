// What a time to live means to each version of Keyv and cache-manager, and what the nodes get for it.

import { TEN_YEARS_MS } from "./checks.js";

/** Milliseconds. At 0 or below the entry is not kept, at Infinity it never expires, and undefined says nothing. */
export type Lifetime = number | undefined;

/** A call's time to live, if it names none. cache-manager 8 tells that from `undefined`. */
export const OMITTED = Symbol();

/** Keyv lets only numbers expire, so text such as "60000" does not. Up to version 5, neither does 0. */
export function keyvLifetime(ttl: unknown, isKeyv5: boolean): Lifetime {
  if (ttl === undefined || ttl === null) return undefined;
  return typeof ttl !== "number" || Number.isNaN(ttl) || (isKeyv5 && ttl === 0) ? Infinity : ttl;
}

/** Takes the time to live of a call, and the default of its cache. */
export type TtlRule = (ttl: unknown, byDefault: unknown) => Lifetime;

export interface KeyvTtls {
  isKeyv5: boolean;
  defaultTtl(): unknown;
}

/** cache-manager 6 and 7 leave the meaning to Keyv. */
export function ruleUpTo7(keyv: KeyvTtls): TtlRule {
  return (ttl, byDefault) =>
    keyvLifetime((ttl === OMITTED ? undefined : ttl) ?? byDefault ?? keyv.defaultTtl(), keyv.isKeyv5);
}

/** cache-manager 8 compares text with 0 as a number, and ignores a default that is not above 0. */
export function ruleOf8(keyv: KeyvTtls): TtlRule {
  return (ttl: any, byDefault: any) => {
    if (Number.isNaN(ttl)) throw new TypeError("The ttl must not be NaN.");
    if (ttl !== OMITTED) return ttl !== null && ttl <= 0 ? 0 : keyvLifetime(ttl, keyv.isKeyv5);
    const own = byDefault > 0 ? byDefault : undefined;
    return keyvLifetime(own === Infinity ? (keyv.defaultTtl() ?? own) : (own ?? keyv.defaultTtl()), keyv.isKeyv5);
  };
}

/** Returns the durations of an entry that is to be kept, and refreshed in its last `thresholdMs`. */
export function durationsOf(lifetime: Lifetime, thresholdMs?: unknown): { ttlMs: number | null; staleMs: number } {
  if (lifetime === undefined) return { ttlMs: null, staleMs: 0 };
  const wholeMs = Math.min(Math.ceil(lifetime), TEN_YEARS_MS);
  const isRefreshed = typeof thresholdMs === "number" && thresholdMs > 0 && lifetime !== Infinity;
  const ttlMs = isRefreshed ? Math.min(Math.max(1, Math.ceil(lifetime - thresholdMs)), wholeMs) : wholeMs;
  return { ttlMs, staleMs: wholeMs - ttlMs };
}
