// Binds the calls of Keyv and cache-manager to the tenant for which they begin. Both reach their store only after an
// `await`, when the tenant may be another, and both hide its errors.

import { AsyncLocalStorage } from "node:async_hooks";
import type { EventEmitter } from "node:events";
import * as check from "./checks.js";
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

interface Cache {
  stores?: readonly object[];
}

/** Common to all copies of this package, because each of them wraps the same interceptors. */
const bound: WeakSet<object> = ((globalThis as any)[Symbol.for("cacheservice.bound")] ??= new WeakSet());

export function storeOf(keyv: any): KeyvStore | undefined {
  const store = keyv?.store?.store ?? keyv?.store; // Keyv 6 puts an adapter in between.
  return store?.opts?.dialect === "cacheservice" ? store : undefined;
}

/** Returns a cache's Keyv instances. NestJS also takes a Cacheable as a store, which has one or two. */
function keyvsOf(cache: Cache | undefined): object[] {
  const layersOf = (store: any) => (store?.primary ? [store.primary, store.secondary].filter(Boolean) : [store]);
  return cache?.stores?.flatMap(layersOf) ?? [];
}

/** Returns cache-manager's emitter, which only a call that removes a listener gives away. */
export function eventsOf(cache: any): EventEmitter {
  return cache.off("refresh", () => {});
}

export function unprotected(): Error {
  const bound =
    "in `protect` or `protectWrap` of cacheservice/nestjs, in each cache that has it, since cache-manager and " +
    "cacheable would give one tenant's result to another (for Keyv alone, pass allowTenants: true)";
  return check.invalid("a store with tenants", bound, "one without");
}

/** Returns why a cache that `bindCache` has seen may mix up tenants, if it may. */
export function refusalOf(cache: Cache): Error | undefined {
  if (!bound.has(cache)) return unprotected();
  const { length } = keyvsOf(cache);
  return length > 1 ? check.invalid("stores", "one KeyvStore, since others mix up tenants", length) : undefined;
}

/** Runs a call of cache-manager with the tenant of the request that is being answered, or else the current one. */
export function begin<T>(store: KeyvStore, work: (names: Names) => T): T {
  const names = responding.getStore();
  return names ? responding.exit(work, names) : work(store.currentNames());
}

/** A Keyv's call may be a part of one of cache-manager, whose tenant it then keeps. */
export function bindKeyv(keyv: any): void {
  const store = storeOf(keyv);
  if (!store?.hasTenants || bound.has(keyv)) return;
  bound.add(keyv);
  store.hasPrefixedKeys = () => keyv.useKeyPrefix ?? "serializeData" in keyv; // Keyv 6 has neither.
  replaceMethods(keyv, KEYV_CALLS, (name, call, first) =>
    runFor(store, store.callerNames(), KEYV_CALLS[name](first), call),
  );
}

/**
 * Binds all calls of cache-manager but `wrap`. Returns its store with tenants, if it has one.
 * A store serves all bound calls, so a cache whose `wrap` is not protected stays as it is without `allowTenants`.
 */
export function bindCache(cache: Cache | undefined, isWrapProtected = false): KeyvStore | undefined {
  const keyvs = keyvsOf(cache);
  const store = keyvs.map(storeOf).find((each) => each?.hasTenants);
  if (!store || bound.has(cache!) || !(isWrapProtected || store.allowsTenants)) return store;
  bound.add(cache!);
  keyvs.forEach(bindKeyv);
  // A listener's calls are its own, and may be for another tenant.
  const events = eventsOf(cache);
  const { emit } = events;
  events.emit = (...given) => store.outside(() => emit.apply(events, given));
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
