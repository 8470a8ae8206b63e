import { performance } from "node:perf_hooks";
import type { Scope } from "./call.js";
import * as check from "./checks.js";
import { isInLoader, uncached, type Job, type Loader } from "./loads.js";
import type { LoadOptions } from "./options.js";
import { OVERDUE_MS } from "./origin.js";
import { throwawayKey, type Names } from "./tenants.js";
import { UncachedReason } from "./uncached.js";
import type { Values } from "./values.js";

/** Checks the arguments of a load, and returns its job. Without a tenant, that stores nothing. */
export function jobOf<T>(
  names: Names,
  key: string,
  loader: Loader<T>,
  values: Values<T>,
  options: LoadOptions,
  scope: Scope,
): Job<T> {
  const stored = names.find(key);
  return {
    key: stored ?? throwawayKey(key),
    loader: stored ? loader : uncached(loader, { key, reason: UncachedReason.NO_TENANT }),
    values,
    scope,
    entry: {
      ttlSeconds: check.ttlMs(options.ttlMs) / 1000,
      staleSeconds: check.seconds("staleMs", options.staleMs),
      staleIfErrorSeconds: check.seconds("staleIfErrorMs", options.staleIfErrorMs),
      tags: stored ? names.tags(options.tags, key) : [],
    },
    absentTtlSeconds: check.seconds("absentTtlMs", options.absentTtlMs),
    loadTimeoutMs: check.duration("loadTimeoutMs", options.loadTimeoutMs ?? 5 * check.MINUTE_MS, 1, check.DAY_MS),
    waitMs: check.duration("waitMs", options.waitMs ?? check.MINUTE_MS, 0, check.DAY_MS),
    queuedMs: options.waitMs ?? OVERDUE_MS,
    inLoader: isInLoader(),
    began: performance.now(),
    background: check.flag("background", options.background),
  };
}
