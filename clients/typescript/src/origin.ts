// Limits how many loads run at a time on an origin: the database or service behind the cache.
// docs/design/loading.md has the rule and its reasons. Times are in milliseconds.

import { performance } from "node:perf_hooks";
import type { OriginSettings, Topology } from "./generated/cacheservice/v1/cluster.js";
import { namespaceOf } from "./ring.js";

/** The nodes' default slow_failure_seconds and lease_seconds, for loads without a lease. */
export const [SLOW_FAILURE_MS, OVERDUE_MS] = [500, 10_000];
/** Loading time that a share below one can save up. */
const BURST_MS = 500;
const MAX_REST_MS = 10_000;
const AT_LIMIT = "too many other values are being loaded from its origin (max_concurrent_loads)";

/** A load that has been admitted. */
export interface Permit {
  began: number;
}

/** One client's permits at an origin. */
export class Origin {
  readonly #permits = new Set<Permit>();
  #share = Infinity;
  #restsUntil = -Infinity;

  /** Sets the share of one of so many clients. The limit 0 means none. */
  configure(limit: number, clients: number): void {
    const share = limit / Math.max(1, clients);
    this.#share = Math.floor(share) || share || Infinity;
  }

  /** What the running loads must be below for another to begin. Below 1, it is one permit for that part of the time. */
  get share(): number {
    return this.#share;
  }

  /** Returns a permit for a load, unless it is queued. */
  begin(now: number): Permit | undefined {
    for (const permit of this.#permits) {
      if (now < permit.began + OVERDUE_MS) break;
      this.free(permit, now);
    }
    if (this.#permits.size >= this.#share || now < this.#restsUntil) return undefined;
    const permit = { began: now };
    this.#permits.add(permit);
    return permit;
  }

  /** Ends a load, unless it has lost its permit already. */
  free(permit: Permit, now: number): void {
    if (!this.#permits.delete(permit) || this.#share >= 1) return;
    const ended = Math.min(now, permit.began + OVERDUE_MS);
    const paidUntil = Math.max(this.#restsUntil, permit.began - BURST_MS / this.#share);
    this.#restsUntil = Math.min(paidUntil + (ended - permit.began) / this.#share, ended + MAX_REST_MS);
  }
}

/** Returns the settings of the key's origin, unless the topology is unknown. */
export function originOf(key: string, topology: Topology | undefined): OriginSettings | undefined {
  const namespace = namespaceOf(key);
  return topology?.origins.find((each) => each.namespaces.includes(namespace)) ?? topology?.origins[0];
}

/** A function that frees a load's permit, or why the load is queued. */
export type Admission = (() => void) | string;

/** A client's permits for its loads while no node responds. */
export class OutageOrigins {
  readonly #byName = new Map<string, Origin>();

  /** Gives the key's load a permit by the last topology. */
  admit(key: string, topology: Topology | undefined): Admission {
    const settings = originOf(key, topology);
    if (!topology || !settings?.maxConcurrentLoads) return () => {};
    const origin = this.#byName.get(settings.name) ?? new Origin();
    this.#byName.set(settings.name, origin);
    origin.configure(settings.maxConcurrentLoads, topology.loadingClients);
    const permit = origin.begin(performance.now());
    return permit ? () => origin.free(permit, performance.now()) : `the cache does not respond, and ${AT_LIMIT}`;
  }
}
