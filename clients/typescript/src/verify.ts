// Compares a cached value with one that was loaded again. The key's primary decides whether it is stale.

import { isDeepStrictEqual } from "node:util";
import { Effect, type Lease, type Scope } from "./call.js";
import { CacheError } from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import { hash, prepareHash } from "./ring.js";
import type { Router } from "./router.js";
import type { Values } from "./values.js";

/**
 * Ends the lease with the result of the comparison, and deletes the entry if it is stale. Returns the data for the
 * caller: the loaded one in that case, and otherwise the cached one. Undefined stands for an absence.
 */
export async function verify(
  router: Router,
  { key, values, scope: { trace } }: { key: string; values: Values<unknown>; scope: Scope },
  lease: Lease,
  cached: Buffer | undefined,
  loaded: Buffer | undefined,
  onError: (error: CacheError) => void,
): Promise<Buffer | undefined> {
  const verification = await compare(values, cached, loaded);
  const release = driver.ReleaseLeaseRequest.create({ key, leaseToken: lease.token, verification });
  const { release: response } = await router.operation(key, { release }, Effect.None, { trace });
  if (!response?.staleVersion) return cached;
  const age = response.staleAgeSeconds.toFixed(1);
  const details = { reason: "STALE_VALUE", metadata: { key, age_seconds: age } };
  onError(new CacheError(`${JSON.stringify(key)} is stale; it was written ${age} s ago`, details));
  const deletion = driver.DeleteRequest.create({
    key,
    ifVersion: response.staleVersion,
    cause: driver.DeleteCause.FOUND_STALE,
  });
  await router.operation(key, { delete: deletion }, Effect.Once, { trace }).catch(onError);
  return loaded;
}

/** Returns undefined for a difference that has no digest, because there is no WebAssembly. */
async function compare(
  values: Values<unknown>,
  cached: Buffer | undefined,
  loaded: Buffer | undefined,
): Promise<driver.Verification | undefined> {
  if (!loaded) return { differs: cached !== undefined, digest: 0n };
  if (cached && areEqual(values, cached, loaded)) return { differs: false, digest: 0n };
  return (await prepareHash()) ? { differs: true, digest: hash(loaded) } : undefined;
}

/** Another process may encode an equal value differently. */
function areEqual(values: Values<unknown>, cached: Buffer, loaded: Buffer): boolean {
  if (cached.equals(loaded)) return true;
  try {
    const [one, other] = [values.decode(cached), values.decode(loaded)];
    // Private fields show only through toJSON.
    if (isDeepStrictEqual(one, other) && isDeepStrictEqual(asJson(one), asJson(other))) return true;
    return values.encode(one).equals(values.encode(other));
  } catch {
    return false; // A validator may return what the codec cannot encode.
  }
}

function asJson(value: unknown): unknown {
  return JSON.parse(JSON.stringify([value], (_, each: unknown) => (typeof each === "bigint" ? String(each) : each)));
}
