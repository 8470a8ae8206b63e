// Locks are leases with fencing tokens (Gray and Cheriton, SOSP 1989; Burrows, OSDI 2006). A lock is an entry whose
// value is a random id of its holder. It is created if absent, and renewed and deleted by version.

import { randomBytes } from "node:crypto";
import { performance } from "node:perf_hooks";
import { backoff, onAbort, sleep } from "./abort.js";
import { Effect, type Scope } from "./call.js";
import { CacheError, DeadlineExceededError, FailedPreconditionError } from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import * as pb from "./generated/cacheservice/v1/cache.js";
import type { Router } from "./router.js";
import { isOutage } from "./status.js";
import { clearTimeout, delay, setTimeout } from "./timers.js";

/** The part of the time to live that a holder gives up, because a node's clock may run faster than its own. */
const MAX_DRIFT = 0.02;
const MAX_PAUSE_MS = 200;
/** The time after which a waiting caller gets the error of a cluster that keeps failing. */
const MAX_OUTAGE_MS = 15_000;
/** The number of failed releases that a process repeats at a time. Failed acquisitions may take half of it. */
const MAX_REPEATED_RELEASES = 1_000;
const RELEASE_PAUSE_MS = 500;

/** For each release that is being repeated, the function that gives it up. */
const repeated = new Set<(cause: unknown) => void>();
const giveUpAll = () => repeated.forEach((giveUp) => giveUp("the process ends"));

/** Whether a lock is refused only until an unknown holder's time is up, which is no outage. */
const mayBeHeld = (error: unknown) =>
  error instanceof CacheError && error.reason === "LOCK_UNAVAILABLE" && "retry_after_ms" in error.metadata;

/** An acquired lock. It is renewed in the background until it is released. */
export interface Lock extends AsyncDisposable {
  /** The fencing token, which is higher than that of every earlier holder. */
  readonly token: bigint;
  /** Whether the lock is still held, by this process's clock and the last renewal. */
  readonly held: boolean;
  /** Aborts when the lock is lost or released, or the client closes. */
  readonly signal: AbortSignal;
  /** Releases the lock, and returns false if it had been lost. A failed release is repeated in the background. */
  release(): Promise<boolean>;
  /** Releases the lock. Throws a FailedPreconditionError with the reason LOCK_LOST if it had been lost. */
  [Symbol.asyncDispose](): Promise<void>;
}

/** One acquisition of a lock, from the first attempt to the release. */
export class Claim implements Lock {
  token = 0n;
  readonly #ended = new AbortController();
  readonly signal: AbortSignal = this.#ended.signal;
  readonly #holder = Buffer.from(randomBytes(16).toString("hex"));
  #version?: bigint;
  /** Whether a write has had no response, so that the entry may be this holder's under an unknown version. */
  #isUncertain = false;
  #validUntil = 0;
  #expiry?: NodeJS.Timeout;
  #renewal?: NodeJS.Timeout;
  #unsubscribe?: () => void;
  #released?: Promise<boolean>;

  constructor(
    private readonly router: Router,
    private readonly closed: AbortSignal,
    private readonly onError: (error: CacheError) => void,
    private readonly key: string,
    private readonly ttlMs: number,
  ) {}

  get held(): boolean {
    return !this.signal.aborted && performance.now() < this.#validUntil;
  }

  /** Returns undefined if another caller holds the lock, and this one does not `wait`. */
  async acquire(wait: boolean, scope: Scope): Promise<Lock | undefined> {
    try {
      for (let round = 0, respondedAt = performance.now(); ; round++) {
        try {
          if (await this.#write(scope)) break;
          if (!wait) return undefined;
          respondedAt = performance.now();
        } catch (error) {
          if (mayBeHeld(error)) respondedAt = performance.now();
          const mayRetry = wait && isOutage(error) && performance.now() < respondedAt + MAX_OUTAGE_MS;
          if (!mayRetry || this.closed.aborted) throw error;
        }
        await sleep(backoff(round, MAX_PAUSE_MS), scope.signal);
      }
    } catch (error) {
      void this.#release();
      throw error;
    }
    this.token = this.#version!;
    this.#schedule();
    this.#unsubscribe = onAbort(this.closed, this.#end);
    return this;
  }

  release(): Promise<boolean> {
    const { held } = this;
    this.#end();
    return (this.#released ??= this.#release().then((wasOwn) => held && wasOwn));
  }

  async [Symbol.asyncDispose](): Promise<void> {
    if (!(await this.release())) throw this.signal.reason;
  }

  readonly #end = (): void => {
    clearTimeout(this.#expiry);
    clearTimeout(this.#renewal);
    this.#unsubscribe?.();
    this.#ended.abort(new FailedPreconditionError(`the lock ${this.key} is no longer held`, { reason: "LOCK_LOST" }));
  };

  /** Plans the next renewal: a third into the time to live, or soon after a failure. */
  #schedule(): void {
    const remaining = this.#validUntil - performance.now();
    clearTimeout(this.#expiry);
    this.#expiry = setTimeout(this.#end, Math.max(0, remaining));
    const pause = Math.max(remaining - (this.ttlMs * 2) / 3, Math.min(this.ttlMs / 10, MAX_PAUSE_MS));
    this.#renewal = setTimeout(this.#renew, pause);
  }

  readonly #renew = async (): Promise<void> => {
    const mayBeOwn = this.held && (await this.#write({ signal: this.signal, isRenewal: true }).catch(() => true));
    if (mayBeOwn && this.held) this.#schedule();
    else this.#end();
  };

  /** Creates or renews the entry. Only an acknowledged write extends the lock, counted from before it was sent. */
  async #write(scope: Scope): Promise<boolean> {
    const { key, ttlMs } = this;
    do {
      const condition = this.#version ? { ifVersion: this.#version } : { ifAbsent: true };
      const set = driver.SetRequest.create({
        key,
        value: this.#holder,
        ttlSeconds: ttlMs / 1000,
        exactTtl: true,
        lock: pb.LockKind.EXCLUSIVE,
        ...condition,
      });
      const validUntil = performance.now() + ttlMs * (1 - MAX_DRIFT);
      const result = await this.router.operation(key, { set }, Effect.Once, scope).catch((error) => {
        this.#isUncertain = true;
        throw error;
      });
      if (result.set!.outcome === pb.SetOutcome.STORED) {
        this.#version = result.set!.version;
        if (performance.now() >= (this.#validUntil || validUntil)) {
          throw new DeadlineExceededError(`the lock ${key} expired while it was being written`);
        }
        this.#validUntil = validUntil;
        return true;
      }
      if (this.#version || this.#isUncertain) this.#version = await this.#ownVersion(scope);
    } while (this.#version);
    return false;
  }

  /** Returns after the first attempt: false if the node says that the entry is not this holder's. */
  #release(): Promise<boolean> {
    return this.#delete().catch((error) => {
      if (isOutage(error)) void this.#repeatRelease();
      else this.#reportUnreleased(error);
      return true;
    });
  }

  async #repeatRelease(): Promise<void> {
    if (repeated.size >= MAX_REPEATED_RELEASES / (this.token ? 1 : 2)) {
      return this.#reportUnreleased("too many releases have failed");
    }
    const end = (cause?: unknown) => {
      if (repeated.delete(end) && cause) this.#reportUnreleased(cause);
      if (!repeated.size) process.off("exit", giveUpAll);
    };
    if (!repeated.size) process.on("exit", giveUpAll);
    repeated.add(end);
    const unsubscribe = onAbort(this.closed, () => end(this.closed.reason));
    for (const expiry = performance.now() + this.ttlMs; repeated.has(end) && performance.now() < expiry;) {
      await delay(RELEASE_PAUSE_MS, undefined, { ref: false });
      await this.#delete().then(
        () => end(),
        (error) => isOutage(error) || end(error),
      );
    }
    end();
    unsubscribe();
  }

  #reportUnreleased(cause: unknown): void {
    if (!this.token) return; // The acquisition has thrown its error.
    const message = `the lock ${this.key} was not released, and may stay until it expires or its key is deleted`;
    this.onError(new CacheError(`${message}: ${cause}`, { reason: "LOCK_NOT_RELEASED", cause }));
  }

  /** Deletes the entry if it is this holder's. Returns false if the node says that it is not. */
  async #delete(): Promise<boolean> {
    const { key } = this;
    // No entry has version 1. Unlike a read, the deletion waits for a cancelled write of the lock.
    for (let ifVersion: bigint | undefined = this.#version ?? 1n; ifVersion; ifVersion = await this.#ownVersion({})) {
      const deletion = driver.DeleteRequest.create({ key, ifVersion });
      const result = await this.router.operation(key, { delete: deletion }, Effect.Once);
      if (result.delete!.outcome === pb.DeleteOutcome.DELETED) return true;
    }
    return false;
  }

  async #ownVersion(scope: Scope): Promise<bigint | undefined> {
    const { key } = this;
    const { get } = await this.router.operation(key, { get: driver.GetRequest.create({ key }) }, Effect.None, scope);
    return get?.value.equals(this.#holder) ? get.version : undefined;
  }
}
