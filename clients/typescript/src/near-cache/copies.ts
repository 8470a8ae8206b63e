import type { CopyUse } from "../generated/cacheservice/driver/v1/driver.js";
import { decompress, text, type Kept } from "../values.js";
import type { Lease } from "./stream.js";

/** The size of the copies of all clients in a process that set none. */
const PROCESS_BYTES = 32 << 20;
/** An estimate of the memory that a copy takes beside its key and value. */
const COPY_BYTES = 600;

/** A member of a circular list. */
class Link {
  older: Link = this;
  newer: Link = this;

  unlink(): void {
    this.older.newer = this.newer;
    this.newer.older = this.older;
    this.older = this.newer = this;
  }
}

/** What a near cache has of one key. */
export class Copy extends Link implements Kept {
  /** Undefined if the key has no value. */
  readonly data: Buffer | undefined;
  /** When it ends, by both clocks. */
  until = Infinity;
  wallUntil = Infinity;
  bytes: number;
  reads = 0;
  owner?: Copies;
  #text?: string;

  /** `use` has the key, and counts the hits that the node has not been told of. */
  constructor(
    readonly use: CopyUse,
    readonly lease: Lease,
    data: Buffer | undefined,
  ) {
    super();
    // A slice of the response, or of Buffer's pool, would keep all of that in memory.
    this.data = data && Buffer.allocUnsafeSlow(data.length);
    data?.copy(this.data!);
    this.bytes = COPY_BYTES + 2 * use.key.length + (data?.length ?? 0);
  }

  /** No caller can change a string, so it is decoded only once if there is room for it. */
  text(): string {
    if (this.#text !== undefined) return this.#text;
    const plain = decompress(this.data!);
    const decoded = text.decode(plain);
    const isAscii = decoded.length === plain.length;
    if (this.owner?.grow(this, decoded.length * (isAscii ? 1 : 2))) this.#text = decoded;
    return decoded;
  }
}

/** The memory for the copies of one or more clients. It heads the list of them, in the order of their use. */
class Budget extends Link {
  bytes = 0;

  constructor(readonly maxBytes: number) {
    super();
  }
}

const shared = new Budget(PROCESS_BYTES);

/** The copies of one client. The least recently used make room, even those of a client that shares the budget. */
export class Copies {
  bytes = 0;
  readonly #byKey = new Map<string, Copy>();
  readonly #budget: Budget;

  constructor(maxBytes?: number) {
    this.#budget = maxBytes === undefined ? shared : new Budget(maxBytes);
  }

  get size(): number {
    return this.#byKey.size;
  }

  /** Returns the key's copy, even if it may not be served. */
  find(key: string): Copy | undefined {
    return this.#byKey.size ? this.#byKey.get(key) : undefined;
  }

  /** Makes a copy that is present the most recently used. */
  touch(copy: Copy): void {
    const head = this.#budget;
    copy.unlink();
    copy.older = head.older;
    copy.newer = head;
    head.older.newer = copy;
    head.older = copy;
  }

  /** Replaces the key's copy. Returns false if the new one is too large. */
  add(copy: Copy): boolean {
    this.remove(copy.use.key);
    if (copy.bytes > this.#budget.maxBytes) return false;
    copy.owner = this;
    this.#byKey.set(copy.use.key, copy);
    this.touch(copy);
    this.#resize(copy.bytes);
    return true;
  }

  /** Counts more bytes for a copy that is present, unless it would be too large. */
  grow(copy: Copy, bytes: number): boolean {
    if (copy.bytes + bytes > this.#budget.maxBytes) return false;
    copy.bytes += bytes;
    this.#resize(bytes);
    return true;
  }

  remove(key: string): Copy | undefined {
    const copy = this.find(key);
    if (!copy) return undefined;
    this.#byKey.delete(key);
    copy.unlink();
    copy.owner = undefined;
    this.bytes -= copy.bytes;
    this.#budget.bytes -= copy.bytes;
    return copy;
  }

  removeUnder(leases: Lease[]): void {
    for (const [key, copy] of this.#byKey) if (leases.includes(copy.lease)) this.remove(key);
  }

  #resize(bytes: number): void {
    const budget = this.#budget;
    this.bytes += bytes;
    budget.bytes += bytes;
    while (budget.bytes > budget.maxBytes) {
      const oldest = budget.newer as Copy;
      oldest.owner!.remove(oldest.use.key);
    }
  }
}
