// Read-through with leases (Nishtala et al., "Scaling Memcache at Facebook", NSDI 2013).

import { AsyncLocalStorage } from "node:async_hooks";
import { performance } from "node:perf_hooks";
import { clearTimeout, setImmediate, setTimeout } from "node:timers";
import { inspect } from "node:util";
import { abortable, backoff, onAbort, sleep, within } from "./abort.js";
import { Effect, hasValue, leasedRead, type Lease, type LeasedRead, type Scope } from "./call.js";
import { invalid } from "./checks.js";
import {
  DeadlineExceededError,
  FailedPreconditionError,
  LoadFailedError,
  UnavailableError,
  type CacheError,
} from "./errors.js";
import * as pb from "./generated/cacheservice/v1/cache.js";
import type { Router } from "./router.js";
import { isOutage, isTooLarge } from "./status.js";
import type { Values } from "./values.js";
import { verify } from "./verify.js";

/** Further keys are polled in batches. Thousands of unary calls would time out, which looks like an outage. */
const MAX_LONG_POLLS = 64;
const MAX_POLL_MS = 1000;
const MAX_POLL_PAUSE_MS = 500;
/** The longest delay after another caller's failed load that a new caller waits out: the delay after one failure. */
const MAX_RETRY_DELAY_MS = 250;
const MAX_THROTTLED_MS = 10_000;
/** The longest wait of a loader for another load, which may be waiting for it in turn. It then loads that value too. */
const MAX_NESTED_WAIT_MS = 10_000;
/** With this many loads in progress, stale values are not refreshed in the background. */
const MAX_LOADS_FOR_REFRESH = 1000;
/** A quarter of a short lease. Faster loads send no renewal. */
const FIRST_RENEWAL_MS = 250;
const MAX_ERROR_BYTES = 1024;

/**
 * Loads a value from its origin; null or undefined means that there is none. The signal aborts with the caller's,
 * after `loadTimeoutMs`, or when the client closes. The loader should then stop, and its result is discarded.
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
}

/** The checked arguments of one call of `getOrLoad`. */
export interface Job<T> {
  key: string;
  loader: Loader<T>;
  values: Values<T>;
  scope: Scope;
  entry: Pick<pb.SetRequest, "ttlSeconds" | "staleSeconds" | "staleIfErrorSeconds" | "tags">;
  absentTtlSeconds: number;
  loadTimeoutMs: number;
  background: boolean;
  /** The loader's result, from before it is stored. */
  loaded?: { data?: Buffer };
  /** The cached entry, if the load only verifies it. No other caller shares such a load. */
  verified?: { data?: Buffer };
}

/** A result that several callers share. */
interface Shared extends LeasedRead {
  /** A time at which the result was current. Callers that began later may have deleted the key, so they read again. */
  asOf: number;
}

/**
 * Loads each missing value once. Every caller reads for itself, and the key's primary gives one of them the lease.
 * The others share that load if it runs in this process, or else one long poll.
 */
export class Loads {
  /** The latest load of each key. */
  readonly #latest = new Map<string, Promise<Shared>>();
  readonly #running = new Set<Promise<Shared>>();
  readonly #polls = new Map<string, Promise<Shared | undefined>>();
  /** The loads within whose loaders the present code runs, as far as they are in `#calling`. */
  readonly #enclosing = new AsyncLocalStorage<Job<unknown>[]>();
  readonly #calling = new Set<Job<unknown>>();
  #throttledUntil = 0;

  constructor(
    private readonly router: Router,
    private readonly closed: AbortSignal,
    private readonly onError: (error: CacheError) => void,
  ) {
    router.onWrite = this.#forget;
  }

  async get<T>(job: Job<T>): Promise<T | undefined> {
    const { key, values, scope } = job;
    const began = performance.now();
    const enclosing = this.#enclosingJobs();
    if (enclosing.some((each) => each.key === key)) {
      throw new FailedPreconditionError("a loader reads the key that it is loading", { reason: "RECURSIVE_LOAD" });
    }
    const waitUntil = enclosing.length ? began + MAX_NESTED_WAIT_MS : Infinity;
    let hasRemoved = false;
    let read = await this.#read(job); // Undefined while the cache cannot be used.
    for (let round = 0; ; round++) {
      const lease = read && claim(read);
      const value = values.tryDecode(read?.data);
      if (read?.found && (value !== undefined || !read.data)) {
        if (lease?.verify) job.verified = read;
        return lease ? this.#refresh(job, lease, value) : value;
      }
      if (lease || (!read && !this.#latest.has(key))) return this.#lead(job, lease);
      if (read?.found) {
        // If the value is undecodable again, its writer is still active: load without the cache.
        if (!hasRemoved) await this.#removeUndecodable(job);
        read = hasRemoved ? undefined : await this.#read(job);
        hasRemoved = true;
      } else if (read?.failure && !read.failure.mayWait) {
        if (round || read.failure.retryAfterMs > MAX_RETRY_DELAY_MS) throw loadFailed(read.failure);
        await sleep(read.failure.retryAfterMs + 1, scope.signal);
        read = await this.#read(job);
      } else {
        if (read?.failure && performance.now() > began + MAX_THROTTLED_MS) throw loadFailed(read.failure);
        const ended = abortable(this.#latest.get(key) ?? this.#poll(job, round), scope.signal);
        if (!(await within(ended, waitUntil - performance.now()))) {
          this.#refuseIfThrottled();
          return this.#lead(job, undefined);
        }
        const shared = await ended;
        read = read && shared?.found && shared.asOf < began ? await this.#read(job) : shared;
      }
    }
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

  #read({ key, scope }: Job<unknown>): Promise<LeasedRead | undefined> {
    const read = this.router.submit<LeasedRead>(key, { kind: "lease" }, Effect.None, scope);
    return read.then(this.#noteThrottling, this.#bypass);
  }

  readonly #noteThrottling = (read: LeasedRead): LeasedRead => {
    if (read.failure?.mayWait) this.#throttledUntil = performance.now() + MAX_THROTTLED_MS;
    return read;
  };

  /** Lets a caller load without the cache after an outage, unless the nodes have been protecting the origin. */
  readonly #bypass = (cause: unknown): undefined => {
    this.closed.throwIfAborted();
    if (!isOutage(cause)) throw cause;
    this.#refuseIfThrottled(cause);
    this.onError(new UnavailableError(`loading without the cache: ${cause.message}`, { cause }));
  };

  #refuseIfThrottled(cause?: unknown): void {
    if (performance.now() < this.#throttledUntil) throw new LoadFailedError("loads are throttled", { cause });
  }

  #enclosingJobs(): Job<unknown>[] {
    return this.#enclosing.getStore()?.filter((job) => this.#calling.has(job)) ?? [];
  }

  /** Waits a while for another process's load. */
  #poll({ key, scope: { traceparent } }: Job<unknown>, round: number): Promise<Shared | undefined> {
    const poll = async (): Promise<Shared> => {
      const asOf = performance.now();
      const found = await (this.#polls.size < MAX_LONG_POLLS
        ? this.#longPoll(key, { traceparent })
        : this.router.submit<LeasedRead>(key, { kind: "lease" }, Effect.None, { traceparent }));
      const read: Shared = { ...this.#noteThrottling(found), asOf };
      const { lease } = read;
      if (lease) {
        // By then a caller has claimed the lease, unless all have been cancelled.
        setImmediate(() => claim(read) && this.router.onUnwantedLease(key, lease.token));
      } else if (!read.found && (read.failure?.mayWait ?? true)) {
        // A batch has its response at once, and so has a long poll if the node has too many.
        await sleep(Math.max(0, asOf + backoff(round, MAX_POLL_PAUSE_MS) - performance.now()));
      }
      return read;
    };
    const shared =
      this.#polls.get(key) ??
      poll()
        .catch(this.#bypass)
        .finally(() => this.#polls.delete(key));
    this.#polls.set(key, shared);
    return shared;
  }

  /** Lets the node wait for the value. It is a unary call, because a batch would wait for all its keys. */
  async #longPoll(key: string, scope: Scope): Promise<LeasedRead> {
    const response = await this.router.unary<pb.GetResponse>(key, Effect.None, scope, (stub, ...rest) => {
      const waitMs = Math.max(0, Math.min(MAX_POLL_MS, (rest[1].deadline - Date.now()) >> 1));
      stub.get(pb.GetRequest.create({ key, lease: { waitMs, shortFirst: true } }), ...rest);
    });
    const { outcome, value, loadFailure: failure, leaseToken: token, leaseMs, recentlyChanged } = response;
    const lease = token.length ? { token, leaseMs, recentlyChanged } : undefined;
    return { ...leasedRead(outcome, value), failure, lease };
  }

  async #removeUndecodable({ key, values, scope }: Job<unknown>): Promise<void> {
    try {
      const { get } = await this.router.operation(key, { get: pb.GetRequest.create({ key }) }, Effect.None, scope);
      if (!get || !hasValue(get.outcome) || values.tryDecode(get.value) !== undefined) return;
      const request = pb.DeleteRequest.create({ key, ifVersion: get.version });
      await this.router.operation(key, { delete: request }, Effect.Once, scope);
    } catch (error) {
      if (!isOutage(error)) throw error;
    }
  }

  /** Refreshes or verifies the cached value. Returns it, unless this caller gets a better one in time. */
  async #refresh<T>(job: Job<T>, lease: Lease, cached: T | undefined): Promise<T | undefined> {
    const report = (cause: unknown) => this.#report(`a ${job.verified ? "verification" : "refresh"} failed`, cause);
    if (job.background) {
      if (this.#running.size < MAX_LOADS_FOR_REFRESH) this.#start(job, lease).catch(report);
      else this.router.onUnwantedLease(job.key, lease.token);
      return cached;
    }
    try {
      return await this.#lead(job, lease);
    } catch (cause) {
      const { signal } = job.scope;
      if (!signal?.aborted || hasTimedOut(job)) report(cause);
      else if (!job.verified) throw signal.reason;
      return cached;
    }
  }

  async #lead<T>(job: Job<T>, lease: Lease | undefined): Promise<T | undefined> {
    const { data } = await abortable(this.#start(job, lease), job.scope.signal).catch((error) => {
      if (job.loaded && hasTimedOut(job)) return job.loaded; // Only a node was too slow.
      throw error;
    });
    return job.values.decode(data);
  }

  #start<T>(job: Job<T>, lease: Lease | undefined): Promise<Shared> {
    const { key } = job;
    const stopRenewing = lease && this.#keepRenewing(key, lease);
    const load = this.#load(job, lease).finally(() => {
      stopRenewing?.();
      this.#running.delete(load);
      if (this.#latest.get(key) === load) this.#latest.delete(key);
    });
    this.#running.add(load);
    if (!job.verified) this.#latest.set(key, load);
    return load;
  }

  /** The pauses double, so a short lease survives the loss of the first renewal. Returns a function that stops. */
  #keepRenewing(key: string, { token: leaseToken, leaseMs }: Lease): () => void {
    let timer: NodeJS.Timeout;
    const schedule = (ageMs: number) => {
      const pauseMs = Math.min(ageMs || FIRST_RENEWAL_MS, leaseMs / 3);
      timer = setTimeout(() => {
        schedule(ageMs + pauseMs);
        this.router
          .operation(key, { renew: { key, leaseToken } }, Effect.None)
          .catch((cause) => this.#report("a lease was not renewed", cause));
      }, pauseMs);
    };
    schedule(0);
    return () => clearTimeout(timer);
  }

  async #load<T>(job: Job<T>, lease: Lease | undefined): Promise<Shared> {
    const began = performance.now();
    let data;
    try {
      data = await this.#callLoader(job, { recentlyChanged: lease?.recentlyChanged ?? false });
    } catch (error) {
      return this.#release(job, lease, error);
    }
    if (lease && job.verified) {
      return { found: true, data: await verify(this.router, job, lease, data, this.onError), asOf: began };
    }
    job.loaded = { data };
    return { found: true, data, asOf: lease ? await this.#fill(job, lease, data, began) : began };
  }

  async #callLoader<T>(job: Job<T>, context: LoadContext): Promise<Buffer | undefined> {
    const { loader, values, loadTimeoutMs } = job;
    const controller = new AbortController();
    const { signal } = controller;
    const causes = job.scope.signal && !job.background ? [this.closed, job.scope.signal] : [this.closed];
    const subscriptions = causes.map((cause) => onAbort(cause, () => controller.abort(cause.reason)));
    const expire = () => controller.abort(new DeadlineExceededError(`the loader took over ${loadTimeoutMs} ms`));
    const timer = setTimeout(expire, loadTimeoutMs);
    const jobs = [...this.#enclosingJobs(), job];
    this.#calling.add(job);
    try {
      signal.throwIfAborted();
      const value = await abortable(Promise.resolve(this.#enclosing.run(jobs, loader, signal, context)), signal);
      if (value === undefined || value === null) return undefined;
      const data = values.encode(value);
      if (values.tryDecode(data) === undefined) throw invalid("value", "one that the codec can read back", "another");
      return data;
    } finally {
      clearTimeout(timer);
      for (const unsubscribe of subscriptions) unsubscribe();
      this.#calling.delete(job);
      if (!this.#calling.size) this.#enclosing.disable(); // Before Node.js 24, it slows down all promises.
    }
  }

  /** Stores a loaded value or absence. Returns the latest time at which it is known to have been current. */
  async #fill(job: Job<unknown>, lease: Lease, value: Buffer | undefined, began: number): Promise<number> {
    const { key, entry } = job;
    const now = performance.now();
    const fields = value
      ? { ...entry, value, loadSeconds: (now - began) / 1000 }
      : { absent: true, ttlSeconds: job.absentTtlSeconds, tags: entry.tags };
    const set = pb.SetRequest.create({ key, leaseToken: lease.token, ...fields });
    try {
      if (value) job.values.bounded(value);
      const result = await this.router.operation(key, { set }, Effect.Idempotent, {
        traceparent: job.scope.traceparent,
      });
      if (result.set!.reason === pb.NotStoredReason.LEASE_VOID) return -Infinity;
      return result.set!.reason === pb.NotStoredReason.LEASE_UNKNOWN ? began : now;
    } catch (cause) {
      this.#report("a loaded value was not cached", cause);
      this.router.onUnwantedLease(key, lease.token, isTooLarge(cause));
      return began;
    }
  }

  /** Ends a failed load. Returns a stale entry if the node offers one, and otherwise throws the loader's error. */
  async #release(
    { key, scope, values, background, verified }: Job<unknown>,
    lease: Lease | undefined,
    error: unknown,
  ): Promise<Shared> {
    const asOf = performance.now();
    // The loader may have failed only because its caller is gone. The next caller then loads.
    const isDiscarded = scope.signal?.aborted && !background;
    if (lease && (isDiscarded || this.closed.aborted)) this.router.onUnwantedLease(key, lease.token);
    else if (lease) {
      const release = pb.ReleaseLeaseRequest.create({ key, leaseToken: lease.token, error: describe(error) });
      const result = await this.router.operation(key, { release }, Effect.None).catch(() => undefined);
      const fallback = verified ? undefined : result?.release?.fallback;
      const read = fallback && leasedRead(fallback.outcome, fallback.value);
      if (read?.found && (!read.data || values.tryDecode(read.data) !== undefined)) {
        this.#report("serving a stale value, because its loader failed", error);
        return { ...read, asOf };
      }
    }
    if (scope.signal?.aborted && error !== scope.signal.reason) {
      this.#report("a loader failed after its caller had left", error);
    }
    if (!isDiscarded) throw error;
    return { found: false, asOf }; // The waiters ask for the lease again.
  }

  #report(message: string, cause: unknown): void {
    if (!this.closed.aborted) this.onError(new LoadFailedError(`${message}: ${describe(cause)}`, { cause }));
  }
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

function loadFailed({ error, retryAfterMs }: pb.LoadFailure): LoadFailedError {
  return new LoadFailedError(`the value could not be loaded: ${error}`, {
    metadata: { retry_after_ms: `${retryAfterMs}` },
  });
}

/** Formats a loader's error for callers in other processes. */
function describe(error: unknown): string {
  const text = error instanceof Error ? `${error.name}: ${error.message}` : inspect(error);
  return text.slice(0, new TextEncoder().encodeInto(text, new Uint8Array(MAX_ERROR_BYTES)).read);
}
