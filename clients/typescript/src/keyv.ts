import { createHash } from "node:crypto";
import { EventEmitter } from "node:events";
import * as check from "./checks.js";
import { Client, type Cache } from "./client.js";
import { ALL, FailedWrites } from "./failed-writes.js";
import type { NearCache } from "./near-cache/near-cache.js";
import { FIELDS, type ClientOptions } from "./options.js";
import { text } from "./values.js";

/** With another size, a program would not find or delete the long keys of an older one. */
const MAX_UNHASHED_BYTES = 1024;

export interface KeyvStoreOptions extends Omit<ClientOptions, "nearCache"> {
  /**
   * True keeps copies of this store's popular keys, which show other clients' changes within two seconds. Under a
   * namespace with `near_cache = true`, it keeps exact ones anyway. Other values are those of the client's option.
   */
  nearCache?: true | ClientOptions["nearCache"];
  /** The start of all keys, which selects the namespace of the nodes' settings; by default "keyv:". */
  prefix?: string;
}

/**
 * A storage adapter for Keyv 5 and 6. Keyv 6 passes its namespace on only if all these methods are `async`.
 * Each Keyv instance needs its own store, but stores can share a client. It has no `iterator`, and hashes long keys.
 *
 * The keys of a failed `set`, `delete` or `clear` are misses, and are deleted when the cache is back: up to 4 MiB of
 * keys each for deletions and other writes. In a journaled, strict or noeviction namespace it deletes nothing, and
 * passes the error to `onError` and to Keyv.
 */
export class KeyvStore extends EventEmitter {
  readonly opts = { dialect: "cacheservice" };
  /** Set by Keyv. */
  namespace?: string;
  readonly #cache: Cache<string>;
  readonly #ownClient?: Client;
  readonly #prefix: string;
  readonly #nearCache?: NearCache;
  /** The start of all keys, for the latest namespace. */
  #scope?: { namespace?: string; start: string };
  /** Keyv hides the errors of its store from the application. */
  readonly #failed: FailedWrites;

  /** Takes a client, or the targets for a new one. `disconnect` closes only a client that the store has created. */
  constructor(client: Client | string | readonly string[], options: KeyvStoreOptions = {}) {
    super();
    check.options(options, ["prefix", ...(client instanceof Client ? ["nearCache"] : FIELDS.client)]);
    const { prefix = "keyv:", nearCache, ...rest } = options;
    if (client instanceof Client && nearCache !== undefined && nearCache !== true) {
      throw check.invalid("nearCache", "true, or else an option of the client that the store is given", nearCache);
    }
    const others = { ...rest, nearCache: nearCache === true ? undefined : nearCache };
    this.#prefix = prefix;
    const used = client instanceof Client ? client : (this.#ownClient = new Client(client, others));
    if (nearCache === true) this.#nearCache = used["core"].router.nearCache;
    this.#cache = used.typed(text);
    this.#failed = new FailedWrites(used, () => this.#key(""));
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    const stored = this.#key(key);
    return this.#failed.covers(stored) ? undefined : (this.#cache.get(stored) as Promise<Value | undefined>);
  }

  async getMany<Value>(keys: string[]): Promise<(Value | undefined)[]> {
    return Promise.all(keys.map((key) => this.get<Value>(key)));
  }

  async set(key: string, value: string, ttlMs = 0): Promise<boolean> {
    const stored = this.#key(key);
    if (ttlMs < 0) await this.delete(key);
    else await this.#failed.write("set", [stored], () => this.#cache.set(stored, value, { ttlMs: ttlMs || null }));
    return true;
  }

  async setMany(entries: { key: string; value: string; ttl?: number }[]): Promise<void> {
    await Promise.all(entries.map(({ key, value, ttl }) => this.set(key, value, ttl)));
  }

  async has(key: string): Promise<boolean> {
    return (await this.get(key)) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return Promise.all(keys.map((key) => this.has(key)));
  }

  async delete(key: string): Promise<boolean> {
    const stored = this.#key(key);
    return this.#failed.write("delete", [stored], () => this.#cache.delete(stored));
  }

  async deleteMany(keys: string[]): Promise<boolean> {
    const stored = keys.map((key) => this.#key(key));
    return (await this.#failed.write("delete", stored, () => this.#cache.deleteMany(stored))) > 0;
  }

  /** Removes the entries of this Keyv namespace, and no others. */
  async clear(): Promise<void> {
    await this.#failed.write("delete", [ALL], () => this.#cache.invalidatePrefix(this.#key("")));
  }

  /** Rejects if a deletion has failed, and a last attempt fails too. */
  async disconnect(): Promise<void> {
    await this.#failed.finish().finally(() => this.#ownClient?.close());
  }

  /**
   * Adds the namespace, because Keyv's own prefix is optional, and the one of "a" also matches "a:b".
   * Keyv takes any string, such as a URL or a query, so a long or malformed one is replaced by its hash.
   */
  #key(key: string): string {
    const start = this.#start;
    const whole = start + key;
    if (whole.isWellFormed() && Buffer.byteLength(whole) <= MAX_UNHASHED_BYTES && whole[start.length] !== "#")
      return whole;
    return `${start}#${createHash("sha256").update(whole, "utf16le").digest("hex")}`;
  }

  /** Keyv sets the namespace after the constructor. Stores with other namespaces have not asked for copies. */
  get #start(): string {
    const { namespace } = this;
    if (!this.#scope || this.#scope.namespace !== namespace) {
      this.#scope = { namespace, start: `${this.#prefix}${encodeURIComponent(namespace ?? "")}:` };
      this.#nearCache?.askFor(this.#scope.start);
    }
    return this.#scope.start;
  }
}
