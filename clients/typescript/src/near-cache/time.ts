// The clocks are taken when this file is loaded, so that fake timers do not replace them later.

import { performance } from "node:perf_hooks";
import { setImmediate } from "../timers.js";

/** In milliseconds. The monotonic clock may stand while the machine is suspended, and the wall clock may be set. */
export interface Clocks {
  now(): number;
  wall(): number;
}

/** If `Date` is fake already, it can only shorten a lease. Fake timers leave the prototype of `performance` alone. */
export const REAL_CLOCKS: Clocks = { now: Object.getPrototypeOf(performance).now.bind(performance), wall: Date.now };

/** The longest time for which copies are served without a turn of the event loop. */
const SLICE_MS = 1;

/** A loop of awaited hits runs only microtasks, so it would never let the process read a recall or a lease. */
export class TimeSlice {
  #endsAt = Infinity;
  #nextTurn?: Promise<void>;

  /** Notes a hit. Returns the next turn of the event loop if the caller must wait for that. */
  take(now: number): Promise<void> | undefined {
    if (now >= this.#endsAt) return this.#nextTurn;
    if (this.#nextTurn) return undefined;
    this.#endsAt = now + SLICE_MS;
    this.#nextTurn = new Promise((resolve) =>
      setImmediate(() => {
        this.#endsAt = Infinity;
        this.#nextTurn = undefined;
        resolve();
      }),
    );
    return undefined;
  }
}
