// Limits how many loads run at a time on an origin: the database or service behind the cache.
// docs/design/loading.md has the rule and its reasons. Times are in milliseconds.

import { performance } from "node:perf_hooks";
import type { Topology } from "./generated/cacheservice/v1/cluster.js";
import { namespaceOf } from "./ring.js";

/** The nodes' default slow_failure_seconds and lease_seconds, for loads without a lease. */
export const [SLOW_FAILURE_MS, OVERDUE_MS] = [500, 10_000];
/** Loading time that a share below one can save up. */
const BURST_MS = 500;
const MAX_REST_MS = 10_000;
/** Running loads that are counted without a stated limit. */
const MAX_TRACKED = 1024;
/** The brake judges loads together once so many have ended, in at least this time. */
const [WINDOW_LOADS, WINDOW_MS] = [20, 1000];
const LOST_PER_SUCCESS = 9;
const DECREASE_DIVISOR = 4;
const SUCCESSES_PER_PLACE = 4;
const LIFT_MS = 60_000;
/** The time constant of the brake's average of concurrent loads. */
const USUAL_MS = 300_000;
const AT_LIMIT = "too many other values are being loaded from its origin (max_concurrent_loads)";
const BRAKING = "loads from its origin keep failing slowly, so the brake lets fewer run at a time";

/** A load that has been admitted. */
export interface Place {
  began: number;
}

/** One client's places at an origin. */
export class Origin {
  readonly #places = new Set<Place>();
  /** Below 1, it is one place for that part of the time. */
  #share = Infinity;
  #brake?: Brake;
  #restsUntil = -Infinity;

  /** Sets the share of one of so many clients. The limit 0 means none. */
  configure(limit: number, clients: number, hasBrake: boolean, now: number): void {
    const share = limit / Math.max(1, clients);
    this.#share = Math.floor(share) || share || Infinity;
    this.#brake = hasBrake ? (this.#brake ?? new Brake(now)) : undefined;
  }

  /** Returns what the running loads must be below for another to begin. */
  limit(now: number): number {
    return Math.min(this.#share, this.#brake?.limit(now) ?? Infinity);
  }

  isBraking(now: number): boolean {
    return this.limit(now) < this.#share;
  }

  /** Returns a place for a load, unless it is held back. */
  begin(now: number): Place | undefined {
    for (const place of this.#places) {
      if (now < place.began + OVERDUE_MS) break;
      this.#free(place, now);
    }
    if (this.#places.size >= this.limit(now) || now < this.#restsUntil) {
      if (this.isBraking(now)) this.#brake!.heldBackAt = now;
      return undefined;
    }
    const place = { began: now };
    if (this.#share < Infinity || this.#places.size < MAX_TRACKED) this.#places.add(place);
    return place;
  }

  /** Counts a load, even an overdue one, and frees its place. Its wait for other loads does not make it slow. */
  end(place: Place, now: number, waitedMs: number, hasSucceeded: boolean): void {
    this.#brake?.count(now, now - place.began - waitedMs, hasSucceeded, this.#places.size);
    this.#free(place, now);
  }

  #free(place: Place, now: number): void {
    if (!this.#places.delete(place) || this.#share >= 1) return;
    const ended = Math.min(now, place.began + OVERDUE_MS);
    const paidUntil = Math.max(this.#restsUntil, place.began - BURST_MS / this.#share);
    this.#restsUntil = Math.min(paidUntil + (ended - place.began) / this.#share, ended + MAX_REST_MS);
  }
}

/** Finds a limit for an origin's loads, once nearly all of them fail slowly. */
class Brake {
  heldBackAt = -Infinity;
  #limit = Infinity;
  #window = { began: 0, lost: 0, succeeded: 0 };
  #succeededAt = -Infinity;
  #engagedAt = -Infinity;
  #firstBegan = Infinity;
  /** The durations of the loads that have succeeded, decayed until `#succeededAt`. */
  #loadMs = 0;

  constructor(now: number) {
    this.#beginWindow(now);
  }

  limit(now: number): number {
    const usefulAt = Math.max(this.#engagedAt, Math.min(this.heldBackAt, this.#succeededAt));
    if (this.#limit < Infinity && now >= usefulAt + LIFT_MS) {
      this.#limit = Infinity;
      this.#beginWindow(now);
    }
    return this.#limit;
  }

  /** Counts a load that has ended, as one of `running`. */
  count(now: number, tookMs: number, hasSucceeded: boolean, running: number): void {
    const [limit, isSlow] = [this.limit(now), tookMs >= SLOW_FAILURE_MS];
    if (hasSucceeded) this.#limit = Math.max(limit + 1 / SUCCESSES_PER_PLACE, 2 * this.#countSuccess(now, tookMs));
    else if (isSlow) this.#window.lost++;
    const { began, lost, succeeded } = this.#window;
    // A quick success shows that there is no standing queue.
    if (hasSucceeded && !isSlow) this.#beginWindow(now);
    else if (!hasSucceeded && lost + succeeded >= WINDOW_LOADS && now >= began + WINDOW_MS) {
      if (lost > LOST_PER_SUCCESS * succeeded) this.#decrease(now, running);
      this.#beginWindow(now);
    }
  }

  /** Returns how many loads usually run at a time and succeed (Little's law). */
  #countSuccess(now: number, tookMs: number): number {
    const decay = (since: number) => Math.exp((since - now) / USUAL_MS);
    this.#loadMs = this.#loadMs * decay(this.#succeededAt) + tookMs;
    this.#window.succeeded++;
    this.#succeededAt = now;
    this.#firstBegan = Math.min(this.#firstBegan, now - tookMs);
    return this.#loadMs / Math.max(USUAL_MS * (1 - decay(this.#firstBegan)), WINDOW_MS);
  }

  #decrease(now: number, running: number): void {
    if (this.#limit === Infinity) this.#engagedAt = now;
    this.#limit = Math.max(1, Math.min(this.#limit, running) / DECREASE_DIVISOR);
  }

  #beginWindow(now: number): void {
    this.#window = { began: now, lost: 0, succeeded: 0 };
  }
}

/** Tells an origin that a loader has ended. */
export type FreePlace = (waitedMs: number, hasSucceeded: boolean) => void;

/** A client's places for its loads while no node responds. */
export class OutageOrigins {
  readonly #byName = new Map<string, Origin>();

  constructor(private readonly onBraking: (namespace: string) => void) {}

  /** Gives the key's load a place by the last topology, or returns why it is held back. */
  admit(key: string, topology: Topology | undefined): FreePlace | string {
    const namespace = namespaceOf(key);
    const settings = topology?.origins.find((each) => each.namespaces.includes(namespace)) ?? topology?.origins[0];
    if (!topology || !(settings?.maxConcurrentLoads || settings?.loadBrake)) return () => {};
    const [origin, began] = [this.#byName.get(settings.name) ?? new Origin(), performance.now()];
    this.#byName.set(settings.name, origin);
    origin.configure(settings.maxConcurrentLoads, topology.loadingClients, settings.loadBrake, began);
    const place = origin.begin(began);
    if (!place) return `the cache does not respond, and ${origin.isBraking(began) ? BRAKING : AT_LIMIT}`;
    return (waitedMs, hasSucceeded) => {
      const now = performance.now();
      const wasBraking = origin.isBraking(now);
      origin.end(place, now, waitedMs, hasSucceeded);
      if (!wasBraking && origin.isBraking(now)) this.onBraking(namespace);
    };
  }
}
