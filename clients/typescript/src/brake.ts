// Limits how many loads of a namespace run at a time, once nearly all of them fail slowly.
// docs/design/loading.md has the rule and its reasons. Times are in milliseconds.

import { performance } from "node:perf_hooks";
import type { KeySet } from "./generated/cacheservice/v1/cluster.js";
import { namespaceOf } from "./ring.js";

/** The nodes' default slow_failure_seconds and lease_seconds, for loads without a lease. */
export const [SLOW_FAILURE_MS, OVERDUE_MS] = [500, 10_000];
/** Loads are judged together once so many have ended, in at least this time. */
const [WINDOW_LOADS, WINDOW_MS] = [20, 1000];
const LOST_PER_SUCCESS = 9;
const DECREASE_DIVISOR = 4;
const SUCCESSES_PER_PLACE = 4;
const LIFT_MS = 60_000;
const MAX_PLACES = 1024;
/** Beyond it, the least recently used namespace begins anew. */
const MAX_BRAKES = 1000;

/** A load that a brake has admitted. */
export interface Place {
  began: number;
}

/** The brake of one namespace. */
export class Brake {
  readonly #places = new Set<Place>();
  #limit = Infinity;
  #window = { began: 0, lost: 0, succeeded: 0 };
  #heldBackAt = 0;
  #succeededAt = 0;
  #lostAt = -Infinity;
  #longestLossMs = 0;

  constructor(now: number) {
    this.#beginWindow(now);
  }

  /** Returns what the running loads must be below for another to begin. */
  limit(now: number): number {
    if (this.#limit < Infinity && now >= Math.min(this.#heldBackAt, this.#succeededAt) + LIFT_MS) {
      this.#limit = Infinity;
      this.#beginWindow(now);
    }
    return this.#limit;
  }

  /** Returns a place for a load, unless it is held back. */
  begin(now: number): Place | undefined {
    for (const place of this.#places) {
      if (now < place.began + OVERDUE_MS) break;
      this.#places.delete(place);
    }
    if (this.#places.size >= this.limit(now)) {
      this.#heldBackAt = now;
      return undefined;
    }
    const place = { began: now };
    if (this.#places.size < MAX_PLACES) this.#places.add(place);
    return place;
  }

  /**
   * Whether a wait for a place has lasted as long as a lost load, and loads are still being lost.
   * Its caller would have failed by now without the brake.
   */
  isFutile(since: number, now: number): boolean {
    return this.#lostAt > since && now >= since + this.#longestLossMs;
  }

  /** Counts a load, even an overdue one, and frees its place. Its wait for other loads does not make it slow. */
  end(place: Place, now: number, waitedMs: number, hasSucceeded: boolean): void {
    const tookMs = now - place.began - waitedMs;
    const [limit, isSlow] = [this.limit(now), tookMs >= SLOW_FAILURE_MS];
    if (hasSucceeded) {
      this.#window.succeeded++;
      this.#succeededAt = now;
      this.#limit = limit + 1 / SUCCESSES_PER_PLACE;
    } else if (isSlow) {
      this.#window.lost++;
      this.#lostAt = now;
      this.#longestLossMs = Math.max(this.#longestLossMs, tookMs);
    }
    const { began, lost, succeeded } = this.#window;
    // A quick success shows that there is no standing queue.
    if (hasSucceeded && !isSlow) this.#beginWindow(now);
    else if (lost + succeeded >= WINDOW_LOADS && now >= began + WINDOW_MS) {
      if (lost > LOST_PER_SUCCESS * succeeded) this.#decrease(now);
      this.#beginWindow(now);
    }
    this.#places.delete(place);
  }

  #decrease(now: number): void {
    if (this.#limit === Infinity) this.#heldBackAt = this.#succeededAt = now;
    this.#limit = Math.max(1, Math.min(this.#limit, this.#places.size) / DECREASE_DIVISOR);
  }

  #beginWindow(now: number): void {
    this.#window = { began: now, lost: 0, succeeded: 0 };
    if (this.#limit === Infinity) this.#longestLossMs = 0;
  }
}

/** Tells a brake that a loader has ended. */
export type FreePlace = (waitedMs: number, hasSucceeded: boolean) => void;

/** A client's brakes, for its loads while no node responds. */
export class OutageBrakes {
  /** By namespace, the least recently used first. */
  readonly #brakes = new Map<string, Brake>();

  constructor(private readonly onEngaged: (namespace: string) => void) {}

  /** Returns undefined if the key's load is held back. */
  admit(key: string, unbraked: KeySet | undefined): FreePlace | undefined {
    const namespace = namespaceOf(key);
    if (unbraked && unbraked.byDefault !== unbraked.exceptions.includes(namespace)) return () => {};
    const brake = this.#of(namespace);
    const place = brake.begin(performance.now());
    if (!place) return undefined;
    return (waitedMs, hasSucceeded) => {
      const now = performance.now();
      const hadLimit = brake.limit(now) < Infinity;
      brake.end(place, now, waitedMs, hasSucceeded);
      if (!hadLimit && brake.limit(now) < Infinity) this.onEngaged(namespace);
    };
  }

  /** Whether a caller that has been held back since that time is to fail. */
  isFutile(key: string, since: number): boolean {
    return this.#of(namespaceOf(key)).isFutile(since, performance.now());
  }

  #of(namespace: string): Brake {
    const brake = this.#brakes.get(namespace) ?? new Brake(performance.now());
    this.#brakes.delete(namespace);
    this.#brakes.set(namespace, brake);
    if (this.#brakes.size > MAX_BRAKES) this.#brakes.delete(this.#brakes.keys().next().value!);
    return brake;
  }
}
