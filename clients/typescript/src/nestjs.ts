// Puts cache-manager's `wrap` on the client's loading. It imports neither NestJS nor cache-manager, so that it works
// with the application's versions of them.

import type { EventEmitter } from "node:events";
import { isDeepStrictEqual } from "node:util";
import * as check from "./checks.js";
import { KeyvStore } from "./keyv.js";
import type { LoadContext } from "./loads.js";
import { UncachedReason } from "./uncached.js";

type Duration = number | ((value: unknown) => number);

/** The defaults of a cache, as `createCache` takes them. */
export interface CacheDefaults {
  ttl?: number | undefined;
  refreshThreshold?: number | undefined;
}

interface WrapOptions {
  ttl?: Duration;
  refreshThreshold?: Duration;
  raw?: boolean;
}

/** What Keyv serializes. */
interface Envelope {
  value: unknown;
  expires?: number;
}

/** The parts of cache-manager 6 to 8 that are used here. */
export interface CacheManager {
  stores: readonly object[];
  wrap: unknown;
  off(event: "refresh", listener: () => void): EventEmitter;
}

interface Provider {
  provide: unknown;
  useFactory(options: CacheDefaults): CacheManager | Promise<CacheManager>;
}

/**
 * Takes the result of `CacheModule.register` or `registerAsync`, and returns a module whose cache has `protectWrap`.
 *
 *     imports: [protect(CacheModule.register({ stores: [new KeyvStore("cache:7700")], ttl: 60_000 }))]
 */
export function protect<Module extends { module: object; providers?: unknown[] }>(module: Module): Module {
  const { getMetadata } = Reflect as { getMetadata?(key: string, target: object): Provider[] | undefined };
  const providers = module?.module && getMetadata?.("providers", module.module);
  const original = providers?.find((each) => each.provide === "CACHE_MANAGER");
  if (!original) throw check.invalid("module", "the result of CacheModule.register or registerAsync", module);
  // It replaces the module's own provider, so no service ever sees the cache without the protection.
  const useFactory = async (options: CacheDefaults) => protectWrap(await original.useFactory(options), options);
  return { ...module, providers: [...(module.providers ?? []), { ...original, useFactory }] };
}

/**
 * Makes `wrap` follow the rules of `getOrLoad`, and returns the same cache. A miss runs one loader in all processes,
 * a deletion keeps a load in progress from being stored, and no call is shared between tenants.
 *
 * The cache's only store must be a KeyvStore. `options` are those that `createCache` was given. Entries are those of
 * `get` and `set`, but Keyv's hooks and statistics do not see `wrap`. `refreshThreshold` takes effect when `wrap`
 * stores an entry.
 */
export function protectWrap<Cache extends CacheManager>(cache: Cache, options: CacheDefaults): Cache {
  if (typeof options !== "object" || !options) throw check.invalid("options", "those of createCache", options);
  const entries = entriesOf(cache);
  const events = cache.off("refresh", () => {}); // Removes nothing, and returns the cache's emitter.
  const wrapper = new Wrapper(entries, events);
  cache.wrap = async (key: string, load: () => unknown, ttl?: Duration | WrapOptions, refreshThreshold?: Duration) => {
    const given = ttl && typeof ttl === "object" ? ttl : { ttl, refreshThreshold };
    const found = await wrapper.wrap(key, load, given, options);
    return given.raw ? found : found.value;
  };
  return cache;
}

/** The entries of one Keyv instance. */
interface Entries {
  store: KeyvStore;
  defaultTtl(): number | undefined;
  /** Returns the key that Keyv would pass to its store. */
  key(key: string): string;
  encode(envelope: Envelope): Promise<string>;
  decode(text: string): Promise<Envelope | undefined>;
}

function entriesOf({ stores }: CacheManager): Entries {
  const keyv: any = stores?.[0];
  const store = keyv?.store?.store ?? keyv?.store; // Keyv 6 puts an adapter in between.
  if (!(store instanceof KeyvStore) || stores.length > 1) {
    // Another store would keep old values, and mix up tenants.
    throw check.invalid("stores", "one KeyvStore (for copies in memory, give it nearCache: true)", "others");
  }
  const isKeyv5 = "serializeData" in keyv;
  return {
    store,
    defaultTtl: () => keyv.ttl,
    key: (key) => (isKeyv5 ? keyv._getKeyPrefix(key) : keyv.sanitize?.enabled ? keyv.sanitize.cleanKey(key) : key),
    encode: (envelope) => (isKeyv5 ? keyv.serializeData(envelope) : keyv.encode(envelope)),
    decode: (text) => (isKeyv5 ? keyv.deserializeData(text) : keyv.decode(text)).catch(() => undefined),
  };
}

class Wrapper {
  constructor(
    private readonly entries: Entries,
    private readonly events: EventEmitter,
  ) {}

  async wrap(key: string, load: () => unknown, given: WrapOptions, defaults: CacheDefaults): Promise<Envelope> {
    const { entries } = this;
    const [stored, refreshes] = [entries.key(key), Boolean(given.refreshThreshold ?? defaults.refreshThreshold)];
    let running: Promise<unknown> | undefined;
    let own: { envelope: Envelope; text: string } | undefined;
    const loader = async (_: AbortSignal, context: LoadContext) => {
      const value = await (running = (async () => load())());
      if (value === undefined) {
        if (context.verified === undefined) context.keep(false); // Applications rely on that.
        return undefined;
      }
      const ttlMs = durationOf(given.ttl, value) ?? defaults.ttl ?? entries.defaultTtl() ?? 0;
      const thresholdMs = durationOf(given.refreshThreshold, value) ?? defaults.refreshThreshold ?? 0;
      const staleMs = Math.max(0, Math.min(thresholdMs, ttlMs - 1));
      context.keep(ttlMs < 0 ? false : { ttlMs: ttlMs - staleMs || null, staleMs });
      const envelope = { value, expires: ttlMs ? Date.now() + ttlMs : undefined };
      own = { envelope, text: await this.#encode(envelope, context.verified as string | undefined) };
      return own.text;
    };
    // The second attempt replaces an entry that has no value, or is not Keyv's.
    for (let attempt = 0; attempt < 2; attempt++) {
      let text;
      try {
        text = await entries.store.getOrLoad(stored, loader, refreshes);
      } catch (error) {
        if (entries.store.isClosed) break; // NestJS may disconnect its stores before the last requests have ended.
        throw error;
      }
      if (text === undefined) return { value: undefined };
      if (text === own?.text) return own.envelope; // As without a cache, with its classes and dates.
      const found = await entries.decode(text);
      if (found?.value !== undefined) {
        if (refreshes && running) void this.#followRefresh(key, found.value, running);
        return found;
      }
      await this.#remove(key);
    }
    const value = await (running ?? load());
    if (value !== undefined && !entries.store.isClosed) entries.store.countUncached(stored, UncachedReason.LOST_LEASE);
    return { value };
  }

  /** A verification must not take another time of expiry for another value. */
  async #encode(envelope: Envelope, verified: string | undefined): Promise<string> {
    const { encode, decode } = this.entries;
    const cached = verified && (await decode(verified));
    if (!cached) return encode(envelope);
    const text = await encode({ ...envelope, expires: cached.expires });
    return isDeepStrictEqual(await decode(text), cached) ? verified : text;
  }

  async #followRefresh(key: string, old: unknown, running: Promise<unknown>): Promise<void> {
    try {
      const value = await running;
      this.events.emit("refresh", { key, value });
      if (value === undefined) await this.#remove(key);
    } catch (error) {
      this.events.emit("refresh", { key, value: old, error });
    }
  }

  /** The store makes up for a failure. */
  async #remove(key: string): Promise<void> {
    await this.entries.store.delete(this.entries.key(key)).catch(() => {});
  }
}

function durationOf(duration: Duration | undefined, value: unknown): number | undefined {
  return typeof duration === "function" ? duration(value) : duration;
}
