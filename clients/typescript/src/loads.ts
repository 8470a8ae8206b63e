// Read-through with leases (Nishtala et al., "Scaling Memcache at Facebook", NSDI 2013).

import { AsyncLocalStorage } from "node:async_hooks";
import { performance } from "node:perf_hooks";
import { inspect } from "node:util";
import { abortable, allEnded, backoff, onAbort, sleep, watcher, within } from "./abort.js";
import {
  Effect,
  hasValue,
  isStored,
  leasedRead,
  type Lease,
  type LeasedRead,
  type Request,
  type Scope,
} from "./call.js";
import { cut, invalid, seconds, ttlMs } from "./checks.js";
import { kindOf, type Predicate } from "./error-kind.js";
import {
  DeadlineExceededError,
  FailedPreconditionError,
  LoadFailedError,
  OriginBusyError,
  UnavailableError,
  type CacheError,
} from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import * as pb from "./generated/cacheservice/v1/cache.js";
import type { OriginSettings } from "./generated/cacheservice/v1/cluster.js";
import type { WriteOptions } from "./options.js";
import { originOf, OutageOrigins, OVERDUE_MS, SLOW_FAILURE_MS, type Admission } from "./origin.js";
import type { Router } from "./router.js";
import { isLost, isOutage, isTooLarge } from "./status.js";
import { clearTimeout, setImmediate, setTimeout } from "./timers.js";
import { UncachedReason } from "./uncached.js";
import type { Values } from "./values.js";
import { verify } from "./verify.js";

/** Further keys are polled in batches. Thousands of unary calls would time out, which looks like an outage. */
const MAX_LONG_POLLS = 64;
const MAX_POLL_MS = 1000;
const MAX_POLL_PAUSE_MS = 500;
/** The longest wait of a loader for another load, which may be waiting for it in turn. It then loads that value too. */
const MAX_NESTED_WAIT_MS = 10_000;
/** With this many loads in progress, stale values are not refreshed in the background. */
const MAX_LOADS_FOR_REFRESH = 1000;
/** A quarter of a short lease. Faster loads send no renewal. */
const FIRST_RENEWAL_MS = 250;
const MAX_RENEWAL_PAUSE_MS = 750;
/** Of one lease. A short lease survives the loss of the first, and more would bury a node that has fallen behind. */
const MAX_RENEWALS_IN_FLIGHT = 2;
/** For which a node keeps a load's permit after a renewal, so that a process that ends loses it. */
const PERMIT_MS = 2500;
/** Before the repeats of a Set or a release that ends a load. */
const REPEAT_PAUSES_MS = [100, 500, 2000, 5000];
/** Of loaded values whose Set is being repeated. Further ones are dropped. */
const MAX_UNSTORED_BYTES = 64 << 20;
const MAX_ERROR_BYTES = 1024;
/** The result of a caller that has got no permit in an outage. */
const QUEUED = Symbol();

/**
 * Loads a value from its origin; null or undefined means that there is none.
 *
 * Use the signal that it is given, and throw, never return a fallback, if the query is cut short. Apply fallbacks
 * outside `getOrLoad`, or they may be cached for all callers.
 *
 * The signal aborts with the caller's, after `loadTimeoutMs`, or when the client closes. The loader should then stop,
 * and its result is discarded, because it may be incomplete. If it uses neither that signal nor its caller's, its value
 * is stored even after its caller has left. The client cannot see that a third signal, or the end of a transaction,
 * has cut it short.
 */
export type Loader<T> = (
  signal: AbortSignal,
  context: LoadContext,
) => T | null | undefined | PromiseLike<T | null | undefined>;

/** What the cache knows about the key that is being loaded. */
export interface LoadContext {
  /**
   * Whether the key may have been deleted or invalidated within its namespace's `settle_seconds`. A database replica
   * may then still have the old value. False while the cache is unreachable.
   */
  recentlyChanged: boolean;
  /** @internal The cached value, if the load only verifies it. */
  verified?: unknown;
  /** @internal Replaces the call's durations. With false, the value is returned but not cached. */
  keep(durations: Pick<WriteOptions, "ttlMs" | "staleMs"> | false): void;
  /** @internal The value is not cached, because the load's key only stands in for the call's. */
  bypass(why: Bypass): void;
}

/** @internal The key of a call that cannot use it. Without a reason, the call is not counted as uncached. */
export interface Bypass {
  key: string;
  reason?: UncachedReason;
}

/** The checked arguments of one call of `getOrLoad`. */
export interface Job<T> {
  key: string;
  loader: Loader<T>;
  values: Values<T>;
  scope: Scope;
  entry: Pick<driver.SetRequest, "ttlSeconds" | "staleSeconds" | "staleIfErrorSeconds" | "tags">;
  absentTtlSeconds: number;
  loadTimeoutMs: number;
  waitMs: number;
  /** How long it waits if its load is queued. */
  queuedMs: number;
  background: boolean;
  inLoader: boolean;
  /** Set if it loads a collection, whose `values` are serialized operations. Returns the request that stores one. */
  collectionFill?: (data: Buffer, leaseToken: Buffer) => Request;
  /** Set if it is one key of many. */
  query?: SharedQuery;
  /** Its first read, if that has been made for it. The read is undefined in an outage. */
  first?: { read?: LeasedRead };
  /** Whether it is in a loader, but no load around it has a permit at its origin. */
  needsPermit?: boolean;
  /** Whether it is in a loader, and loads for itself once its wait for another load is over. */
  isImpatient?: boolean;
  /** By `performance.now()`, like all times here. */
  began: number;
  /** How long its loader has waited for other loads, and until when. */
  waited?: { ms: number; until: number };
  /** Why nobody may load the key yet, if that is so. */
  queued?: driver.LoadFailure;
  /** Set if its load has one of the client's permits in an outage. */
  freePermit?: () => void;
  /** Aborts when nobody wants its load any more. */
  unwanted?: AbortSignal;
  /** Notes that its loader heeds a signal. Only then may the caller's abort have cut its result short. */
  heed?: () => void;
  /** Set while its loader runs, even after it was told to stop. Resolves when its permit may be freed. */
  loading?: Promise<void>;
  /** The jobs whose loaders are running within its own, and so under its permit. */
  nested?: Set<Job<unknown>>;
  /** Whether its loader has declined to have its result cached. */
  isUncached?: boolean;
  /** @internal */
  bypass?: Bypass;
  /** Set if its load gets no lease for a reason that may last, unlike a failure. */
  whyNoLease?: UncachedReason;
  /** The loader's result, from before it is stored. */
  loaded?: Loaded;
  /** The loader's error, from before it is reported to the node. */
  failure?: Failure;
  /** The cached entry, if the load only verifies it. No other caller shares such a load. */
  verified?: { data?: Buffer };
}

/** What the jobs of one call of `getOrLoadMany` share. */
export interface SharedQuery {
  id: number;
  /** The job waits for another load, so the query goes on without it. */
  onWait(job: Job<unknown>): void;
  /** In an outage, all keys of an origin need only one permit. */
  sharePermit(origin: OriginSettings | undefined, admit: () => Admission): Admission;
}

/** A loader's result. An absence has neither `data` nor `unencodable`. */
interface Loaded {
  data?: Buffer;
  isCollection?: boolean;
  /** When the Set was sent that has stored it. */
  storedAt?: number;
  /** Other callers cannot get a copy of such a value. */
  unencodable?: { value: unknown; cause: unknown };
}

interface Failure {
  error: unknown;
  kind: pb.ErrorKind;
}

/** A load that other callers can wait for. Without a lease, it may get further loaders; the first to end counts. */
class Flight {
  readonly began = performance.now();
  overdueAt = this.began + OVERDUE_MS;
  extraLoads = 0;
  /** The callers without a lease that run it or wait for it. */
  callers = 0;
  /** Without a lease it stores nothing, so this aborts when the last of them has gone. */
  readonly unwanted?: AbortController;
  readonly ended = Promise.withResolvers<{
    shared?: Loaded;
    error?: string;
    kind?: pb.ErrorKind;
    isAbandoned?: boolean;
  }>();

  constructor(readonly hasLease: boolean) {
    if (!hasLease) this.unwanted = new AbortController();
  }
}

/** The jobs of any client within whose loaders the present code runs, as far as they are in `calling`. */
const enclosing = new AsyncLocalStorage<Job<unknown>[]>();
/** Weak, because a loader may never end. */
const calling = new WeakMap<Job<unknown>, Loads>();

function enclosingJobs(): Job<unknown>[] {
  return enclosing.getStore()?.filter((job) => calling.has(job)) ?? [];
}

/** The job of each signal that a loader was given. */
const owners = new WeakMap<AbortSignal, Job<unknown>>();

const watch = watcher((signal) => {
  owners.get(signal)?.heed?.();
  // A loader is often a closure, and may use its caller's signal instead of its own.
  for (const job of enclosingJobs()) if (job.unwanted === signal) job.heed?.();
});

/** Counts the time towards `waited` of the enclosing jobs. Waits at the same time count once. */
async function asWait<T>(wait: Promise<T>): Promise<T> {
  const [began, result, until] = [performance.now(), await wait, performance.now()];
  for (const job of enclosingJobs()) {
    job.waited = { ms: (job.waited?.ms ?? 0) + until - Math.max(began, job.waited?.until ?? 0), until };
  }
  return result;
}

export function isInLoader(): boolean {
  return enclosing.getStore() !== undefined && enclosingJobs().length > 0;
}

/** @internal Runs a query that stands for the loaders of these jobs. */
export function withinLoaders<T>(jobs: Job<unknown>[], query: () => T): T {
  return enclosing.run([...enclosingJobs(), ...jobs], query);
}

/** Loads each missing value once, as clients/conformance/PROTOCOL.md#leases describes. */
export class Loads {
  /** The latest load of each key. */
  readonly #latest = new Map<string, Flight>();
  readonly #running = new Set<Promise<Loaded>>();
  readonly #polls = new Map<string, Promise<{ sentAt: number; read?: LeasedRead }>>();
  readonly #origins = new OutageOrigins();
  #unstoredBytes = 0;

  constructor(
    private readonly router: Router,
    private readonly closed: AbortSignal,
    private readonly onError: (error: CacheError) => void,
    private readonly predicate?: Predicate,
  ) {
    router.onWrite = this.#forget;
  }

  async get<T>(job: Job<T>): Promise<T | undefined> {
    this.#refuseRecursion(job);
    const { cluster, nearCache } = this.router;
    const mayUseCopy = !(job.inLoader || job.first || job.collectionFill);
    const found = mayUseCopy ? nearCache.read(job.key, true, job.scope.signal) : undefined;
    const copy = found instanceof Promise ? await found : found;
    try {
      if (copy) return job.values.decodeKept(copy);
    } catch {
      // The ordinary way reports an undecodable value, and replaces it.
    }
    try {
      if (job.inLoader && !job.first && !cluster.topology) await this.#described(job);
      for (let round = 1, askedAt = job.began; ; round++, askedAt = performance.now()) {
        if (job.inLoader) this.#planWait(job);
        const result = await this.#try(job);
        if (result !== QUEUED) return result;
        if (isRefused(job, askedAt)) return await this.#stopWaiting(job);
        const pauseMs = Math.max(0, Math.min(backoff(round, MAX_POLL_MS), waitLeft(job)));
        job.query?.onWait(job);
        await asWait(abortable(sleep(pauseMs, this.closed), job.scope.signal));
        if (waitLeft(job) <= 0) return await this.#stopWaiting(job);
      }
    } catch (error) {
      throw explained(job, error);
    }
  }

  /** Gives the jobs of one call their first reads. If one fails, it releases the leases of the others. */
  async readFirst(jobs: Job<unknown>[]): Promise<void> {
    for (const job of jobs) this.#refuseRecursion(job);
    const { cluster, nearCache } = this.router;
    if (jobs[0]?.inLoader && !cluster.topology) await this.#described(jobs[0]);
    const readFirst = async (job: Job<unknown>) => {
      if (job.inLoader) this.#planWait(job);
      const found = job.inLoader ? undefined : nearCache.read(job.key, true, job.scope.signal);
      const copy = found instanceof Promise ? await found : found;
      job.first = { read: copy ? { found: true, data: copy.data && Buffer.from(copy.data) } : await this.#read(job) };
    };
    try {
      await allEnded(jobs.map(readFirst));
    } catch (error) {
      for (const { key, first } of jobs)
        if (first?.read?.lease) this.router.onUnwantedLease(key, first.read.lease.token);
      throw error;
    }
  }

  /** Repeats a read with further options. The caller must use the lease that it may bring. */
  async askAgain(job: Job<unknown>, last: LeasedRead, lease: Partial<driver.LeaseOptions>) {
    const read = await this.#ask(job, last.ticket, false, lease);
    return read && { ...read, lease: claim(read) };
  }

  #refuseRecursion(job: Job<unknown>): void {
    if (job.inLoader && enclosingJobs().some((each) => each.key === job.key && calling.get(each) === this)) {
      throw new FailedPreconditionError("a loader reads the key that it is loading", { reason: "RECURSIVE_LOAD" });
    }
  }

  async #described({ scope }: Job<unknown>): Promise<void> {
    const { described } = this.router.cluster;
    if (described) await abortable(described, scope.signal);
  }

  /** Decides by the latest topology whether a nested load needs a permit, and so how long it waits. */
  #planWait(job: Job<unknown>): void {
    const { topology } = this.router.cluster;
    const own = originOf(job.key, topology);
    job.needsPermit = own !== undefined && enclosingJobs().every((each) => originOf(each.key, topology) !== own);
    job.isImpatient = !(job.needsPermit && own?.maxConcurrentLoads); // Or else it would pass the limit.
  }

  async #try<T>(job: Job<T>): Promise<T | undefined | typeof QUEUED> {
    const { key, values } = job;
    let hasRemoved = false;
    let read = await this.#read(job); // Undefined while the cache cannot be used.
    for (let round = 0, askedAt = job.began; read; round++) {
      if (job.collectionFill) read = this.#asCollection(job, read);
      job.queued = mustWait(read) ? read.failure : undefined;
      const lease = claim(read);
      const value = values.tryDecode(read.data);
      if (read.found && (value !== undefined || !read.data)) {
        if (lease?.verify) job.verified = read;
        return lease ? this.#refresh(job, lease, value, read.isStale) : value;
      }
      if (lease) return this.#lead(job, lease, this.#addFlight(key, true));
      if (read.found) {
        // If the value is undecodable again, its writer is still active.
        if (hasRemoved) return this.#withoutLease(job, UncachedReason.LOST_LEASE);
        await this.#removeUndecodable(job);
        read = await this.#read(job);
        hasRemoved = true;
      } else if (read.awaited === driver.AwaitedLoad.FAILED) return this.#lead(job);
      else if (read.awaited) return this.#withoutLease(job, UncachedReason.UNSTORABLE);
      else if (!mustWait(read)) throw loadFailed(read.failure!);
      else if (waitLeft(job) <= 0 || isRefused(job, askedAt)) return this.#stopWaiting(job);
      else {
        askedAt = performance.now();
        read = await asWait(this.#waitForOthers(job, read, round));
      }
    }
    return this.#withoutLease(job);
  }

  /** Takes an awaited collection for the value, and a value for the wrong kind. */
  #asCollection({ key }: Job<unknown>, read: LeasedRead): LeasedRead {
    if (read.collection) return { found: true, data: read.collection };
    if (!read.data) return read;
    const lease = claim(read);
    if (lease) this.router.onUnwantedLease(key, lease.token);
    throw new FailedPreconditionError("the key holds a value", { reason: "WRONG_KIND" });
  }

  /** Waits until all loads have ended, and have filled or released their leases. */
  async drain(): Promise<void> {
    await Promise.allSettled(this.#running);
  }

  /** Keeps later callers from joining loads that a write has outdated. In an outage, no lease would show that. */
  readonly #forget = (key: string, effect: Effect): void => {
    if (effect !== Effect.Invalidation) this.#latest.delete(key);
    else for (const loading of this.#latest.keys()) if (loading.startsWith(key)) this.#latest.delete(loading);
  };

  #read(job: Job<unknown>): Promise<LeasedRead | undefined> {
    const { key, scope, inLoader, needsPermit, query, first } = job;
    job.first &&= undefined;
    if (first) return Promise.resolve(first.read);
    const request = { kind: "lease", inLoader, needsPermit, queryId: query?.id } as const;
    return this.router.submit<LeasedRead>(key, request, Effect.None, scope).catch(this.bypass);
  }

  /** Lets a caller load without the cache after an outage. */
  readonly bypass = (cause: unknown): undefined => {
    this.closed.throwIfAborted();
    if (!isOutage(cause)) throw cause;
    this.onError(new UnavailableError(`loading without the cache: ${cause.message}`, { cause }));
  };

  #addFlight(key: string, hasLease: boolean): Flight {
    const flight = new Flight(hasLease);
    this.#latest.set(key, flight);
    return flight;
  }

  /** Waits for about a second at most: for a load in this process, or else in a read. */
  async #waitForOthers(job: Job<unknown>, last: LeasedRead, round: number): Promise<LeasedRead | undefined> {
    const { ticket } = last;
    const flight = this.#latest.get(job.key);
    if (flight?.hasLease) {
      // All who wait for it ask the node at the same moments, and so share that read.
      const untilPollMs = MAX_POLL_MS - ((performance.now() - flight.began) % MAX_POLL_MS);
      const shared = (await waitFor(job, flight.ended.promise, untilPollMs))?.shared;
      const asOf = job.inLoader ? flight.began : (shared?.storedAt ?? flight.began);
      if (shared && job.began < asOf) {
        const { data, isCollection } = shared;
        if (!data || !isCollection) return { found: true, data };
        return { found: false, collection: data, awaited: driver.AwaitedLoad.COLLECTION };
      }
    }
    const name = `${ticket} ${job.inLoader} ${job.needsPermit} ${job.key}`;
    const joined = this.#polls.get(name);
    const poll = joined ?? this.#poll(job, ticket, round).finally(() => this.#polls.delete(name));
    this.#polls.set(name, poll);
    const polled = await waitFor(job, poll);
    if (!polled || (polled.read && polled.sentAt <= job.began)) return last;
    // After a failure, each caller's load counts towards the limits.
    const asksAgain = joined && polled.read?.awaited === driver.AwaitedLoad.FAILED;
    return asksAgain ? abortable(this.#ask(job, ticket, false), job.scope.signal) : polled.read;
  }

  async #poll(job: Job<unknown>, ticket: bigint | undefined, round: number) {
    const [sentAt, waits] = [performance.now(), !this.#latest.get(job.key)?.hasLease];
    const read = await this.#ask(job, ticket, waits && this.#polls.size < MAX_LONG_POLLS);
    // A batch has its response at once, and so has a long poll if the node has too many.
    const pauseMs = sentAt + backoff(round, MAX_POLL_PAUSE_MS) - performance.now();
    if (waits && read && mustWait(read) && pauseMs > 0) await sleep(pauseMs);
    return { sentAt, read };
  }

  /** Continues a wait. A long poll is a unary call, because a batch would wait for all its keys. */
  async #ask(
    job: Job<unknown>,
    ticket: bigint | undefined,
    isLong: boolean,
    more?: Partial<driver.LeaseOptions>,
  ): Promise<LeasedRead | undefined> {
    const [{ key, inLoader, needsPermit }, scope] = [job, { trace: job.scope.trace }];
    const options = { shortFirst: true, needsPermit, queryId: job.query?.id, ...more };
    const get = driver.GetRequest.create({ key, ticket, inLoader, lease: options });
    const inBatch = () => this.router.operation(key, { get }, Effect.None, scope).then((result) => result.get);
    // An attempt gets half of the call's time, and a node may hold it for half of that.
    const asked = isLong
      ? this.router
          .unary<driver.GetResponse>(key, Effect.None, { ...scope, extraMs: 2 * MAX_POLL_MS }, (stub, ...rest) => {
            const waitMs = Math.min(MAX_POLL_MS, waitLeft(job), (rest[1].deadline - Date.now()) / 2);
            stub.get({ ...get, lease: { ...get.lease!, waitMs: Math.max(0, Math.ceil(waitMs)) } }, ...rest);
          })
          // In a batch, it is repeated until the timeout.
          .catch((error: CacheError) => (error.reason === "OVERLOADED" ? inBatch() : Promise.reject(error)))
      : inBatch();
    const response = await asked.catch(this.bypass);
    if (!response) return undefined;
    const { loadFailure: failure, awaitedLoad, leaseToken: token, leaseMs, recentlyChanged } = response;
    const lease = token.length ? { token, leaseMs, recentlyChanged } : undefined;
    // If the load needs a lease, the callers that share this read and do not get it must wait on.
    const awaited = lease && awaitedLoad !== driver.AwaitedLoad.FAILED ? undefined : awaitedLoad;
    const { outcome, value } = response;
    const collection = awaited === driver.AwaitedLoad.COLLECTION ? value : undefined;
    const read = { ...leasedRead(outcome, value), failure, awaited, collection, lease, ticket: response.ticket };
    // By then a caller has claimed the lease, unless all have left.
    if (lease) setImmediate(() => claim(read) && this.router.onUnwantedLease(key, token));
    return read;
  }

  /**
   * Applies the nodes' rules to the callers in this process. Without `why`, there is an outage. Outside one, they have
   * waited for a load already.
   */
  async #withoutLease<T>(job: Job<T>, why?: UncachedReason): Promise<T | undefined | typeof QUEUED> {
    const [joined, isInOutage] = [new Set<Flight>(), why === undefined];
    job.queued = undefined;
    job.whyNoLease = why;
    try {
      return await this.#shareLoads(job, isInOutage, (flight) => {
        if (!joined.has(flight)) flight.callers++;
        joined.add(flight);
        return flight;
      });
    } finally {
      for (const flight of joined) {
        if (--flight.callers || !flight.unwanted) continue;
        if (this.#latest.get(job.key) === flight) this.#latest.delete(job.key);
        flight.unwanted.abort(job.scope.signal?.reason);
      }
    }
  }

  async #shareLoads<T>(
    job: Job<T>,
    isInOutage: boolean,
    join: (flight: Flight) => Flight,
  ): Promise<T | undefined | typeof QUEUED> {
    const admit = () => !isInOutage || (job.inLoader && !job.needsPermit) || this.#takePermit(job);
    for (let awaited = isInOutage ? 0 : 1, slowFailures = 0; awaited < 2;) {
      const [flight, now] = [this.#latest.get(job.key), performance.now()];
      if (!flight || (flight.began <= job.began && (flight.hasLease || !isInOutage))) {
        return admit() ? this.#lead(job, undefined, join(this.#addFlight(job.key, false))) : QUEUED;
      }
      join(flight);
      const isOverdue = now >= flight.overdueAt;
      if (isOverdue && admit()) {
        flight.overdueAt = now + OVERDUE_MS * 2 ** ++flight.extraLoads;
        return this.#lead(job, undefined, flight);
      }
      job.queued = undefined; // It waits for its own key's load.
      if (waitLeft(job) <= 0) return this.#stopWaiting(job);
      const outcome = await asWait(
        waitFor(job, flight.ended.promise, isOverdue ? MAX_POLL_MS : flight.overdueAt - now),
      );
      if (!outcome || outcome.isAbandoned) continue;
      if (outcome.kind === pb.ErrorKind.ANSWER) break; // Each caller gets its own.
      const { shared, error } = outcome;
      const value = isOfKind(job, shared) ? job.values.tryDecode(shared?.data) : undefined;
      if (shared && (value !== undefined || !shared.data)) return value;
      if (error && performance.now() - flight.began >= SLOW_FAILURE_MS && ++slowFailures === 2) {
        throw loadFailed(driver.LoadFailure.create({ error, errorKind: outcome.kind }));
      }
      awaited++;
    }
    return admit() ? this.#lead(job) : QUEUED;
  }

  #takePermit(job: Job<unknown>): boolean {
    const { topology } = this.router.cluster;
    const admit = () => this.#origins.admit(job.key, topology);
    const permit = job.query ? job.query.sharePermit(originOf(job.key, topology), admit) : admit();
    if (typeof permit === "string") job.queued = driver.LoadFailure.create({ error: permit, mayWait: true });
    else job.freePermit = permit;
    return !job.queued;
  }

  #stopWaiting<T>(job: Job<T>): Promise<T | undefined> {
    if (job.queued) throw loadFailed(job.queued);
    if (!job.isImpatient || job.waitMs < MAX_NESTED_WAIT_MS) {
      throw new DeadlineExceededError(`no value was loaded within waitMs, ${job.waitMs}`);
    }
    return this.#lead(job);
  }

  async #removeUndecodable({ key, values, scope }: Job<unknown>): Promise<void> {
    try {
      const { get } = await this.router.operation(key, { get: driver.GetRequest.create({ key }) }, Effect.None, scope);
      if (!get || !hasValue(get.outcome) || values.tryDecode(get.value) !== undefined) return;
      const request = driver.DeleteRequest.create({
        key,
        ifVersion: get.version,
        cause: driver.DeleteCause.UNDECODABLE,
      });
      await this.router.operation(key, { delete: request }, Effect.Once, scope);
    } catch (error) {
      if (!isOutage(error)) throw error;
    }
  }

  /** Refreshes or verifies the cached value. Returns it, unless a better one comes in time or `mayGetOld` forbids it. */
  async #refresh<T>(job: Job<T>, lease: Lease, cached: T | undefined, isStale?: boolean): Promise<T | undefined> {
    const report = (cause: unknown) => this.#report(`a ${job.verified ? "verification" : "refresh"} failed`, cause);
    if (job.background) {
      if (this.#running.size < MAX_LOADS_FOR_REFRESH) this.#start(job, lease).catch(report);
      else this.router.onUnwantedLease(job.key, lease.token);
      return cached;
    }
    try {
      return await this.#lead(job, lease, job.verified ? undefined : this.#addFlight(job.key, true));
    } catch (cause) {
      const { signal } = job.scope;
      const isCancelled = signal?.aborted && !hasTimedOut(job);
      if (isCancelled && !job.verified) throw signal.reason;
      if (job.failure && !job.verified && !mayGetOld(job.failure, isStale)) throw job.failure.error;
      if (!isCancelled) report(cause);
      return cached;
    }
  }

  async #lead<T>(job: Job<T>, lease?: Lease, flight?: Flight): Promise<T | undefined> {
    const { data, unencodable } = await abortable(this.#start(job, lease, flight), job.scope.signal).catch((error) => {
      if (job.loaded && hasTimedOut(job)) return job.loaded; // Only a node was too slow.
      throw error;
    });
    return unencodable ? (unencodable.value as T) : job.values.decode(data);
  }

  #start<T>(job: Job<T>, lease?: Lease, flight?: Flight): Promise<Loaded> {
    const { key } = job;
    if (!job.background) job.unwanted = job.scope.signal;
    else if (!lease) job.unwanted = flight?.unwanted?.signal ?? job.scope.signal;
    const load: Promise<Loaded> = this.#load(job, lease).finally(() => {
      this.#running.delete(load);
      if (this.#latest.get(key) === flight) this.#latest.delete(key);
    });
    this.#running.add(load);
    if (lease) this.#keepRenewing(job, lease, load);
    load.then(
      (loaded) =>
        flight?.ended.resolve(loaded.unencodable ? {} : { shared: { ...loaded, isCollection: !!job.collectionFill } }),
      (error) =>
        flight?.ended.resolve({ error: describe(error), kind: job.failure?.kind, isAbandoned: this.#isAbandoned(job) }),
    );
    return load;
  }

  /** Whether the loader may have failed only because its caller is gone. The next caller then loads. */
  #isAbandoned({ unwanted }: Job<unknown>): boolean {
    return this.closed.aborted || unwanted?.aborted === true;
  }

  /**
   * Renews the lease and the permit while the loader is running. One that goes on after its load has ended has no
   * lease, but keeps its permit until it is overdue.
   */
  #keepRenewing(job: Job<unknown>, { token: leaseToken, leaseMs }: Lease, load: Promise<unknown>): void {
    const [{ key }, began] = [job, performance.now()];
    let timer: NodeJS.Timeout;
    const schedule = (pauseMs: number) => {
      timer = setTimeout(renew, Math.min(pauseMs, MAX_RENEWAL_PAUSE_MS, leaseMs / 3)).unref();
    };
    const renew = () => {
      const ageMs = performance.now() - began;
      if (this.closed.aborted || !job.loading || (hasEnded && ageMs >= leaseMs)) return;
      schedule(ageMs);
      if (inFlight === MAX_RENEWALS_IN_FLIGHT) return;
      inFlight++;
      this.router
        .operation(key, { renew: { key, leaseToken, permitMs: PERMIT_MS } }, Effect.None)
        .catch((cause) => this.#report("a lease was not renewed", cause))
        .finally(() => inFlight--);
    };
    let [hasEnded, inFlight] = [false, 0];
    schedule(FIRST_RENEWAL_MS);
    void Promise.allSettled([load]).then(async () => {
      hasEnded = true;
      await job.loading;
      clearTimeout(timer);
    });
  }

  async #load<T>(job: Job<T>, lease: Lease | undefined): Promise<Loaded> {
    const began = performance.now();
    let loaded;
    try {
      loaded = encode(job.values, await this.#callLoader(job, lease));
    } catch (error) {
      return this.#release(job, lease, error);
    }
    const { data, unencodable } = loaded;
    const reason = job.verified ? undefined : whyNotOffered(job, loaded);
    if (reason) this.router.uncached.add(job.bypass?.key ?? job.key, reason);
    if (!lease) return loaded;
    if (job.isUncached) {
      this.router.onUnwantedLease(job.key, lease.token, { notCacheable: "its caller does not cache it" });
      return job.verified ?? loaded;
    }
    if (unencodable) {
      this.#notCached(job, lease, unencodable.cause, false);
      return job.verified ?? loaded;
    }
    if (job.verified) return { data: await verify(this.router, job, lease, job.verified.data, data, this.onError) };
    job.loaded = loaded;
    return { data, storedAt: await this.#fill(job, lease, data, began) };
  }

  async #callLoader<T>(job: Job<T>, lease: Lease | undefined): Promise<T | null | undefined> {
    const { loader, loadTimeoutMs, unwanted } = job;
    // The first tells the loader to stop. The second ends the wait for its result.
    const [stop, discard] = [new AbortController(), new AbortController()];
    const { signal } = discard;
    let isHeeded = !(unwanted && lease && !lease.verify && watch(unwanted) && watch(stop.signal));
    let left: { reason: unknown } | undefined;
    const giveUp = (reason: unknown) => {
      discard.abort(reason);
      stop.abort(reason);
    };
    const leave = (reason: unknown) => {
      left = { reason };
      if (isHeeded) discard.abort(reason);
      stop.abort(reason);
    };
    job.heed = () => {
      isHeeded = true;
      if (left) discard.abort(left.reason);
    };
    owners.set(stop.signal, job);
    const subscriptions = [onAbort(this.closed, () => giveUp(this.closed.reason))];
    if (unwanted) subscriptions.push(onAbort(unwanted, () => leave(unwanted.reason)));
    const expire = () => giveUp(new DeadlineExceededError(`the loader took over ${loadTimeoutMs} ms`));
    const timer = setTimeout(expire, loadTimeoutMs);
    const outer = enclosingJobs();
    for (const each of outer) (each.nested ??= new Set()).add(job);
    calling.set(job, this);
    const end = async (hasReturned: boolean) => {
      calling.delete(job);
      // An aborted nested call rejects at once, while its query may go on.
      if (!hasReturned || signal.aborted) for (const each of job.nested ?? []) await each.loading;
      for (const each of outer) each.nested!.delete(job);
      job.loading = undefined;
      job.freePermit?.();
    };
    let result;
    try {
      stop.signal.throwIfAborted();
      result = Promise.resolve(enclosing.run([...outer, job], loader, stop.signal, contextOf(job, lease)));
      job.loading = result.then(
        () => end(true),
        () => end(false),
      );
      return await abortable(result, signal);
    } finally {
      if (!result) void end(false);
      clearTimeout(timer);
      for (const unsubscribe of subscriptions) unsubscribe();
    }
  }

  /** Stores a loaded value or absence. Returns when it was sent, if the lease shows that it was current then. */
  async #fill(job: Job<unknown>, lease: Lease, value: Buffer | undefined, began: number): Promise<number | undefined> {
    const { key, entry } = job;
    const now = performance.now();
    const fields = value
      ? { ...entry, value, loadSeconds: (now - began) / 1000 }
      : { absent: true, ttlSeconds: job.absentTtlSeconds, tags: entry.tags };
    const collection = value && job.collectionFill?.(value, lease.token);
    const fill =
      collection ?? operationOf({ set: driver.SetRequest.create({ key, leaseToken: lease.token, ...fields }) });
    try {
      if (value && !collection) job.values.bounded(value);
      const result = await this.router.submit<driver.KeyResult>(key, fill, Effect.Idempotent, {
        trace: job.scope.trace,
      });
      if (isStored(fill, result) || result.set?.reason === driver.NotStoredReason.NO_TTL) return now;
      if (value) this.router.uncached.add(key, UncachedReason.LOST_LEASE);
    } catch (cause) {
      void this.#storeLater(job, lease, fill, value, cause);
    }
    return undefined;
  }

  /** Repeats a fill if it has reached no node. Otherwise the key's callers would wait until the lease expires. */
  async #storeLater(job: Job<unknown>, lease: Lease, fill: Request, value: Buffer | undefined, cause: unknown) {
    const bytes = (value?.length ?? 0) + job.key.length;
    if (isLost(cause) && this.#unstoredBytes + bytes <= MAX_UNSTORED_BYTES) {
      this.#unstoredBytes += bytes;
      cause = await this.#repeat(job.key, fill, Effect.Idempotent);
      this.#unstoredBytes -= bytes;
    }
    if (!cause) return;
    if (value && !isLost(cause)) this.router.uncached.add(job.key, UncachedReason.UNSTORABLE);
    this.#notCached(job, lease, cause, isTooLarge(cause));
  }

  #notCached({ key }: Job<unknown>, lease: Lease, cause: unknown, tooLarge: boolean): void {
    this.#report("a loaded value was not cached", cause);
    this.router.onUnwantedLease(key, lease.token, { tooLarge, notCacheable: describe(cause) });
  }

  /** Ends a failed load. Returns a stale entry if the node offers one, and otherwise throws the loader's error. */
  async #release(job: Job<unknown>, lease: Lease | undefined, error: unknown): Promise<Loaded> {
    const { scope, values, verified } = job;
    const failure = (job.failure = this.#failureOf(job, error));
    if (lease && !failure) void this.#sendRelease(job, lease);
    else if (lease && failure) {
      const report = { error: describe(error), errorKind: failure.kind, tags: job.entry.tags };
      const response = await this.#sendRelease(job, lease, report);
      const fallback = verified ? undefined : response?.fallback;
      const read = fallback && leasedRead(fallback.outcome, fallback.value);
      if (read?.found && (!read.data || (!job.collectionFill && values.tryDecode(read.data) !== undefined))) {
        this.#report("serving a stale value, because its loader failed", error);
        return read;
      }
    }
    if (scope.signal?.aborted && error !== scope.signal.reason && error !== job.unwanted?.reason) {
      this.#report("a loader failed after its caller had left", error);
    }
    throw error;
  }

  /** Returns undefined if the loader may have failed only because its caller is gone. */
  #failureOf(job: Job<unknown>, error: unknown): Failure | undefined {
    const isAbandoned = this.#isAbandoned(job);
    if (isAbandoned && (this.closed.aborted || error === job.unwanted?.reason)) return undefined;
    let kind = pb.ErrorKind.OTHER;
    try {
      kind = kindOf(error, this.predicate);
    } catch (cause) {
      this.#report("isOutage has failed", cause);
    }
    return isAbandoned && kind !== pb.ErrorKind.ANSWER ? undefined : { error, kind };
  }

  /** Releases a lease. If its loader is still running, it does so again later, which frees its permit on the node. */
  async #sendRelease(
    { key, loading, waited }: Job<unknown>,
    lease: Lease,
    failure?: Partial<driver.ReleaseLeaseRequest>,
  ) {
    const stillLoading = loading && !this.closed.aborted; // A closed client could not report the loader's end.
    const waitedMs = Math.floor(waited?.ms ?? 0);
    const kept = stillLoading && { stillLoading, permitMs: PERMIT_MS };
    const release = driver.ReleaseLeaseRequest.create({ key, leaseToken: lease.token, waitedMs, ...kept, ...failure });
    const result = await this.router.operation(key, { release }, Effect.None).catch((error) => {
      // A node that has missed an answer would serve the old value in the next outage.
      if (release.errorKind === pb.ErrorKind.ANSWER && isOutage(error))
        void this.#repeat(key, operationOf({ release }), Effect.None);
    });
    if (stillLoading) void loading.then(() => this.router.onUnwantedLease(key, lease.token, { waitedMs }));
    return result?.release;
  }

  /** Sends an operation with a lease's token again while it meets an outage, and returns its last error. */
  async #repeat(key: string, request: Request, effect: Effect): Promise<unknown> {
    let error: unknown;
    for (const pauseMs of REPEAT_PAUSES_MS) {
      await new Promise((resolve) => setTimeout(resolve, pauseMs).unref());
      if (this.closed.aborted) return undefined;
      error = await this.router.submit(key, request, effect, {}).then(
        () => undefined,
        (cause) => cause,
      );
      if (!isOutage(error)) break;
    }
    return error;
  }

  #report(message: string, cause: unknown): void {
    if (!this.closed.aborted) this.onError(new LoadFailedError(`${message}: ${describe(cause)}`, { cause }));
  }
}

function contextOf(job: Job<unknown>, lease: Lease | undefined): LoadContext {
  return {
    recentlyChanged: lease?.recentlyChanged ?? false,
    get verified() {
      return job.values.decode(job.verified?.data);
    },
    keep(durations) {
      if (!durations) return void (job.isUncached = true);
      job.entry.ttlSeconds = ttlMs(durations.ttlMs) / 1000;
      job.entry.staleSeconds = seconds("staleMs", durations.staleMs);
    },
    bypass(why) {
      job.isUncached = true;
      job.bypass = why;
    },
  };
}

/** @internal Returns a loader whose result is not cached, whether that is a value or an absence. */
export function uncached<T>(loader: Loader<T>, why: Bypass): Loader<T> {
  return (signal, context) => {
    context.bypass(why);
    return loader(signal, context);
  };
}

/** Returns why a loaded value is not sent to a node, if that makes its call an uncached one. */
function whyNotOffered(job: Job<unknown>, { data, unencodable }: Loaded): UncachedReason | undefined {
  if (!data && !unencodable) return undefined;
  if (job.bypass) return job.bypass.reason;
  if (job.isUncached) return UncachedReason.DECLINED;
  return unencodable ? UncachedReason.UNSTORABLE : job.whyNoLease;
}

function encode<T>(values: Values<T>, value: T | null | undefined): Loaded {
  if (value === undefined || value === null) return {};
  try {
    const data = values.encode(value);
    if (values.decode(data) === undefined) throw invalid("value", "one that the codec can read back", "another");
    return { data };
  } catch (cause) {
    return { unencodable: { value, cause } };
  }
}

function operationOf(operation: driver.KeyOperation): Request {
  return { kind: "operation", operation };
}

function isOfKind(job: Job<unknown>, loaded: Loaded | undefined): boolean {
  return loaded?.isCollection === !!job.collectionFill;
}

export function mustWait({ found, lease, awaited, failure }: LeasedRead): boolean {
  return !(found || lease || awaited) && (failure?.mayWait ?? true);
}

/** Whether a cached value may replace the error. */
function mayGetOld({ kind }: Failure, isStale: boolean | undefined): boolean {
  return kind === pb.ErrorKind.OUTAGE || (kind === pb.ErrorKind.OTHER && !isStale);
}

function waitLeft({ began, waitMs, isImpatient }: Job<unknown>): number {
  return began + (isImpatient ? Math.min(waitMs, MAX_NESTED_WAIT_MS) : waitMs) - performance.now();
}

/** Returns undefined after `maxMs`, or at the end of the job's wait. */
function waitFor<T>(job: Job<unknown>, promise: Promise<T>, maxMs = Infinity): Promise<T | undefined> {
  job.query?.onWait(job);
  return abortable(within(promise, Math.min(maxMs, waitLeft(job))), job.scope.signal);
}

/** Whether it was queued although it asked after its time. By then, a load that hung before has lost its permit. */
function isRefused({ queued, began, queuedMs, inLoader }: Job<unknown>, askedAt: number): boolean {
  return queued !== undefined && askedAt >= began + Math.min(queuedMs, inLoader ? MAX_NESTED_WAIT_MS : Infinity);
}

/**
 * Returns a copy of a signal's standard reason that says why the caller was queued. Other calls may share the
 * reason itself. One that the application has chosen stays as it is, because it may be compared.
 */
function explained(job: Job<unknown>, cause: unknown): unknown {
  if (!job.queued || !(cause instanceof DOMException)) return cause;
  const message = `${cause.message} (the key's load was queued: ${job.queued.error})`;
  return Object.assign(new DOMException(message, cause.name), { cause });
}

function hasTimedOut({ scope }: Job<unknown>): boolean {
  return scope.signal?.reason?.name === "TimeoutError";
}

/** Takes the lease out of a read, so that only one of the callers that share the read gets it. */
function claim(read: LeasedRead): Lease | undefined {
  const { lease } = read;
  read.lease = undefined;
  return lease;
}

function loadFailed({ error, retryAfterMs, mayWait, errorKind }: driver.LoadFailure): LoadFailedError {
  return new (mayWait ? OriginBusyError : LoadFailedError)(`the value could not be loaded: ${error}`, {
    metadata: { retry_after_ms: `${retryAfterMs}`, ...(errorKind === pb.ErrorKind.OTHER && { error_kind: "OTHER" }) },
  });
}

/** Formats a loader's error for other callers. */
function describe(error: unknown): string {
  return cut(error instanceof Error ? `${error.name}: ${error.message}` : inspect(error), MAX_ERROR_BYTES);
}
