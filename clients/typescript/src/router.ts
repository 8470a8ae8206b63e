import { performance } from "node:perf_hooks";
import { AbandonedWrites } from "./abandoned.js";
import { backoff, onAbort } from "./abort.js";
import { Call, Effect, isFill, isStored, type Invoke, type Request, type Scope } from "./call.js";
import { Cluster, type ClusterSettings } from "./cluster.js";
import type { Connection, Listener } from "./connection.js";
import * as errors from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import { NearCache, type NearCacheSettings } from "./near-cache/near-cache.js";
import { Repeat, Repeats } from "./repeats.js";
import { namespaceOf } from "./ring.js";
import { INCONCLUSIVE, isOutage, isTooLarge, overloadPauseMs, RETRYABLE } from "./status.js";
import { clearInterval, nextTurn, setImmediate, setInterval } from "./timers.js";
import { UncachedCalls, UncachedReason, type UncachedSettings } from "./uncached.js";

/** The interval at which deadlines are checked while there are calls. It saves a timer for each call. */
const CHECK_MS = 20;
const MAX_RETRY_PAUSE_MS = 200;
/** With less time, a repeated read would expire, and make an overloaded node look unreachable. */
const MIN_ATTEMPT_MS = 100;

export interface RouterSettings extends ClusterSettings, NearCacheSettings, UncachedSettings {
  maxPendingBytes: number;
}

/** Sends each call to its key's primary, and fails over to other nodes until the call's deadline. */
export class Router implements Listener {
  readonly cluster: Cluster;
  /** Learns of all writes here. Readers ask it before they submit a call. */
  readonly nearCache: NearCache;
  /** Learns here of the values that are stored, or too large for that. */
  readonly uncached: UncachedCalls;
  /** Learns of each write and invalidation when it begins, even if it then fails. */
  onWrite?: (key: string, effect: Effect) => void;
  readonly #abandoned = new AbandonedWrites();
  readonly #repeats: Repeats;
  /** The lists whose cancelled pops are being undone. */
  readonly #heldKeys = new Set<string>();
  /** Calls that wait for a connection, an abandoned write, or their next round. */
  readonly #waiting: Call[] = [];
  /** Set once no node has answered a call in time, and until any node responds. Meanwhile, calls fail at once. */
  #outage?: errors.CacheError;
  /** A cancelled call that is watched until its deadline, or impatient callers would never notice an outage. */
  #cancelledCall?: Call;
  /** Whether a call was aborted since the last check. */
  #hasAborts = false;
  #pendingBytes = 0;
  #checking?: NodeJS.Timeout;
  #nextCheck?: NodeJS.Immediate;
  /** Set once the router is closing. */
  #onDrained?: () => void;

  constructor(private readonly settings: RouterSettings) {
    this.cluster = new Cluster(settings, this);
    this.nearCache = new NearCache(this.cluster, settings);
    this.uncached = new UncachedCalls(settings, (release) => this.operation(release.key, { release }, Effect.None));
    this.#repeats = new Repeats(this.cluster, settings);
  }

  /** Executes a request. `T` is the type that `Batch.results` has for its kind. */
  submit<T>(key: string, request: Request, effect: Effect, scope: Scope): Promise<T> {
    return new Promise<unknown>((resolve, reject) =>
      this.#start(key, request, effect, scope, resolve, reject),
    ) as Promise<T>;
  }

  /**
   * Executes one write for each key, without a promise for each, and returns the results in any order.
   * It rejects only when all have ended, so that none overtakes the caller's next write.
   */
  writeAll<T>(keys: string[], request: Request, scope: Scope): Promise<T[]> {
    return new Promise((resolve, reject) => {
      const [results, failures]: [T[], unknown[]] = [[], []];
      const end = () => {
        if (results.length + failures.length < keys.length) return;
        if (failures.length) reject(failures[0]);
        else resolve(results);
      };
      const onResult = (result: unknown) => (results.push(result as T), end());
      const onError = (error: unknown) => (failures.push(error), end());
      for (const key of keys) {
        try {
          this.#start(key, request, Effect.Idempotent, scope, onResult, onError);
        } catch (error) {
          onError(error);
        }
      }
      if (!keys.length) end();
    });
  }

  operation(key: string, operation: driver.KeyOperation, effect: Effect, scope: Scope = {}): Promise<driver.KeyResult> {
    return this.submit(key, { kind: "operation", operation }, effect, scope);
  }

  unary<T>(key: string, effect: Effect, scope: Scope, invoke: Invoke<T>): Promise<T> {
    return this.submit(key, { kind: "unary", invoke }, effect, scope);
  }

  /** Holds back the key's calls, and invalidations, until the returned function is called. */
  holdBack(key: string): () => void {
    this.#heldKeys.add(key);
    return () => {
      this.#heldKeys.delete(key);
      this.#routeWaiting(performance.now());
    };
  }

  /** Refuses new calls, waits for the others, and closes all connections. Must be called only once. */
  async close(): Promise<void> {
    do {
      await new Promise<void>((resolve) => {
        this.#onDrained = resolve;
        if (!this.#pendingBytes) resolve();
      });
      await nextTurn(); // The last reads may have got leases, which can still be released.
    } while (this.#pendingBytes);
    clearInterval(this.#checking);
    this.cluster.close();
  }

  onStateChange(connection: Connection): void {
    const now = performance.now();
    if (connection.isOpen) this.#outage = undefined;
    const mayBeNewCluster = connection.error?.reason === "NOT_READY" && this.cluster.mayReplaceCluster(connection);
    if (connection.isOpen || (connection.isDown && mayBeNewCluster)) this.cluster.refresh(connection, now);
    this.#routeWaiting(now);
  }

  onResponse(connection: Connection, ringEpoch: bigint, now: number): void {
    this.#outage = undefined;
    this.cluster.refresh(connection, now, ringEpoch);
  }

  onResult(call: Call, result: unknown): void {
    if (call instanceof Repeat) return call.resolve(result);
    // The record of a successful retry stops the earlier attempts. Invalidations leave no record.
    if (call.effect !== Effect.Invalidation) call.lostUntil = 0;
    if (call.isSettled) return this.#scheduleCheck(); // Later writes may be waiting for it.
    if (call.writesKey && isStored(call.request, result)) this.uncached.stored(call.key);
    this.#settle(call);
    call.resolve(result);
  }

  onFailure(call: Call, connection: Connection, error: errors.CacheError): void {
    if (call instanceof Repeat) return call.reject(error);
    if (error.metadata.clock_id) call.isDryRun = false;
    const isOutOfRoom = error.reason === "ANSWER_TOO_LARGE" && !call.isAlone;
    const isResend = error.metadata.resend || error.metadata.clock_id || isOutOfRoom;
    if (call.request.kind === "unary" && call.isInDoubt) return this.#fail(call, error); // Nodes keep no record of it.
    // The caller of a read would otherwise query the origin. A pop waits until other large ones have arrived.
    const mayWait = call.effect === Effect.None || error.metadata.resource === "popped elements";
    if (error.reason === "OVERLOADED" && mayWait && call.request.kind !== "unary") {
      const resumesAt = performance.now() + overloadPauseMs(error);
      call.pausedUntil = resumesAt < call.deadline - MIN_ATTEMPT_MS ? resumesAt : call.deadline;
    } else if (!isResend) {
      if (!RETRYABLE.has(error.reason) && !(call.isInDoubt && error.reason === "OVERLOADED")) {
        return this.#fail(call, error);
      }
      (call.tried ??= new Set()).add(connection.address);
      // Nodes do not say whether they have applied an idempotent write that failed.
      call.maybeExecuted ||= call.effect === Effect.Idempotent;
    }
    if (isOutage(error)) call.error = error;
    if (isOutage(error) && !isResend && !INCONCLUSIVE.has(error.reason)) call.refusal = error;
    // Until it expires, a lost attempt could choose a higher version than the retry.
    if (call.mayBePartial && this.cluster.mayProtect(call.key)) call.pausedUntil = call.lostUntil;
    this.#route(call, performance.now());
  }

  isHeldBack(call: Call): boolean {
    if (call.firstBatch || call.isRenewal) return false;
    return this.#abandoned.blocks(call) || (this.#heldKeys.size > 0 && this.#touchesHeldKey(call));
  }

  onReturned(call: Call): void {
    this.#route(call, performance.now());
  }

  onUnwantedLease(key: string, leaseToken: Buffer, why?: Partial<driver.ReleaseLeaseRequest>): void {
    const release = driver.ReleaseLeaseRequest.create({ key, leaseToken, ...why });
    this.operation(key, { release }, Effect.None).catch(() => {}); // If this fails, the lease expires.
  }

  onClose(connection: Connection): void {
    void this.nearCache.release(connection);
  }

  /** Throws if the call is refused. Otherwise one of the two functions is called, once. */
  #start(
    key: string,
    request: Request,
    effect: Effect,
    scope: Scope,
    resolve: Call["resolve"],
    reject: Call["reject"],
  ): void {
    const { signal, trace, isRenewal, extraMs = 0 } = scope;
    const operation = request.kind === "operation" ? request.operation : undefined;
    if (effect !== Effect.None && !isFill(request)) this.onWrite?.(key, effect);
    signal?.throwIfAborted();
    const isClosed = operation?.release ? !this.cluster.size : this.#onDrained;
    if (isClosed) throw new errors.UnavailableError("the client is closed");
    if (this.#outage && !this.cluster.isDown) {
      throw new errors.UnavailableError(`no node responds: ${this.#outage.message}`, { cause: this.#outage });
    }
    const { timeoutMs, maxPendingBytes } = this.settings;
    const now = performance.now();
    const call = new Call(key, request, effect, now + timeoutMs + extraMs, trace, resolve, reject, isRenewal);
    if (this.#pendingBytes + call.bytes > maxPendingBytes) {
      const message = `the calls in progress exceed maxPendingBytes, ${maxPendingBytes}`;
      throw new errors.ResourceExhaustedError(message, { reason: "OVERLOADED" });
    }
    call.isDryRun = effect === Effect.Invalidation && this.cluster.mayProtect(key);
    if (call.writesKey) {
      this.nearCache.written(key);
      if (this.cluster.isExact(key)) call.exactNamespace = namespaceOf(key);
    }
    this.#pendingBytes += call.bytes;
    if (signal) call.unsubscribe = onAbort(signal, () => this.#cancel(call, signal.reason));
    this.#checking ??= setInterval(this.#scheduleCheck, CHECK_MS);
    // An invalidation is sent at once. If a signal's listener makes it, the signal's other listeners must run first.
    if (effect === Effect.Invalidation) void Promise.resolve().then(() => this.#route(call, performance.now()));
    else this.#route(call, now);
  }

  /** A pop that has begun may be among those that the key waits for. */
  #touchesHeldKey({ key, effect, part }: Call): boolean {
    return effect === Effect.Invalidation || (this.#heldKeys.has(key) && part?.name !== "listPop");
  }

  #route(call: Call, now: number): void {
    if (call.isSettled) return;
    if (now >= call.deadline) return this.#fail(call, this.#noteTimeout(call));
    if (now >= call.pausedUntil && !this.isHeldBack(call)) {
      const connection = this.cluster.choose(call.key, call.tried, now);
      if (connection) {
        call.canFailOver = this.cluster.size - (call.tried?.size ?? 0) > 1;
        return connection.send(call);
      }
      if (this.cluster.isDown && !call.isInDoubt) {
        const causes = this.cluster.connections.map((each) => each.error!);
        return this.#fail(call, causes.find((cause) => !isOutage(cause)) ?? causes[0]);
      }
      if (call.tried) call.pausedUntil = now + backoff(++call.rounds, MAX_RETRY_PAUSE_MS);
      call.tried = undefined;
    }
    this.#waiting.push(call);
  }

  #routeWaiting(now: number): void {
    for (const call of this.#waiting.splice(0)) this.#route(call, now);
  }

  /** If the event loop was blocked, it first reads the responses that have arrived meanwhile. */
  readonly #scheduleCheck = (): void => void (this.#nextCheck ??= setImmediate(this.#check, performance.now()));

  readonly #check = (due: number): void => {
    this.#nextCheck = undefined;
    this.cluster.expire(due, this.#hasAborts);
    this.#hasAborts = false;
    this.#repeats.start(due);
    this.#abandoned.expire(due);
    this.#routeWaiting(performance.now());
    if (this.#cancelledCall && due >= this.#cancelledCall.deadline) {
      this.#noteTimeout(this.#cancelledCall);
      this.#cancelledCall = undefined;
    }
    if (this.#pendingBytes || this.#cancelledCall || !this.#abandoned.isEmpty) return;
    clearInterval(this.#checking);
    this.#checking = undefined;
  };

  #cancel(call: Call, reason: unknown): void {
    this.#cancelledCall ??= call;
    this.#hasAborts = true;
    this.#reject(call, reason);
  }

  /** Begins an outage if no node responds. Returns the error of the call whose deadline has passed. */
  #noteTimeout(call: Call): errors.CacheError {
    const { connections } = this.cluster;
    const isSilent = !connections.some((each) => each.isResponsive);
    const cause = isSilent ? connections.find((each) => each.error && !each.isOpen)?.error : undefined;
    const isHeldBack = !this.#repeats.isEmpty && this.#abandoned.blocks(call);
    const why = isHeldBack ? "an invalidation of unknown outcome must be repeated first" : cause?.message;
    const message = `no node has served the call within ${this.settings.timeoutMs} ms${why ? `: ${why}` : ""}`;
    const refusal = call.refusal ?? (isSilent ? connections.find((each) => each.isRefused)?.error : undefined);
    const error = refusal ?? call.error ?? new errors.DeadlineExceededError(message, { cause });
    if (isSilent && error.reason !== "OVERLOADED") this.#outage = error;
    return error;
  }

  #fail(call: Call, cause: errors.CacheError): void {
    // The node or the caller deletes the old value.
    if (call.isPlainSet && isTooLarge(cause)) this.uncached.add(call.key, UncachedReason.SET_BECAME_DELETION);
    const isConclusive =
      cause instanceof errors.FailedPreconditionError || cause instanceof errors.InvalidArgumentError;
    if (!call.isInDoubt || isConclusive) return this.#reject(call, cause);
    this.#reject(call, new errors.OutcomeUnknownError(`${cause.message}; the call may have been executed`, { cause }));
  }

  #reject(call: Call, error: unknown): void {
    if (call.isSettled) return;
    this.#settle(call);
    call.reject(error);
  }

  #settle(call: Call): void {
    call.isSettled = true;
    call.unsubscribe?.();
    if (call.writesKey) this.nearCache.written(call.key);
    if (call.effect === Effect.Invalidation) {
      this.nearCache.invalidated();
      this.#repeats.add(call);
    }
    if (call.effect !== Effect.None && call.isLive(0)) this.#abandoned.add(call);
    this.#pendingBytes -= call.bytes;
    if (!this.#pendingBytes) this.#onDrained?.();
  }
}
