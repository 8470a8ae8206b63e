import { randomUUID } from "node:crypto";
import { onAbort } from "./abort.js";
import type { Cache } from "./client.js";
import { CacheError, InvalidArgumentError, PermissionDeniedError, UnavailableError } from "./errors.js";
import { isLost, isTooLarge } from "./status.js";
import { delay } from "./timers.js";
import { UncachedReason } from "./uncached.js";

/** Memory for the keys of deletions, and as much for those of other writes: about 20,000 short ones each. */
const MAX_BYTES = 4 << 20;
const RECORD_BYTES = 120;
const RETRY_MS = 500;

interface Failure {
  removal?: Promise<void>;
  /** Changes with each failure, because a removal makes up only for those before it. */
  id: string;
  /** The write whose memory it takes. */
  readonly account: Write;
  hasDeletion: boolean;
}

export type Write = "set" | "delete";

/** After a prefix, stands for all keys with it. No key has a lone surrogate. */
export const ALL = "\ud800";

/** A stored key, and the prefix whose invalidation would clear it. */
export interface Name {
  key: string;
  start: string;
}

/**
 * Removes the entries that are outdated because a write has failed, for a framework that hides such errors.
 * It retries for as long as there are any, because other processes read these entries too.
 * In a journaled, strict or noeviction namespace, values may exist nowhere else, so it only reports the failure.
 */
export class FailedWrites {
  readonly #pending = new Map<string, Failure>();
  readonly #bytes = { set: 0, delete: 0 };
  #hasRejected = false;
  #isRetrying = false;
  #hasReported = false;

  /** `client` takes stored keys, and `scope` returns the prefix of all of them. */
  constructor(
    private readonly client: Cache<string>,
    private readonly scope: () => string,
  ) {}

  /**
   * If the entry counts as a miss, returns an id that changes with each further failure.
   * Ask before the read, which a removal could overtake.
   */
  covering({ key, start }: Name): string {
    if (!this.#pending.size) return "";
    return (this.#pending.get(key)?.id ?? "") + (this.#pending.get(start + ALL)?.id ?? "");
  }

  /** Runs an unconditional write, and reports its error. It first removes what covers the keys, so no removal follows. */
  async write<T>(write: Write, names: Name[], work: () => Promise<T>): Promise<T> {
    try {
      while (names.some((name) => this.covering(name))) {
        await Promise.all(names.flatMap(({ key, start }) => [this.#remove(start + ALL), this.#remove(key)]));
      }
      return await work();
    } catch (error) {
      this.client["core"].settings.onError(asCacheError(error));
      if (this.#isRetained) throw error;
      for (const { key } of names) this.#add(write, key);
      // The client has counted a value that is too large.
      if (write === "set" && !isLost(error) && !isTooLarge(error)) {
        for (const { key } of names) this.client["core"].router.uncached.add(key, UncachedReason.SET_BECAME_DELETION);
      }
      if (!this.#isRetrying) void this.#retry();
      throw error;
    }
  }

  /** Makes a last attempt before the application ends. Rejects if a deletion is left. */
  async finish(): Promise<void> {
    await this.#removeAll();
    if (!this.#hasDeletions) return;
    this.#hasRejected = true;
    throw new UnavailableError(
      `deletions under ${JSON.stringify(this.scope())} have failed, and their old values stay`,
    );
  }

  get #hasDeletions(): boolean {
    return [...this.#pending.values()].some((each) => each.hasDeletion);
  }

  /** Makes one attempt for each key. */
  async #removeAll(): Promise<void> {
    await Promise.allSettled([...this.#pending.keys()].map((key) => this.#remove(key)));
  }

  get #isRetained(): boolean | undefined {
    return this.client["core"].router.cluster.retains(this.scope());
  }

  #add(write: Write, key: string): void {
    const known = this.#pending.get(key);
    const hasDeletion = write === "delete";
    if (hasDeletion) this.#hasRejected = false;
    if (known) {
      known.id = randomUUID();
      known.hasDeletion ||= hasDeletion;
    } else if (!key.endsWith(ALL) && this.#bytes[write] + size(key) > MAX_BYTES) {
      this.#report("too many to remember");
      if (hasDeletion) failAtExit();
    } else {
      this.#pending.set(key, { id: randomUUID(), account: write, hasDeletion });
      this.#bytes[write] += size(key);
    }
  }

  async #retry(): Promise<void> {
    const { closed } = this.client["core"];
    const giveUp = () => {
      if (this.#hasDeletions && !this.#hasRejected) failAtExit();
      if (this.#pending.size) this.#report("the client ends");
    };
    const unsubscribe = onAbort(closed, giveUp);
    process.once("exit", giveUp);
    this.#isRetrying = true;
    while (this.#pending.size && !closed.aborted) {
      await delay(RETRY_MS, undefined, { ref: false });
      await this.#removeAll();
    }
    this.#isRetrying = this.#hasReported = false;
    process.off("exit", giveUp);
    unsubscribe();
  }

  async #remove(key: string): Promise<void> {
    const failure = this.#pending.get(key);
    if (failure) await (failure.removal ??= this.#send(key, failure).finally(() => delete failure.removal));
  }

  async #send(key: string, failure: Failure): Promise<void> {
    const { id } = failure;
    const prefix = key.endsWith(ALL) && key.slice(0, -ALL.length);
    try {
      if (this.#isRetained === undefined) await this.#learnTopology();
      if (this.#isRetained) this.#lost(`a write has failed, and the old value of ${prefix ? `${prefix}*` : key} stays`);
      else await (prefix ? this.client.invalidatePrefix(prefix) : this.client.deleteUnstored(key));
    } catch (error) {
      if (!(error instanceof InvalidArgumentError || error instanceof PermissionDeniedError)) throw error;
      this.#report(error.message);
    }
    if (failure.id === id && this.#pending.delete(key)) this.#bytes[failure.account] -= size(key);
  }

  async #learnTopology(): Promise<void> {
    await this.client.get(this.scope()); // A response makes the client ask for it, in a call of its own.
    await this.client["core"].router.cluster.described;
    if (this.#isRetained === undefined) throw new UnavailableError("no node has described the cluster yet");
  }

  #report(why: string): void {
    if (this.#hasReported) return;
    this.#hasReported = true;
    const message =
      `writes have failed, and their old values may be served again (${why}). If all that this cache holds can be ` +
      `loaded again, flush it with \`cacheservice invalidate --prefix ${JSON.stringify(this.scope())}\``;
    this.#lost(message);
  }

  #lost(message: string): void {
    this.client["core"].settings.onError(new CacheError(message, { reason: "WRITES_LOST" }));
  }
}

export function asCacheError(cause: unknown): CacheError {
  return cause instanceof CacheError ? cause : new CacheError(`a call of Keyv has failed: ${cause}`, { cause });
}

/** The framework has hidden the error, so nothing else tells whoever has run a script that a deletion is lost. */
function failAtExit(): void {
  process.exitCode ||= 1;
}

function size(key: string): number {
  return 2 * key.length + RECORD_BYTES;
}
