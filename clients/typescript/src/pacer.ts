import { setImmediate } from "./timers.js";

/** Opening a connection takes about a millisecond, and a cluster may have hundreds of nodes. */
export const TASKS_PER_TURN = 8;

/** Runs a few tasks at once, and the others in later turns of the event loop. A task waits at most once. */
export class Pacer {
  readonly #waiting = new Set<() => void>();
  #left = TASKS_PER_TURN;

  run(task: () => void): void {
    if (!this.#left) return void this.#waiting.add(task);
    this.#waiting.delete(task);
    if (this.#left-- === TASKS_PER_TURN) setImmediate(() => this.#nextTurn());
    task();
  }

  cancel(task: () => void): void {
    this.#waiting.delete(task);
  }

  #nextTurn(): void {
    this.#left = TASKS_PER_TURN;
    for (const task of this.#waiting) {
      if (!this.#left) break;
      this.run(task);
    }
  }
}
