import { Effect, type Call } from "./call.js";

/**
 * Writes whose callers have moved on, although a node may still execute them.
 * All later writes of the client wait until these have a response or have expired.
 */
export class AbandonedWrites {
  readonly #calls: Call[] = [];
  #firstDeadline = Infinity;

  get isEmpty(): boolean {
    return !this.#calls.length;
  }

  add(call: Call): void {
    this.#calls.push(call);
    this.#firstDeadline = Math.min(this.#firstDeadline, call.deadline);
  }

  /** Whether the call must wait. Calls that began after it do not count, or a series of them could starve it. */
  blocks({ effect, deadline }: Call): boolean {
    return effect !== Effect.None && this.#firstDeadline <= deadline; // All writes have the same timeout.
  }

  expire(now: number): void {
    this.#firstDeadline = Infinity;
    for (const call of this.#calls.splice(0)) if (call.isLive(now)) this.add(call);
  }
}
