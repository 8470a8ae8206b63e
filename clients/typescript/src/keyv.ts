import { createHash } from "node:crypto";
import { EventEmitter } from "node:events";
import * as check from "./checks.js";
import { Client, type Cache } from "./client.js";
import { CacheError } from "./errors.js";
import { ALL, FailedWrites, type Name } from "./failed-writes.js";
import { uncached, type Loader } from "./loads.js";
import type { NearCache } from "./near-cache/near-cache.js";
import { FIELDS, type ClientOptions } from "./options.js";
import { namespaceOf } from "./ring.js";
import { TenantNames, throwawayKey } from "./tenants.js";
import { UncachedReason } from "./uncached.js";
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
  /**
   * Required if the client has tenants. It confirms that nothing above the store shares calls by their key.
   * cache-manager's `wrap` does, unless it has the protection of "cacheservice/nestjs".
   */
  allowTenants?: boolean;
}

/**
 * A storage adapter for Keyv 5 and 6. Keyv 6 passes its namespace on only if all these methods are `async`.
 * Each Keyv instance needs its own store, but stores can share a client. It has no `iterator`, and hashes long keys.
 *
 * The keys of a failed `set`, `delete` or `clear` are misses, and are deleted when the cache is back: up to 4 MiB of
 * keys each for deletions and other writes. In a journaled, strict or noeviction namespace it deletes nothing, and
 * passes the error to `onError` and to Keyv.
 *
 * With tenants, the client's `shared` prefixes are matched against the keys that the application gives to Keyv.
 */
export class KeyvStore extends EventEmitter {
  readonly opts = { dialect: "cacheservice" };
  /** Set by Keyv. */
  namespace?: string;
  readonly #cache: Cache<string>;
  readonly #core: Client["core"];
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
    check.options(options, ["prefix", "allowTenants", ...(client instanceof Client ? ["nearCache"] : FIELDS.client)]);
    const { prefix = "keyv:", nearCache, allowTenants, ...rest } = options;
    const hasTenants = client instanceof Client ? client["core"].hasTenants : rest.tenants !== undefined;
    if (!check.flag("allowTenants", allowTenants) && hasTenants) {
      const why = "cache-manager's wrap gives one tenant's result to another without `protect` of cacheservice/nestjs";
      throw check.invalid("allowTenants", `true, once you use that protection or no wrap (${why})`, allowTenants);
    }
    if (client instanceof Client && nearCache !== undefined && nearCache !== true) {
      throw check.invalid("nearCache", "true, or else an option of the client that the store is given", nearCache);
    }
    const others = { ...rest, nearCache: nearCache === true ? undefined : nearCache };
    this.#prefix = prefix;
    const used = client instanceof Client ? client : (this.#ownClient = new Client(client, others));
    this.#core = used["core"];
    if (nearCache === true) this.#nearCache = this.#core.router.nearCache;
    this.#cache = used.withStoredKeys(text);
    this.#failed = new FailedWrites(this.#cache, () => (hasTenants ? `${namespaceOf(this.#start)}:` : this.#start));
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    const name = this.#find(key);
    if (!name) this.countUncached(key, UncachedReason.NO_TENANT);
    return name && !this.#failed.covering(name) ? (this.#cache.get(name.key) as Promise<Value | undefined>) : undefined;
  }

  async getMany<Value>(keys: string[]): Promise<(Value | undefined)[]> {
    return Promise.all(keys.map((key) => this.get<Value>(key)));
  }

  /** @internal Like the client's. An entry that a failed write has outdated is neither read nor replaced. */
  getOrLoad(key: string, loader: Loader<string>, background: boolean): Promise<string | undefined> {
    const name = this.#find(key);
    const failure = name && this.#failed.covering(name);
    if (name && !failure) return this.#cache.getOrLoad(name.key, loader, { background });
    const why = name ? { key: name.key } : { key: nameOf(this.#start, key).key, reason: UncachedReason.NO_TENANT };
    return this.#cache.getOrLoad(throwawayKey(name?.key ?? this.#start, failure), uncached(loader, why));
  }

  /** @internal Counts a call that has run without the cache. */
  countUncached(key: string, reason: UncachedReason): void {
    this.#core.router.uncached.add((this.#find(key) ?? nameOf(this.#start, key)).key, reason);
  }

  /** @internal */
  get isClosed(): boolean {
    return this.#core.closed.aborted;
  }

  async set(key: string, value: string, ttlMs = 0): Promise<boolean> {
    const name = this.#name(key);
    if (ttlMs < 0) {
      await this.delete(key);
      this.#core.router.uncached.add(name.key, UncachedReason.SET_BECAME_DELETION);
    } else await this.#failed.write("set", [name], () => this.#cache.set(name.key, value, { ttlMs: ttlMs || null }));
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
    const name = this.#name(key);
    return this.#failed.write("delete", [name], () => this.#cache.delete(name.key));
  }

  async deleteMany(keys: string[]): Promise<boolean> {
    const names = keys.map((key) => this.#name(key));
    return (await this.#failed.write("delete", names, () => this.#cache.deleteMany(names.map(({ key }) => key)))) > 0;
  }

  /** Removes the entries of this Keyv namespace, and no others. With tenants, it removes only the current tenant's. */
  async clear(): Promise<void> {
    const start = this.#startFor(undefined, true)!;
    await this.#failed.write("delete", [{ key: start + ALL, start }], () => this.#cache.invalidatePrefix(start));
  }

  /** Rejects if a deletion has failed, and a last attempt fails too. */
  async disconnect(): Promise<void> {
    await this.#failed.finish().finally(() => this.#ownClient?.close());
  }

  /** For a write, which must have a tenant if the key needs one. */
  #name(key: string): Name {
    return nameOf(this.#startFor(key, true)!, key);
  }

  /** For a read, which misses otherwise. */
  #find(key: string): Name | undefined {
    const start = this.#startFor(key, false);
    return start === undefined ? undefined : nameOf(start, key);
  }

  /** Returns how the stored key begins, with the tenant unless the application's key is shared. */
  #startFor(key: string | undefined, isRequired: boolean): string | undefined {
    try {
      const [names, start] = [this.#core.names(), this.#start];
      if (!(names instanceof TenantNames)) return start;
      const added = `${this.namespace}:`; // By Keyv 5.
      const named = this.namespace && key?.startsWith(added) ? key.slice(added.length) : key;
      if (named !== undefined && names.isShared(named)) return names.sharedKey(start);
      return isRequired || names.hasTenant ? names.ownKey(start, named ?? "") : undefined;
    } catch (error) {
      if (error instanceof CacheError) this.#core.settings.onError(error); // Keyv hides it.
      throw error;
    }
  }

  /**
   * Has the namespace, because Keyv's own prefix is optional, and the one of "a" also matches "a:b".
   * Keyv sets it after the constructor. Stores with other namespaces have not asked for copies.
   */
  get #start(): string {
    const { namespace } = this;
    if (!this.#scope || this.#scope.namespace !== namespace) {
      this.#scope = { namespace, start: `${this.#prefix}${encodeURIComponent(namespace ?? "")}:` };
      this.#nearCache?.askFor(this.#scope.start);
    }
    return this.#scope.start;
  }
}

/** Keyv takes any string, such as a URL or a query, so a long or malformed one is replaced by its hash. */
function nameOf(start: string, key: string): Name {
  const whole = start + key;
  const fits = whole.isWellFormed() && Buffer.byteLength(whole) <= MAX_UNHASHED_BYTES && whole[start.length] !== "#";
  return { start, key: fits ? whole : `${start}#${createHash("sha256").update(whole, "utf16le").digest("hex")}` };
}
