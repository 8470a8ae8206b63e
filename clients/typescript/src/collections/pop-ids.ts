// The request ids of pops. An id is a slot and a sequence number, and tells the nodes that the slot's earlier results
// have arrived. cacheservice/wire/pop_ids.py has the layout.

import { randomBytes } from "node:crypto";

const ACKNOWLEDGES = 1n << 40n;
const STEP = 1n << 41n;
const MARK_SHIFT = 56n;
const MARK = 0b101101n;
const MAX_FREE_SLOTS = 1000;

export class PopIds {
  /** The next id of each slot whose last result has arrived. */
  readonly #free: bigint[] = [];

  take(): bigint {
    return this.#free.pop() ?? (MARK << MARK_SHIFT) | ((randomBytes(8).readBigUInt64BE() >> 8n) & ~ACKNOWLEDGES);
  }

  /** Lets a later pop use the slot, unless its sequence numbers are used up. */
  free(id: bigint): void {
    if ((id + 2n * STEP) >> MARK_SHIFT === MARK && this.#free.length < MAX_FREE_SLOTS) this.#free.push(id + STEP);
  }
}

/** Returns the id whose revocation acknowledges a pop's result at once. */
export function acknowledgement(id: bigint): bigint {
  return id + ACKNOWLEDGES;
}
