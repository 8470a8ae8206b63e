import { AsyncLocalStorage } from "node:async_hooks";
import { createHash } from "node:crypto";
import { EventEmitter } from "node:events";
import { bindKeyv, storeOf, unprotected } from "./bound-calls.js";
import { wrapInterceptors } from "./cache-interceptor.js";
import * as check from "./checks.js";
import { Client, type Cache } from "./client.js";
import { ALL, asCacheError, FailedWrites, type Name } from "./failed-writes.js";
import { durationsOf, keyvLifetime } from "./library-ttl.js";
import { uncached, type Loader } from "./loads.js";
import type { NearCache } from "./near-cache/near-cache.js";
import { FIELDS, type ClientOptions } from "./options.js";
import { namespaceOf } from "./ring.js";
import { TenantNames, throwawayKey, type Names } from "./tenants.js";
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
   * With tenants, the store serves only a cache under `protect` or `protectWrap` of "cacheservice/nestjs".
   * Otherwise this confirms that nothing above the store shares results by their key, as cache-manager's `wrap` and
   * a store in memory do.
   */
  allowTenants?: boolean;
}

/**
 * A storage adapter for Keyv 5 and 6. Keyv 6 passes its namespace on only if all these methods are `async`.
 * Each Keyv instance needs its own store, but stores can share a client. It has no `iterator`, and hashes long keys.
 *
 * The error of a failed `set`, `delete` or `clear` goes to `onError` and to Keyv. Its keys are misses, and are deleted
 * when the cache is back: up to 4 MiB of keys each for deletions and other writes. In a journaled, strict or noeviction
 * namespace, the store deletes nothing.
 *
 * With tenants, the client's `shared` prefixes are matched against the keys that the application gives to Keyv.
 */
export class KeyvStore extends EventEmitter {
  readonly opts = { dialect: "cacheservice" };
  /** Set by Keyv. */
  namespace?: string;
  /** @internal */
  readonly allowsTenants: boolean;
  /** @internal Whether Keyv puts its namespace before the application's keys, as version 5 does by default. */
  hasPrefixedKeys = () => true;
  readonly #cache: Cache<string>;
  readonly #core: Client["core"];
  readonly #ownClient?: Client;
  readonly #prefix: string;
  readonly #nearCache?: NearCache;
  /** The start of all keys, for the latest namespace. */
  #scope?: { namespace?: string; start: string };
  /** Keyv hides the errors of its store from the application. */
  readonly #failed: FailedWrites;
  /** The tenant for which the present call of Keyv or cache-manager began. */
  readonly #began = new AsyncLocalStorage<Names>();

  /** Takes a client, or the targets for a new one. `disconnect` closes only a client that the store has created. */
  constructor(client: Client | string | readonly string[], options: KeyvStoreOptions = {}) {
    super();
    check.options(options, ["prefix", "allowTenants", ...(client instanceof Client ? ["nearCache"] : FIELDS.client)]);
    const { prefix = "keyv:", nearCache, allowTenants, ...rest } = options;
    const hasTenants = client instanceof Client ? client["core"].hasTenants : rest.tenants !== undefined;
    this.allowsTenants = check.flag("allowTenants", allowTenants) || !hasTenants;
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
    if (hasTenants) wrapInterceptors();
  }

  async get<Value>(key: string): Promise<Value | undefined> {
    return (this.#isUnsafe ? this.#refusal() : this.#get(key)) as Promise<Value | undefined>;
  }

  async getMany<Value>(keys: string[]): Promise<(Value | undefined)[]> {
    return Promise.all(keys.map(async (key) => this.#get(key) as Promise<Value | undefined>));
  }

  /** @internal Like the client's. An entry that a failed write has outdated is neither read nor replaced. */
  getOrLoad(names: Names, key: string, loader: Loader<string>, background: boolean): Promise<string | undefined> {
    const name = this.#find(names, key);
    const failure = name && this.#failed.covering(name);
    if (name && !failure) return this.#cache.getOrLoad(name.key, loader, { background });
    const why = name ? { key: name.key } : { key: nameOf(this.#start, key).key, reason: UncachedReason.NO_TENANT };
    return this.#cache.getOrLoad(throwawayKey(name?.key ?? this.#start, failure), uncached(loader, why));
  }

  /** @internal Counts a call that has run without the cache. */
  countUncached(names: Names, key: string, reason: UncachedReason): void {
    this.#core.router.uncached.add((this.#find(names, key) ?? nameOf(this.#start, key)).key, reason);
  }

  /** @internal Reads the tenant. One that cannot be read is reported, and counts as none. */
  currentNames(): Names {
    try {
      return this.#core.names();
    } catch (error) {
      this.report(error);
      return new TenantNames(undefined);
    }
  }

  /** @internal The tenant for which the present call began, or else the current one. */
  callerNames(): Names {
    return (this.hasTenants && this.#began.getStore()) || this.currentNames();
  }

  /** @internal Whatever the work asks of the store is for this tenant. */
  within<T>(names: Names, work: () => T): T {
    return this.#began.getStore() === names ? work() : this.#began.run(names, work);
  }

  /** @internal The work is no part of the present call. */
  outside<T>(work: () => T): T {
    return this.#began.exit(work);
  }

  /** @internal Whether the key is shared, or there is a tenant. */
  hasPlace(names: Names, key: string): boolean {
    return this.#startFor(names, key, false) !== undefined;
  }

  /** @internal Throws if the key needs a tenant, and there is none. Undefined stands for all keys. */
  requireTenant(names: Names, key: string | undefined): void {
    this.#startFor(names, key, true);
  }

  /** @internal Passes an error that Keyv may hide to `onError`. */
  report(error: unknown): void {
    this.#core.settings.onError(asCacheError(error));
  }

  /** @internal */
  get hasTenants(): boolean {
    return this.#core.hasTenants;
  }

  /** @internal */
  get isClosed(): boolean {
    return this.#core.closed.aborted;
  }

  /** Takes the time to live as Keyv 5 does, because Keyv 6 passes on only finite ones above 0. */
  async set(key: string, value: string, ttl?: number): Promise<boolean> {
    const [name, lifetime] = [this.#name(key), keyvLifetime(ttl, true) ?? Infinity];
    if (lifetime < 0) {
      await this.#delete(name);
      this.#core.router.uncached.add(name.key, UncachedReason.SET_BECAME_DELETION);
    } else {
      // Keyv 6 does not say whether no expiry was asked for, so the namespace's default applies to all such entries.
      const { ttlMs } = durationsOf(lifetime === Infinity ? undefined : lifetime);
      await this.#failed.write("set", [name], () => this.#cache.set(name.key, value, { ttlMs }));
    }
    return true;
  }

  async setMany(entries: { key: string; value: string; ttl?: number }[]): Promise<void> {
    await Promise.all(entries.map(({ key, value, ttl }) => this.set(key, value, ttl)));
  }

  async has(key: string): Promise<boolean> {
    return (await this.#get(key)) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return Promise.all(keys.map((key) => this.has(key)));
  }

  async delete(key: string): Promise<boolean> {
    return this.#delete(this.#name(key));
  }

  async deleteMany(keys: string[]): Promise<boolean> {
    const names = keys.map((key) => this.#name(key));
    return (await this.#failed.write("delete", names, () => this.#cache.deleteMany(names.map(({ key }) => key)))) > 0;
  }

  /** Removes the entries of this Keyv namespace, and no others. With tenants, it removes only the current tenant's. */
  async clear(): Promise<void> {
    const start = this.#reported((names) => this.#startFor(names, undefined, true)!);
    await this.#failed.write("delete", [{ key: start + ALL, start }], () => this.#cache.invalidatePrefix(start));
  }

  /** Rejects if a deletion has failed, and a last attempt fails too. */
  async disconnect(): Promise<void> {
    await this.#failed.finish().finally(() => this.#ownClient?.close());
  }

  /** Whether something above the store may mix up tenants in the present call. */
  get #isUnsafe(): boolean {
    return !this.allowsTenants && this.#began.getStore() === undefined;
  }

  #get(key: string): Promise<string | undefined> | undefined {
    const name = this.#reported((names) => {
      const found = this.#find(names, key);
      if (!found) this.countUncached(names, key, UncachedReason.NO_TENANT);
      return found;
    });
    return name && !this.#failed.covering(name) ? this.#cache.get(name.key) : undefined;
  }

  #delete(name: Name): Promise<boolean> {
    return this.#failed.write("delete", [name], () => this.#cache.delete(name.key));
  }

  /**
   * Keyv and cache-manager take an error for a miss, after which `wrap` gives one load to the callers of all tenants.
   * But they resolve with an entry's value, so this entry makes them reject.
   */
  #refusal(): unknown {
    const error = unprotected();
    this.report(error);
    const refuse = () => {
      throw error;
    };
    return { value: { then: refuse, toJSON: refuse } }; // No other store gets a copy.
  }

  /** Runs the first step of one of Keyv's calls, and reports its error. */
  #reported<T>(step: (names: Names) => T): T {
    try {
      if (this.#isUnsafe) throw unprotected();
      return step(this.callerNames());
    } catch (error) {
      this.report(error);
      throw error;
    }
  }

  /** For a write, which must have a tenant if the key needs one. */
  #name(key: string): Name {
    return this.#reported((names) => nameOf(this.#startFor(names, key, true)!, key));
  }

  /** For a read, which misses otherwise. */
  #find(names: Names, key: string): Name | undefined {
    const start = this.#startFor(names, key, false);
    return start === undefined ? undefined : nameOf(start, key);
  }

  /** Returns how the stored key begins, with the tenant unless the application's key is shared. */
  #startFor(names: Names, key: string | undefined, isRequired: boolean): string | undefined {
    const start = this.#start;
    if (!(names instanceof TenantNames)) return start;
    const added = this.namespace && this.hasPrefixedKeys() && `${this.namespace}:`;
    const named = added && key?.startsWith(added) ? key.slice(added.length) : key;
    if (named !== undefined && names.isShared(named)) return names.sharedKey(start);
    return isRequired || names.hasTenant ? names.ownKey(start, named ?? "") : undefined;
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

/**
 * Returns the same Keyv, whose store must be a KeyvStore. With tenants, each call then keeps the tenant for which it
 * began, and a write or a deletion without one rejects. `protect` and `protectWrap` include this.
 */
export function protectKeyv<Keyv extends object>(keyv: Keyv): Keyv {
  const store = storeOf(keyv);
  if (!store) throw check.invalid("keyv", "a Keyv whose store is a KeyvStore", "another");
  if (store.allowsTenants) bindKeyv(keyv); // Otherwise it refuses until `protectWrap` has it.
  return keyv;
}

/** Keyv takes any string, such as a URL or a query, so a long or malformed one is replaced by its hash. */
function nameOf(start: string, key: string): Name {
  const whole = start + key;
  const fits = whole.isWellFormed() && Buffer.byteLength(whole) <= MAX_UNHASHED_BYTES && whole[start.length] !== "#";
  return { start, key: fits ? whole : `${start}#${createHash("sha256").update(whole, "utf16le").digest("hex")}` };
}
