/** The maximum difference between the rates of two clocks. */
const MAX_DRIFT = 0.0002;
const ROUNDING_MS = 2;

/**
 * A lower bound of a node's clock (Cristian, "Probabilistic Clock Synchronization", 1989). Unlike a timeout, a
 * deadline on that clock also expires while a request is delayed in the network. All times are in milliseconds.
 */
export class NodeClock {
  constructor(
    private reading: number,
    private receivedAt: number,
  ) {}

  observe(reading: number, now: number): void {
    if (reading <= this.#atLeast(now)) return;
    this.reading = reading;
    this.receivedAt = now;
  }

  /** Converts a local time to a time of the node that is no later. */
  deadline(local: number): number {
    return Math.max(1, Math.floor(this.#atLeast(local)) - ROUNDING_MS);
  }

  #atLeast(local: number): number {
    return this.reading + (local - this.receivedAt) * (1 - MAX_DRIFT);
  }
}
