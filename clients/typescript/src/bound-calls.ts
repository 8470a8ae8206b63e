// Binds the calls of Keyv and cache-manager to the tenant for which they begin. Both reach their store only after an
// `await`, when the tenant may be another, and both hide its errors.

import { AsyncLocalStorage } from "node:async_hooks";
import type { KeyvStore } from "./keyv.js";
import { TenantNames, type Names } from "./tenants.js";
import { UncachedReason } from "./uncached.js";

/** Returns the keys that a call changes, given its first argument. Undefined stands for all keys. */
type Changes = (first: any) => readonly (string | undefined)[];

const none: Changes = () => [];
const keys: Changes = (given) => (Array.isArray(given) ? given : [given]).map(String);
const entries: Changes = (given: { key: string }[]) => given.map(({ key }) => String(key));
const all: Changes = () => [undefined];

const KEYV_CALLS = {
  ...{ get: none, getMany: none, getRaw: none, getManyRaw: none, has: none, hasMany: none },
  ...{ set: keys, setMany: entries, setRaw: keys, setManyRaw: entries, delete: keys, deleteMany: keys, clear: all },
};
const CACHE_CALLS = { get: none, mget: none, ttl: none, set: keys, mset: entries, del: keys, mdel: keys, clear: all };

/** The tenant of the request whose response an interceptor is handling. */
export const responding = new AsyncLocalStorage<Names>();
/** For a request whose tenant has changed before its handler began. */
export const UNKNOWN = new TenantNames(undefined);

const bound = new WeakSet<object>();

export function storeOf(keyv: any): KeyvStore | undefined {
  const store = keyv?.store?.store ?? keyv?.store; // Keyv 6 puts an adapter in between.
  return store?.opts?.dialect === "cacheservice" ? store : undefined;
}

/** Runs a call of cache-manager with the tenant of the request that is being answered, or else the current one. */
export function begin<T>(store: KeyvStore, work: (names: Names) => T): T {
  const names = responding.getStore();
  return names ? responding.exit(work, names) : work(store.currentNames());
}

/** A Keyv's call may be a part of one of cache-manager, whose tenant it then keeps. */
export function bindKeyv(keyv: object): void {
  const store = storeOf(keyv);
  if (!store?.hasTenants || bound.has(keyv)) return;
  bound.add(keyv);
  replaceMethods(keyv, KEYV_CALLS, (name, call, first) =>
    runFor(store, store.callerNames(), KEYV_CALLS[name](first), call),
  );
}

/** Binds all calls of cache-manager but `wrap`. Returns its store with tenants, if it has one. */
export function bindCache(cache: { stores?: readonly object[] } | undefined): KeyvStore | undefined {
  const store = cache?.stores?.map(storeOf).find((each) => each?.hasTenants);
  if (!store || bound.has(cache!)) return store;
  bound.add(cache!);
  cache!.stores!.forEach(bindKeyv);
  replaceMethods(cache, CACHE_CALLS, (name, call, first, value) => {
    const isResponse = name === "set" && responding.getStore() !== undefined;
    return begin(store, (names) => {
      // A response without a tenant is a load that runs uncached, and no write that has failed.
      if (!isResponse || store.hasPlace(names, `${first}`)) return runFor(store, names, CACHE_CALLS[name](first), call);
      if (names === UNKNOWN) store.countUncached(names, `${first}`, UncachedReason.NO_TENANT); // Or else `get` has.
      return value;
    });
  });
  return store;
}

/** Throws if the call changes a tenant's keys, and has no tenant. */
function runFor(store: KeyvStore, names: Names, changed: ReturnType<Changes>, call: () => unknown): unknown {
  for (const key of changed) store.requireTenant(names, key);
  return store.within(names, call);
}

function replaceMethods<Name extends string>(
  library: any,
  calls: Record<Name, Changes>,
  around: (name: Name, call: () => unknown, ...given: unknown[]) => unknown,
): void {
  for (const name of Object.keys(calls) as Name[]) {
    const method = library[name];
    if (typeof method !== "function") continue; // Not every version has each.
    const replaced = async (...given: unknown[]) => around(name, () => method.apply(library, given), ...given);
    library[name] = Object.defineProperty(replaced, "length", { value: method.length }); // It tells the version.
  }
}
