// Puts cache-manager's `wrap` on the client's loading, and keeps tenants apart in its other calls. It depends on neither
// NestJS nor cache-manager, so that it works with the application's versions of them.

import type { EventEmitter } from "node:events";
import { isDeepStrictEqual } from "node:util";
import { begin, bindCache, eventsOf, storeOf } from "./bound-calls.js";
import { coversModule, wrapInterceptors } from "./cache-interceptor.js";
import * as check from "./checks.js";
import { CacheError, FailedPreconditionError } from "./errors.js";
import type { KeyvStore } from "./keyv.js";
import { durationsOf, OMITTED, ruleOf8, ruleUpTo7, type KeyvTtls, type Lifetime, type TtlRule } from "./library-ttl.js";
import type { LoadContext } from "./loads.js";
import type { Names } from "./tenants.js";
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
  set(key: string, value: any): unknown;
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
  const useFactory = async (options: CacheDefaults) => {
    const cache = protectWrap(await original.useFactory(options), options);
    if (!storeOf(cache.stores[0])!.hasTenants || coversModule(module.module)) return cache;
    throw new FailedPreconditionError(
      "CacheInterceptor could mix up tenants, because cacheservice cannot load the application's " +
        "@nestjs/cache-manager, @nestjs/core and rxjs. Install them beside it, and bundle all four or none",
    );
  };
  return { ...module, providers: [...(module.providers ?? []), { ...original, useFactory }] };
}

/**
 * Makes `wrap` follow the rules of `getOrLoad`, and returns the same cache. A miss runs one loader in all processes,
 * a deletion keeps a load in progress from being stored, and no call is shared between tenants.
 *
 * The cache's only store must be a KeyvStore. `options` are those that `createCache` was given. Entries are those of
 * `get` and `set`, but Keyv's hooks and statistics do not see `wrap`. `refreshThreshold` takes effect when `wrap`
 * stores an entry. A time to live means what it does in the application's versions, up to ten years.
 *
 * With tenants, each call keeps the tenant for which it began, and NestJS's CacheInterceptor that of its request.
 * A write or a deletion without a tenant rejects.
 */
export function protectWrap<Cache extends CacheManager>(cache: Cache, options: CacheDefaults): Cache {
  if (typeof options !== "object" || !options) throw check.invalid("options", "those of createCache", options);
  const entries = entriesOf(cache);
  const { store } = entries;
  const events = eventsOf(cache);
  // Version 8 has no number to ask for. It takes `ttl` as a rest parameter, to see whether it is omitted.
  const wrapper = new Wrapper(entries, events, (cache.set.length === 2 ? ruleOf8 : ruleUpTo7)(entries), options);
  cache.wrap = async (key: string, load: () => unknown, ...rest: [(Duration | WrapOptions)?, Duration?]) => {
    const [ttl, refreshThreshold] = rest;
    const given = ttl && typeof ttl === "object" ? ttl : rest.length ? { ttl, refreshThreshold } : {};
    const found = await begin(store, (names) => wrapper.wrap(names, key, load, given));
    return given.raw ? found : found.value;
  };
  // Such as a value that Keyv cannot serialize. The store has reported its own errors.
  (cache.stores[0] as EventEmitter).on("error", (error) => error instanceof CacheError || store.report(error));
  if (bindCache(cache, true)) wrapInterceptors(); // The store may be older than NestJS.
  return cache;
}

/** The entries of one Keyv instance. */
interface Entries extends KeyvTtls {
  store: KeyvStore;
  /** Returns the key that Keyv would pass to its store. */
  key(key: string): string;
  encode(envelope: Envelope): Promise<string>;
  decode(text: string): Promise<Envelope | undefined>;
}

function entriesOf({ stores }: CacheManager): Entries {
  const keyv: any = stores?.[0];
  const store = storeOf(keyv);
  if (!store || stores.length > 1) {
    // Another store would keep old values, and mix up tenants.
    throw check.invalid("stores", "one KeyvStore (for copies in memory, give it nearCache: true)", "others");
  }
  const isKeyv5 = "serializeData" in keyv;
  return {
    store,
    isKeyv5,
    defaultTtl: () => keyv.ttl,
    key: (key) => (isKeyv5 ? keyv._getKeyPrefix(key) : keyv.sanitize?.enabled ? keyv.sanitize.cleanKey(key) : key),
    encode: (envelope) => (isKeyv5 ? keyv.serializeData(envelope) : keyv.encode(envelope)),
    decode: (text) => (isKeyv5 ? keyv.deserializeData(text) : keyv.decode(text)).catch(() => undefined),
  };
}

interface Loaded {
  value: unknown;
  lifetime?: Lifetime;
  isKept: boolean;
}

class Wrapper {
  constructor(
    private readonly entries: Entries,
    private readonly events: EventEmitter,
    private readonly lifetimeOf: TtlRule,
    private readonly defaults: CacheDefaults,
  ) {}

  async wrap(names: Names, key: string, load: () => unknown, given: WrapOptions): Promise<Envelope> {
    const { entries, defaults } = this;
    const [stored, refreshes] = [entries.key(key), Boolean(given.refreshThreshold ?? defaults.refreshThreshold)];
    const ttl = "ttl" in given ? given.ttl : OMITTED;
    const fixed = typeof ttl === "function" ? undefined : this.lifetimeOf(ttl, defaults.ttl);
    let running: Promise<Loaded> | undefined;
    let own: { envelope: Envelope; text: string } | undefined;
    const run = async (): Promise<Loaded> => {
      const value = await load();
      if (value === undefined) return { value, isKept: false }; // Applications rely on that.
      const lifetime = typeof ttl === "function" ? this.lifetimeOf(ttl(value), defaults.ttl) : fixed;
      return { value, lifetime, isKept: lifetime === undefined || lifetime > 0 };
    };
    const loader = async (_: AbortSignal, context: LoadContext) => {
      const { value, lifetime, isKept } = await (running = run());
      if (value === undefined) {
        if (context.verified === undefined) context.keep(false);
        return undefined;
      }
      const threshold = durationOf(given.refreshThreshold, value) ?? defaults.refreshThreshold;
      context.keep(isKept && durationsOf(lifetime, threshold));
      const envelope = { value, expires: Number.isFinite(lifetime) ? Math.ceil(Date.now() + lifetime!) : undefined };
      own = { envelope, text: await this.#encode(envelope, context.verified as string | undefined) };
      return own.text;
    };
    // The second attempt replaces an entry that has no value, or is not Keyv's.
    for (let attempt = 0; attempt < 2; attempt++) {
      let text;
      try {
        text = await entries.store.getOrLoad(names, stored, loader, refreshes);
      } catch (error) {
        if (entries.store.isClosed) break; // NestJS may disconnect its stores before the last requests have ended.
        throw error;
      }
      if (text === undefined) return { value: undefined };
      if (text === own?.text) return own.envelope; // As without a cache, with its classes and dates.
      const found = await entries.decode(text);
      if (found?.value !== undefined) {
        if (refreshes && running) void this.#followRefresh(names, key, found.value, running);
        return found;
      }
      await this.#remove(names, key);
    }
    const { value } = await (running ?? run());
    if (value !== undefined && !entries.store.isClosed) {
      entries.store.countUncached(names, stored, UncachedReason.LOST_LEASE);
    }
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

  async #followRefresh(names: Names, key: string, old: unknown, running: Promise<Loaded>): Promise<void> {
    try {
      const { value, isKept } = await running;
      this.events.emit("refresh", { key, value });
      if (!isKept) await this.#remove(names, key);
    } catch (error) {
      this.events.emit("refresh", { key, value: old, error });
    }
  }

  /** The store makes up for a failure. */
  async #remove(names: Names, key: string): Promise<void> {
    const { store } = this.entries;
    await store.within(names, () => store.delete(this.entries.key(key))).catch(() => {});
  }
}

function durationOf(duration: Duration | undefined, value: unknown): number | undefined {
  return typeof duration === "function" ? duration(value) : duration;
}
