import { performance } from "node:perf_hooks";
import { backoff } from "./abort.js";
import { Call } from "./call.js";
import type { Cluster, ClusterSettings } from "./cluster.js";
import type { Connection } from "./connection.js";
import type { CacheError } from "./errors.js";
import { INCONCLUSIVE, isTransient } from "./status.js";
import { delay } from "./timers.js";

const MIN_ATTEMPT_MS = 1000;
const MAX_ATTEMPT_MS = 60_000;
const MAX_PAUSE_MS = 1000;

/** A single attempt, which the router neither holds back nor retries. */
export class Repeat extends Call {
  override attemptExpiry(): number {
    return this.deadline;
  }
}

/**
 * Repeats invalidations of unknown outcome, so that a failed coordinator has nothing left to remove.
 * New invalidations wait like writes, so there are at most as many as were in flight at once.
 */
export class Repeats {
  readonly #failed = new Set<Call>();
  /** The names of the requests that are being repeated. */
  readonly #running = new Set<string>();

  constructor(
    private readonly cluster: Cluster,
    private readonly settings: ClusterSettings,
  ) {}

  get isEmpty(): boolean {
    return !this.#failed.size && !this.#running.size;
  }

  /** Takes an invalidation whose caller has moved on. */
  add(call: Call): void {
    call.awaitsRepeat = (call.mayBePartial || call.inFlightUntil > 0) && this.cluster.mayProtect(call.key);
    if (call.awaitsRepeat) this.#failed.add(call);
  }

  /** Starts the repeats of calls whose attempts have ended. A live one could still choose a higher version. */
  start(now: number): void {
    const due = new Map<string, Call[]>();
    for (const call of this.#failed) {
      const name = (call.request.kind === "unary" && call.request.name) || "";
      if (call.inFlightUntil || now < call.lostUntil || this.#running.has(name)) continue;
      this.#failed.delete(call);
      if (!call.mayBePartial) call.awaitsRepeat = false;
      else if (due.has(name)) due.get(name)!.push(call);
      else due.set(name, [call]);
    }
    for (const [name, calls] of due) {
      this.#running.add(name);
      void this.#repeat(calls[0]).finally(() => {
        this.#running.delete(name);
        for (const call of calls) call.awaitsRepeat = false;
      });
    }
  }

  /** Repeats until the outcome is known. Slow attempts double the timeout, so that a long sweep fits. */
  async #repeat(call: Call): Promise<void> {
    const tried = new Set(call.tried);
    let timeoutMs = Math.max(this.settings.timeoutMs, MIN_ATTEMPT_MS);
    let hasReported = false;
    for (let failures = 0; this.cluster.size && this.cluster.mayProtect(call.key); failures++) {
      const began = performance.now();
      const connection = this.cluster.choose(call.key, tried, began);
      let lostUntil = 0;
      if (connection) {
        const error = await this.#attempt(call, connection, began + timeoutMs);
        if (!error || error.metadata.invalidation === "applied" || !this.cluster.size) return;
        if (error.reason === "INVALID_ARGUMENT") return this.settings.onError(error); // The lost attempt fails alike.
        if (!hasReported && !isTransient(error) && !error.metadata.clock_id) {
          hasReported = true;
          this.settings.onError(error);
        }
        tried.add(connection.address);
        if (INCONCLUSIVE.has(error.reason) && !error.metadata.invalidation) lostUntil = began + timeoutMs;
        if (performance.now() - began > timeoutMs / 3)
          timeoutMs = Math.max(timeoutMs, Math.min(2 * timeoutMs, MAX_ATTEMPT_MS));
      } else tried.clear();
      const pauseMs = Math.max(0, lostUntil - performance.now()) + backoff(failures, MAX_PAUSE_MS);
      await delay(pauseMs, undefined, { ref: false });
    }
  }

  /** Returns the error, if any. Sends again if the node has only reported its clock. */
  async #attempt({ key, request, effect }: Call, connection: Connection, deadline: number) {
    let error: CacheError | undefined;
    do {
      error = await new Promise((resolve, reject) => {
        connection.send(new Repeat(key, request, effect, deadline, undefined, resolve, reject));
      }).then(
        () => undefined,
        (failure: CacheError) => failure,
      );
    } while (error?.metadata.clock_id && connection.isOpen && performance.now() < deadline);
    return error;
  }
}
