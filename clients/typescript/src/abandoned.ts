import { Effect, type Call } from "./call.js";

/**
 * Writes whose callers have moved on, although a node may still execute them.
 * Later writes of the same keys wait until these have a response or have expired.
 */
export class AbandonedWrites {
  readonly #byKey = new Map<string, Call[]>();
  #invalidations: Call[] = [];

  get isEmpty(): boolean {
    return !this.#byKey.size && !this.#invalidations.length;
  }

  add(call: Call): void {
    const others = call.effect === Effect.Invalidation ? this.#invalidations : this.#byKey.get(call.key);
    if (others) others.push(call);
    else this.#byKey.set(call.key, [call]);
  }

  /** Whether the call must wait. Calls that began after it do not count, or a series of them could starve it. */
  blocks({ key, effect, deadline }: Call): boolean {
    if (effect === Effect.None || this.isEmpty) return false;
    const isEarlier = (other: Call) => other.deadline <= deadline; // All calls have the same timeout.
    if (effect === Effect.Invalidation) {
      return [...this.#byKey].some(([written, calls]) => written.startsWith(key) && calls.some(isEarlier));
    }
    return this.#byKey.has(key) || this.#invalidations.some((other) => key.startsWith(other.key) && isEarlier(other));
  }

  expire(now: number): void {
    this.#invalidations = this.#invalidations.filter((call) => call.isLive(now));
    for (const [key, calls] of this.#byKey) if (!calls.some((call) => call.isLive(now))) this.#byKey.delete(key);
  }
}
