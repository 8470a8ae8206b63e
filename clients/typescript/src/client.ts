import { performance } from "node:perf_hooks";
import { trace } from "@opentelemetry/api";
import { allEnded } from "./abort.js";
import { Effect, hasValue, type Invoke, type Scope } from "./call.js";
import * as check from "./checks.js";
import type { Service } from "./cluster.js";
import { Hash } from "./collections/hash.js";
import { List } from "./collections/list.js";
import { ELEMENTS_LOST, Pops } from "./collections/pops.js";
import { SortedSet } from "./collections/sorted-set.js";
import { UnsortedSet } from "./collections/unsorted-set.js";
import { enter, findKey, readValue, type Core } from "./core.js";
import { exactNumber } from "./counter.js";
import { UnavailableError, type CacheError } from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import * as pb from "./generated/cacheservice/v1/cache.js";
import { TopicServiceClient } from "./generated/cacheservice/v1/topics.js";
import { jobOf } from "./load-job.js";
import { loadMany, presentValues, type ManyLoader } from "./load-many.js";
import { isInLoader, Loads, type Loader } from "./loads.js";
import { Claim, type Lock } from "./lock.js";
import type { NearCacheStats } from "./near-cache/metrics.js";
import { FIELDS } from "./options.js";
import type {
  CallOptions,
  ClientOptions,
  DeleteOptions,
  IncrementOptions,
  InvalidateOptions,
  LoadOptions,
  LockOptions,
  NearCacheOptions,
  RateLimitOptions,
  ScanOptions,
  SetOptions,
  Tenant,
  WriteOptions,
} from "./options.js";
import { patternWarning } from "./patterns.js";
import { Router, type RouterSettings } from "./router.js";
import { scan, type EntryInfo } from "./scan.js";
import { callerKey, namesOf, TenantNames, type Pattern } from "./tenants.js";
import { securityOf } from "./tls.js";
import { publish, Subscription } from "./topics.js";
import { UNCACHED, UncachedReason } from "./uncached.js";
import { json, Values, type Codec, type ValueSettings } from "./values.js";

const MAX_PREFIXES = 100;
const MIB = 1024 * 1024;
const HOUR_MS = 60 * check.MINUTE_MS;

export interface Entry<T> {
  value: T;
  /** Grows with every write of the key; see `ifVersion`. */
  version: bigint;
  /** The remaining time to live; null if the entry never expires, and 0 if it is stale. */
  ttlMs: number | null;
  stale: boolean;
}

export interface RateLimitResult {
  allowed: boolean;
  /** The whole tokens left in the bucket. */
  remaining: number;
  /** The time until the same request is allowed; 0 if it was. */
  retryAfterMs: number;
  /** The time until the bucket is full. */
  resetAfterMs: number;
}

/**
 * The operations on values of type `T`. Keys are 1 to 3,072 bytes of UTF-8. All methods may reject with a CacheError.
 * Concurrent calls have no order, so await a write before a call that depends on it.
 *
 * `surplus` takes no arguments. It lets a method refuse those that JavaScript would ignore, as in `set(k, v, "EX", 60)`.
 */
export class Cache<T = unknown> {
  readonly #values: Values<T>;

  protected constructor(
    protected readonly core: Core,
    codec: Codec<T>,
  ) {
    this.#values = new Values(codec, core.settings);
  }

  /** Returns a view of the same keys and connections for another type. The default codec is JSON, without a schema. */
  typed<V>(codec: Codec<V> = json(), ...surplus: []): Cache<V> {
    if (surplus.length) throw check.invalid("codec", "the only argument", `${surplus.length} more`);
    return new Cache(this.core, codec);
  }

  /** @internal Like `typed`, but the view takes keys as they are stored, whoever the current tenant is. */
  withStoredKeys<V>(codec: Codec<V>): Cache<V> {
    return new Cache({ ...this.core, names: namesOf(undefined), hasTenants: false }, codec);
  }

  /** Returns the value, even a stale one; undefined without one. Rejects with an UndecodableValueError. */
  get<V extends T = T>(key: string, options: CallOptions = {}, ...surplus: []): Promise<V | undefined> {
    const { core } = this;
    return enter(core, "get", FIELDS.call, options, surplus, (scope) =>
      readValue(core, this.#values, findKey(core, core.names(), key), scope),
    ) as Promise<V | undefined>;
  }

  /**
   * Like `get`, with the version and time to live, and never from the near cache.
   * A miss is undefined, and an absence that a loader found null.
   */
  getEntry<V extends T = T>(
    key: string,
    options: CallOptions = {},
    ...surplus: []
  ): Promise<Entry<V> | null | undefined> {
    return this.#call("get_entry", FIELDS.call, options, surplus, async (scope) => {
      const stored = findKey(this.core, this.core.names(), key);
      if (!stored) return undefined;
      const request = driver.GetRequest.create({ key: stored, inLoader: isInLoader() });
      const found = await this.#execute("get", request, Effect.None, scope);
      if (!hasValue(found.outcome)) return found.outcome === pb.GetOutcome.ABSENT ? null : undefined;
      const value = this.#values.decode(found.value) as V;
      const stale = found.outcome === pb.GetOutcome.STALE;
      const ttlMs = Math.round(found.ttlSeconds * 1000) || (stale ? 0 : null);
      return { value, version: found.version, ttlMs, stale };
    });
  }

  /**
   * Returns the cached value, or loads and caches it; undefined if the origin has none. Of all callers in all
   * processes, one runs its loader and the others wait; if its signal aborts, one of them loads instead. One caller
   * refreshes a stale value, and the others get it meanwhile. While no node responds, each process loads for itself.
   * In a namespace with the setting `verify`, the loader also runs for a share of the hits, to find stale values.
   * The nodes' max_concurrent_loads limits how many loads run at a time, and the other callers wait.
   *
   * A {@link Loader} that is cut short must throw, because a fallback may be cached.
   *
   * If the loader throws, an old value replaces an outage, such as a timeout, a lost connection or HTTP 503. It never
   * replaces the application's answer, such as "no rows" or HTTP 403. No other error gets an expired value either.
   * The client's option `isOutage` overrides this.
   *
   * Rejects with its own loader's error, with a LoadFailedError after two slow failures of others, or after `waitMs`
   * with a DeadlineExceededError, or an OriginBusyError if its load is queued.
   * A value that cannot be cached is returned, and reported to `onError`.
   */
  getOrLoad<V extends T = T>(
    key: string,
    loader: Loader<V>,
    options: LoadOptions = {},
    ...surplus: []
  ): Promise<V | undefined> {
    return this.#call("get_or_load", FIELDS.load, options, surplus, (scope) => {
      check.loader(loader);
      const job = jobOf<T>(this.core.names(), key, loader, this.#values, options, scope);
      return this.core.loads.get(job) as Promise<V | undefined>;
    });
  }

  /**
   * Like `getOrLoad` for several keys, and returns those that have a value. It calls the loader once with all keys that
   * it has to load, which counts as one load at their origin, and waits for those that others are loading. It calls it
   * again only for keys that the others have not loaded.
   */
  getOrLoadMany<V extends T = T>(
    keys: Iterable<string>,
    loader: ManyLoader<V>,
    options: Omit<LoadOptions, "background"> = {},
    ...surplus: []
  ): Promise<Map<string, V>> {
    return this.#call("get_or_load_many", FIELDS.loadMany, options, surplus, (scope) => {
      check.loader(loader);
      return loadMany<T>(this.core, this.#values, check.keys(keys), loader, options, scope) as Promise<Map<string, V>>;
    });
  }

  /** Stores the value. Returns its version, which is never 0, or undefined if the condition does not hold. */
  set(key: string, value: T, options: SetOptions = {}, ...surplus: []): Promise<bigint | undefined> {
    return this.#call("set", FIELDS.set, options, surplus, (scope) => {
      const names = this.core.names();
      const [stored, tags] = [names.key(key), options.tags && names.tags(options.tags, key)];
      return this.#set(stored, this.#values.encode(value), tags, options, scope);
    });
  }

  /** Deletes the entry, and keeps a load in progress from being cached. Returns whether an entry was deleted. */
  delete(key: string, options: DeleteOptions = {}, ...surplus: []): Promise<boolean> {
    return this.#call("delete", FIELDS.delete, options, surplus, (scope) =>
      this.#delete(this.core.names().key(key), check.version(options.ifVersion), scope).then(isDeleted),
    );
  }

  /** @internal Deletes the old value of a write that has failed, which is not the application's deletion. */
  async deleteUnstored(key: string): Promise<void> {
    const request = driver.DeleteRequest.create({ key, cause: driver.DeleteCause.UNSTORED_WRITE });
    await this.#execute("delete", request, Effect.Idempotent, {});
  }

  /** Gives the entry a new time to live, counted from now; null for the default. Returns whether it exists. */
  touch(key: string, ttlMs: number | null, options: CallOptions = {}, ...surplus: []): Promise<boolean> {
    return this.#call("touch", FIELDS.call, options, surplus, async (scope) => {
      const request = pb.TouchRequest.create({
        key: this.core.names().key(key),
        ttlSeconds: check.ttlMs(ttlMs === undefined ? NaN : ttlMs) / 1000,
      });
      return (await this.#execute("touch", request, Effect.Idempotent, scope)).outcome === pb.TouchOutcome.TOUCHED;
    });
  }

  /**
   * Adds to a 64-bit counter exactly once, creating it if necessary, and returns the sum.
   * The sum has the type of `delta`. With a number, a sum beyond 2^53 is stored, but rejects the call.
   */
  increment(key: string, delta?: number, options?: IncrementOptions): Promise<number>;
  increment(key: string, delta: bigint, options?: IncrementOptions): Promise<bigint>;
  increment(
    key: string,
    delta: number | bigint = 1,
    options: IncrementOptions = {},
    ...surplus: []
  ): Promise<number | bigint> {
    return this.#call("incr", FIELDS.increment, options, surplus, async (scope) => {
      const request = pb.IncrementRequest.create({
        key: this.core.names().key(key),
        delta: check.int64("delta", delta),
        initial: check.int64("initial", options.initial ?? 0),
        ttlSeconds: check.ttlMs(options.ttlMs) / 1000,
      });
      const { value } = await this.#execute("increment", request, Effect.Once, scope);
      return typeof delta === "bigint" ? value : exactNumber(value);
    });
  }

  /** Returns the keys that have a value. Not atomic. */
  getMany<V extends T = T>(keys: Iterable<string>, options: CallOptions = {}, ...surplus: []): Promise<Map<string, V>> {
    return this.#call("get_many", FIELDS.call, options, surplus, async (scope) => {
      const [names, distinct] = [this.core.names(), check.keys(keys)];
      const stored = distinct.map((key) => findKey(this.core, names, key));
      const values = await Promise.all(stored.map((key) => readValue(this.core, this.#values, key, scope)));
      return presentValues(distinct, values as (V | undefined)[]);
    });
  }

  /** Stores pairs of key and value, such as a Map. Not atomic: after an error, some may be stored. */
  setMany(entries: Iterable<readonly [string, T]>, options: WriteOptions = {}, ...surplus: []): Promise<void> {
    return this.#call("set_many", FIELDS.write, options, surplus, async (scope) => {
      const names = this.core.names();
      const checked = Array.from(check.entries(entries), ([key, value]) => ({
        key: names.key(key),
        data: this.#values.encode(value),
        tags: options.tags && names.tags(options.tags, key),
      }));
      await allEnded(checked.map(({ key, data, tags }) => this.#set(key, data, tags, options, scope)));
    });
  }

  /** Deletes the entries, not atomically. Returns how many there were. */
  deleteMany(keys: Iterable<string>, options: CallOptions = {}, ...surplus: []): Promise<number> {
    return this.#call("delete_many", FIELDS.call, options, surplus, async (scope) => {
      const names = this.core.names();
      const stored = check.keys(keys).map((key) => names.key(key));
      const outcomes = await this.core.router.writeAll<pb.DeleteOutcome>(stored, { kind: "delete" }, scope);
      return outcomes.filter(isDeleted).length;
    });
  }

  /** Removes all entries with the tag from all nodes, and returns their number. */
  invalidateTag(tag: string, options: InvalidateOptions = {}, ...surplus: []): Promise<number> {
    return this.#call("invalidate_tag", FIELDS.invalidate, options, surplus, (scope) => {
      const request = { tag: this.core.names().tag(tag), tags: [], overSeconds: check.overSeconds(options.overMs) };
      return this.#invalidate("", request, scope, (stub, ...rest) =>
        this.core.router.cluster.stub(pb.CacheServiceClient, stub).invalidateTag(request, ...rest),
      );
    });
  }

  /** Removes all entries whose keys start with the non-empty prefix from all nodes, and returns their number. */
  invalidatePrefix(prefix: string, options: InvalidateOptions = {}, ...surplus: []): Promise<number> {
    return this.#call("invalidate_prefix", FIELDS.invalidate, options, surplus, (scope) =>
      this.#invalidatePattern(this.core.names().pattern(prefix), options, scope),
    );
  }

  /** Removes a tenant's entries in every namespace, and returns their number. Needs the right to invalidate all keys. */
  invalidateTenant(tenant: Tenant, options: InvalidateOptions = {}, ...surplus: []): Promise<number> {
    return this.#call("invalidate_tenant", FIELDS.invalidate, options, surplus, (scope) =>
      this.#invalidatePattern(new TenantNames(tenant).inNamespaces(""), options, scope),
    );
  }

  /** Takes tokens from the key's bucket if it has enough. The bucket starts full, and refills evenly. */
  rateLimit(key: string, options: RateLimitOptions, ...surplus: []): Promise<RateLimitResult> {
    return this.#call("rate_limit", FIELDS.rateLimit, options, surplus, async (scope) => {
      const request = pb.RateLimitRequest.create({
        key: this.core.names().key(key),
        limit: check.uint32("limit", options.limit),
        periodSeconds: check.duration("periodMs", options.periodMs, 1) / 1000,
        burst: check.uint32("burst", options.burst ?? options.limit),
        cost: check.uint32("cost", options.cost ?? 1),
      });
      const result = await this.#execute("rateLimit", request, Effect.Once, scope);
      return {
        allowed: result.allowed,
        remaining: result.remaining,
        retryAfterMs: Math.round(result.retryAfterSeconds * 1000),
        resetAfterMs: Math.round(result.resetAfterSeconds * 1000),
      };
    });
  }

  /** Acquires a lock, waiting until it is free or the signal aborts. Not reentrant. Use a strict namespace. */
  lock(key: string, options: LockOptions = {}, ...surplus: []): Promise<Lock> {
    return this.#lock(key, options, surplus, true) as Promise<Lock>;
  }

  /** Like `lock`, but returns undefined at once if another caller holds the lock. */
  tryLock(key: string, options: LockOptions = {}, ...surplus: []): Promise<Lock | undefined> {
    return this.#lock(key, options, surplus, false);
  }

  /** Returns a handle for the hash at the key, whose values go through this view's codec. */
  hash<V extends T = T>(key: string): Hash<V> {
    return new Hash(this.core, this.#values as unknown as Values<V>, key);
  }

  /** Returns a handle for the list at the key, whose elements go through this view's codec. */
  list<V extends T = T>(key: string): List<V> {
    return new List(this.core, this.#values as unknown as Values<V>, key);
  }

  unsortedSet(key: string): UnsortedSet {
    return new UnsortedSet(this.core, this.#values as Values<unknown>, key);
  }

  /** Returns a handle for the sorted set at the key. Its `entries` reads values through this view's codec. */
  sortedSet<V extends T = T>(key: string): SortedSet<V> {
    return new SortedSet(this.core, this.#values as unknown as Values<V>, key);
  }

  /**
   * Sends a message to the topic's subscribers, and returns their number. Messages are not kept, and all tenants share
   * a topic. A message is never sent twice: if it may or may not have been sent, that is an OutcomeUnknownError.
   */
  publish(topic: string, value: T, options: CallOptions = {}, ...surplus: []): Promise<number> {
    return this.#call("publish", FIELDS.call, options, surplus, (scope) =>
      publish(this.core, check.text("topic", topic), this.#values.bounded(this.#values.encode(value)), scope),
    );
  }

  /** Every message that is published after this resolves is delivered, or reported as a gap. `signal` ends only this call. */
  subscribe<V extends T = T>(topic: string, options: CallOptions = {}, ...surplus: []): Promise<Subscription<V>> {
    return this.#call("subscribe", FIELDS.call, options, surplus, (scope) =>
      Subscription.open(this.core, this.#values as unknown as Values<V>, check.text("topic", topic), scope),
    );
  }

  /**
   * Lists the entries whose keys start with the prefix, in no particular order, a page at a time. An entry that exists
   * during the whole scan is listed, even if nodes fail or join; it may then be listed twice. If no replica could stand
   * in for a node, an UnavailableError follows the other entries.
   */
  scan<V extends T = T>(prefix = "", options: ScanOptions = {}, ...surplus: []): AsyncGenerator<EntryInfo<V>, void> {
    check.options(options, FIELDS.scan, surplus);
    check.flag("values", options.values);
    return scan(this.core, this.#values as unknown as Values<V>, this.core.names().scan(prefix), options);
  }

  #call<R>(
    name: string,
    fields: readonly string[],
    options: CallOptions,
    surplus: [],
    run: (scope: Scope) => Promise<R>,
  ) {
    return enter(this.core, name, fields, options, surplus, run);
  }

  #set(
    key: string,
    value: Buffer,
    tags: string[] | undefined,
    options: SetOptions,
    scope: Scope,
  ): Promise<bigint | undefined> {
    const ttlMs = check.ttlMs(options.ttlMs);
    const staleMs = check.duration("staleMs", options.staleMs);
    const ifVersion = check.version(options.ifVersion);
    const [ifAbsent, ifPresent] = [
      check.flag("ifAbsent", options.ifAbsent),
      check.flag("ifPresent", options.ifPresent),
    ];
    const conditions = Number(ifAbsent) + Number(ifPresent) + (ifVersion ? 1 : 0);
    if (conditions > 1) throw check.invalid("condition", "one of ifAbsent, ifPresent and ifVersion", "several");
    try {
      this.#values.bounded(value);
    } catch (error) {
      if (conditions) return Promise.reject(error);
      this.core.router.uncached.add(key, UncachedReason.SET_BECAME_DELETION);
      return this.#discard(key, error, scope);
    }
    if (!conditions && !tags) {
      const plain = { kind: "set", value, ttlMs, staleMs } as const;
      return this.#replace(key, value, this.core.router.submit(key, plain, Effect.Idempotent, scope), scope);
    }
    const request = driver.SetRequest.create({
      key,
      value,
      ttlSeconds: ttlMs / 1000,
      staleSeconds: staleMs / 1000,
      tags,
      ifAbsent: ifAbsent || undefined,
      ifPresent: ifPresent || undefined,
      ifVersion,
    });
    const sent = this.#execute("set", request, conditions ? Effect.Once : Effect.Idempotent, scope);
    const written = conditions ? sent : this.#replace(key, value, sent, scope);
    return written.then(({ outcome, version }) => (outcome === pb.SetOutcome.STORED ? version : undefined));
  }

  /** Follows an unconditional write, whose message may be too large for a node to read. */
  #replace<R>(key: string, value: Buffer, sent: Promise<R>, scope: Scope): Promise<R> {
    if (value.length <= MIB) return sent;
    return sent.catch((error?: CacheError) =>
      error?.reason === "RESOURCE_EXHAUSTED" ? this.#discard(key, error, scope) : Promise.reject(error),
    );
  }

  /** Removes the value that a write was to replace, since no node has seen it, and throws the write's error. */
  async #discard(key: string, error: unknown, scope: Scope): Promise<never> {
    const removal = driver.DeleteRequest.create({ key, cause: driver.DeleteCause.TOO_LARGE });
    await this.#execute("delete", removal, Effect.Idempotent, scope);
    throw error;
  }

  #delete(key: string, ifVersion: bigint | undefined, scope: Scope): Promise<pb.DeleteOutcome> {
    if (!ifVersion) return this.core.router.submit(key, { kind: "delete" }, Effect.Idempotent, scope);
    const request = driver.DeleteRequest.create({ key, ifVersion });
    return this.#execute("delete", request, Effect.Once, scope).then(({ outcome }) => outcome);
  }

  async #execute<K extends keyof driver.KeyOperation & keyof driver.KeyResult>(
    kind: K,
    request: driver.KeyOperation[K] & { key: string },
    effect: Effect,
    scope: Scope,
  ): Promise<NonNullable<driver.KeyResult[K]>> {
    const result = await this.core.router.operation(check.text("key", request.key), { [kind]: request }, effect, scope);
    return result[kind]!;
  }

  #invalidatePattern({ prefix, filter }: Pattern, options: InvalidateOptions, scope: Scope): Promise<number> {
    const { router } = this.core;
    const request = { prefix: prefix + filter, overSeconds: check.overSeconds(options.overMs) };
    return this.#invalidate(prefix, request, scope, (stub, ...rest) =>
      router.cluster.stub(pb.CacheServiceClient, stub).invalidatePrefix(request, ...rest),
    );
  }

  async #invalidate(prefix: string, sent: object, scope: Scope, invoke: Invoke<{ removed: bigint }>): Promise<number> {
    const request = { kind: "unary", invoke, name: JSON.stringify(sent) } as const;
    const response = await this.core.router.submit<{ removed: bigint }>(prefix, request, Effect.Invalidation, scope);
    return Number(response.removed);
  }

  #lock(key: string, options: LockOptions, surplus: [], wait: boolean): Promise<Lock | undefined> {
    return this.#call("lock", FIELDS.lock, options, surplus, (scope) => {
      const ttlMs = check.duration("ttlMs", options.ttlMs ?? 30_000, 100, check.DAY_MS);
      const { router, closed, settings, names } = this.core;
      return new Claim(router, closed, settings.onError, names().sharedKey(key), ttlMs).acquire(wait, scope);
    });
  }
}

/** A client of one cluster, with JSON values. Create one for the whole process. */
export class Client extends Cache implements AsyncDisposable {
  readonly #closed: AbortController;
  #closing?: Promise<void>;

  /**
   * Connects in the background, and discovers the other nodes.
   *
   * @param targets HOST:PORT of some nodes or of a load balancer, as an array or separated by commas.
   */
  constructor(targets: string | readonly string[], options: ClientOptions = {}, ...surplus: []) {
    check.options(options, FIELDS.client, surplus);
    const settings = settingsOf(targets, options);
    const [names, hasTenants] = [namesOf(options.tenants), options.tenants !== undefined];
    const closed = new AbortController();
    const tracer = (options.tracerProvider ?? trace).getTracer("cacheservice");
    const router = new Router(settings);
    const loads = new Loads(router, closed.signal, settings.onError, options.isOutage);
    const pops = new Pops(router, closed.signal, settings);
    super({ router, loads, pops, tracer, settings, closed: closed.signal, names, hasTenants }, json());
    this.#closed = closed;
    const { prefixes } = settings.nearCache || {};
    const warning = patternWarning({ "tenants.shared": options.tenants?.shared, "nearCache.prefixes": prefixes });
    if (warning) settings.onError(warning);
  }

  nearCacheStats(): NearCacheStats {
    return this.core.router.nearCache.stats();
  }

  /** Returns the key as it is stored for the current tenant, for the requests of a `stub`. */
  storedKey(key: string): string {
    return this.core.names().key(key);
  }

  /**
   * Returns a generated client, such as ExplainServiceClient, on the connection to the key's primary or another
   * healthy node. Its calls do not fail over, so get a new one for each use. Do not close it.
   * It knows no tenants, so with those, `key` and the keys of its requests must come from `storedKey`. Topics
   * are shared, and keep their names.
   */
  async stub<S>(service: Service<S>, key = "", options: CallOptions = {}, ...surplus: []): Promise<S> {
    check.options(options, FIELDS.call, surplus);
    const [{ router, hasTenants }, signal] = [this.core, check.signal(options.signal)];
    const isOfKeys = (service as unknown) !== TopicServiceClient;
    if (hasTenants && isOfKeys && key && callerKey(key) === key && this.storedKey(key) !== key) {
      throw check.invalid("key", "the result of storedKey, also in the stub's requests", key);
    }
    return router
      .unary<driver.DriverServiceClient>(String(key), Effect.None, { signal }, (stub, _, __, done) => done(null, stub))
      .then((stub) => router.cluster.stub(service, stub));
  }

  /**
   * Ends loads, subscriptions and waiting pops, waits for the calls in progress, and closes the connections.
   * Locks that are still held are left to expire, because their holders may still be working.
   */
  close(): Promise<void> {
    this.#closed.abort(new UnavailableError("the client is closed"));
    const { loads, pops, router } = this.core;
    const drain = () => Promise.all([router.nearCache.close(), loads.drain(), pops.drain()]);
    return (this.#closing ??= drain().then(() => router.close()));
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

function settingsOf(targets: string | readonly string[], options: ClientOptions): RouterSettings & ValueSettings {
  const { tls, token, compressAbove, isOutage, meterProvider } = options;
  const listed = typeof targets === "string" ? targets.split(",") : Array.isArray(targets) ? targets : [];
  const addresses = listed.map((each) => `${each}`.trim());
  if (!addresses.length || !addresses.every((address) => /^(dns:\/\/\/)?[^\s/]+:\d+$|^unix:./.test(address))) {
    throw check.invalid("targets", "one or more addresses of the form HOST:PORT", targets);
  }
  if (token !== undefined && !tls) throw check.invalid("tls", "given with a token", tls);
  if (tls !== undefined) check.options(tls, FIELDS.tls);
  const { onError = throttledWarnings() } = options;
  if (typeof onError !== "function") throw check.invalid("onError", "a function", typeof onError);
  if (meterProvider !== undefined && typeof meterProvider?.getMeter !== "function") {
    throw check.invalid("meterProvider", "a MeterProvider of OpenTelemetry", meterProvider);
  }
  if (isOutage !== undefined && typeof isOutage !== "function") {
    throw check.invalid("isOutage", "a function", typeof isOutage);
  }
  return {
    targets: addresses,
    timeoutMs: check.duration("timeoutMs", options.timeoutMs ?? 2000, 1, HOUR_MS),
    security: securityOf(tls),
    channelOptions: { ...options.channelOptions },
    token: typeof token === "string" ? () => token : token,
    compressAbove: compressAbove === undefined ? Infinity : check.uint32("compressAbove", compressAbove),
    maxValueBytes: check.uint32("maxValueBytes", options.maxValueBytes ?? 8 * MIB),
    maxPendingBytes: check.uint32("maxPendingBytes", options.maxPendingBytes ?? 256 * MIB),
    nearCache: nearCacheOf(options.nearCache),
    meterProvider,
    onError(error) {
      const warn = (failure: unknown) => process.emitWarning(`onError has failed: ${failure}`, "CacheServiceWarning");
      Promise.try(onError, error).catch(warn);
    },
  };
}

function nearCacheOf(option: NearCacheOptions | false = {}): NearCacheOptions | false {
  if (option === false) return false;
  if (typeof option !== "object") throw check.invalid("nearCache", "false, or { prefixes, maxBytes }", option);
  check.options(option, FIELDS.nearCache);
  const { prefixes = [], maxBytes } = option;
  if (!Array.isArray(prefixes) || prefixes.length > MAX_PREFIXES) {
    throw check.invalid("prefixes", `an array of at most ${MAX_PREFIXES} strings`, prefixes);
  }
  for (const prefix of prefixes) if (prefix !== "") check.text("prefix", prefix);
  if (maxBytes !== undefined && !(Number.isSafeInteger(maxBytes) && maxBytes > 0)) {
    throw check.invalid("maxBytes", "an integer above 0", maxBytes);
  }
  return option;
}

function throttledWarnings(): (error: CacheError) => void {
  const quietUntil = new Map<string, number>();
  return (error) => {
    // Each of these names something to repair. They may come at exit, when a warning would no longer be printed.
    if (["LOCK_NOT_RELEASED", "WRITES_LOST", ELEMENTS_LOST].includes(error.reason)) {
      return console.error(`cacheservice: ${error.message}`);
    }
    // A warning of uncached calls comes only once.
    if (error.reason !== UNCACHED && performance.now() < (quietUntil.get(error.reason) ?? 0)) return;
    quietUntil.set(error.reason, performance.now() + check.MINUTE_MS);
    process.emitWarning(error.message, "CacheServiceWarning", error.reason);
  };
}

function isDeleted(outcome: pb.DeleteOutcome): boolean {
  return outcome === pb.DeleteOutcome.DELETED;
}
