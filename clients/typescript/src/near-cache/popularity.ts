/** The counts are kept in two generations of so many keys. */
const GENERATION = 8192;
/** The reads that ask for no copy after one has been refused, or recalled before it had paid. */
const ORDINARY_READS = 32;
const FIRST_ALLOWANCE = 1000;
const MAX_ALLOWANCE = 10_000;

/** Limits the copies that are asked for: each hit pays for one, and so do `ORDINARY_READS` that want one. */
export class Allowance {
  #copies = FIRST_ALLOWANCE;
  #hits = 0;

  /** Returns whether a read may ask for a copy. `hits` is their total so far. */
  take(hits: number): boolean {
    this.#copies = Math.min(MAX_ALLOWANCE, this.#copies + hits - this.#hits + 1 / ORDINARY_READS);
    this.#hits = hits;
    if (this.#copies < 1) return false;
    this.#copies--;
    return true;
  }
}

/** Decides which reads ask for a copy: those that are repeated, unless their copies have not paid. */
export class ReadCounts {
  #new = new Map<number, number>();
  #old = new Map<number, number>();

  /** Counts a read. Returns whether it should ask for a copy. */
  isRepeated(key: string): boolean {
    const hashed = hash(key);
    const count = this.#new.get(hashed) ?? this.#old.get(hashed) ?? 0;
    if (count <= 0) this.#set(hashed, count + 1);
    return count > 0;
  }

  /** Lets the next read take the ordinary way. */
  restart(key: string): void {
    this.#set(hash(key), 0);
  }

  backOff(key: string): void {
    this.#set(hash(key), 1 - ORDINARY_READS);
  }

  #set(hashed: number, count: number): void {
    if (this.#new.set(hashed, count).size >= GENERATION) [this.#old, this.#new] = [this.#new, new Map()];
  }
}

/** FNV-1a, cut to the integers that V8 does not allocate. */
function hash(key: string): number {
  let hashed = 0x811c9dc5;
  for (let index = 0; index < key.length; index++) hashed = Math.imul(hashed ^ key.charCodeAt(index), 0x01000193);
  return hashed >> 1;
}
