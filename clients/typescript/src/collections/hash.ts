import * as check from "../checks.js";
import { exactNumber } from "../counter.js";
import type { HashField } from "../generated/cacheservice/v1/collections.js";
import type { Loader } from "../loads.js";
import { FIELDS, type CallOptions } from "../options.js";
import {
  Collection,
  LOAD,
  membersWriteOf,
  PAGE_SIZE,
  WRITE,
  writeOf,
  type Access,
  type CollectionLoadOptions,
  type CollectionWriteOptions,
  type Incremented,
  type MembersWrite,
} from "./collection.js";
import { readOrLoad } from "./loading.js";

export interface HashSetOptions extends CollectionWriteOptions {
  /** Removes these fields alone after this time. A strict namespace refuses it. */
  fieldTtlMs?: number;
  /** Writes only the fields that the hash lacks. */
  ifAbsent?: boolean;
}

export interface HashIncrementOptions extends CollectionWriteOptions {
  /** The value of a new counter before the addition; by default 0. */
  initial?: number | bigint;
}

const SET = [...WRITE, "fieldTtlMs", "ifAbsent"];
const INCREMENT = [...WRITE, "initial"];

/** A map from names to values whose fields are read and written one by one, such as a session. */
export class Hash<T> extends Collection<T, [name: string, value: T]> {
  /** Writes the fields of an object, or pairs of name and value such as a Map. */
  set(fields: check.Pairs<T>, options: HashSetOptions = {}): Promise<MembersWrite> {
    return this.call("hash_set", SET, options, (access) => {
      const { fieldTtlMs } = options;
      const ttlSeconds = fieldTtlMs === undefined ? 0 : check.duration("fieldTtlMs", fieldTtlMs, 1) / 1000;
      const encoded = this.#encode(check.pairs("fields", fields), ttlSeconds);
      const ifAbsent = check.flag("ifAbsent", options.ifAbsent);
      return access.write("hashSet", { fields: encoded, ifAbsent }, options).then(membersWriteOf);
    });
  }

  /** Returns the value of a field. One that cannot be decoded is undefined too, and is reported to `onError`. */
  get(name: string, options: CallOptions = {}): Promise<T | undefined> {
    return this.call("hash_get", FIELDS.call, options, async (access) => {
      const { fields } = await access.read("hashGet", { names: [check.text("name", name)] });
      return this.values.tryDecode(fields[0]?.value);
    });
  }

  /** Returns those of the named fields for which `get` has a value. */
  getMany(names: Iterable<string>, options: CallOptions = {}): Promise<Map<string, T>> {
    return this.call("hash_get", FIELDS.call, options, async (access) => {
      const [wanted, found] = [check.texts("names", names), new Map<string, T>()];
      if (!wanted.length) return found;
      for (const field of (await access.read("hashGet", { names: wanted })).fields) {
        const value = this.values.tryDecode(field.value);
        if (value !== undefined) found.set(field.name, value);
      }
      return found;
    });
  }

  /** Returns all fields as they are at one moment. Beyond 100,000 it rejects with COLLECTION_TOO_LARGE; iterate instead. */
  all(options: CallOptions = {}): Promise<Map<string, T>> {
    return this.call("hash_get", FIELDS.call, options, async (access) => (await this.#all(access)) ?? new Map());
  }

  /** Like `all`. On a miss, one caller in all processes loads up to 10,000 fields, as in the client's `getOrLoad`. */
  getOrLoad(loader: Loader<check.Pairs<T>>, options: CollectionLoadOptions = {}): Promise<Map<string, T>> {
    return this.call("get_or_load", LOAD, options, (access) =>
      readOrLoad(access, loader, options, {
        write: "hashSet",
        read: () => this.#all(access),
        itemsOf: (contents) => check.pairs("the loader's result", contents, Infinity),
        encode: (pairs) => ({ fields: this.#encode(pairs, 0) }),
        decode: ({ fields }) => this.#decode(fields),
        narrow: (pairs) => new Map(pairs),
      }),
    );
  }

  /** Adds to a 64-bit counter. The sum has the type of `delta`, as in the client's `increment`. */
  increment(name: string, delta?: number, options?: HashIncrementOptions): Promise<Incremented<number>>;
  increment(name: string, delta: bigint, options?: HashIncrementOptions): Promise<Incremented<bigint>>;
  increment(name: string, delta: number | bigint = 1, options: HashIncrementOptions = {}) {
    return this.call("hash_increment", INCREMENT, options, async (access): Promise<Incremented<number | bigint>> => {
      const [amount, initial] = [check.int64("delta", delta), check.int64("initial", options.initial ?? 0)];
      const request = { name: check.text("name", name), delta: amount, initial };
      const response = await access.write("hashIncrement", request, options);
      return { ...writeOf(response), value: typeof delta === "bigint" ? response.value : exactNumber(response.value) };
    });
  }

  remove(names: Iterable<string>, options: CollectionWriteOptions = {}): Promise<MembersWrite> {
    return this.call("hash_remove", WRITE, options, (access) =>
      access.write("hashRemove", { names: check.texts("names", names) }, options).then(membersWriteOf),
    );
  }

  size(options: CallOptions = {}): Promise<number> {
    // Any two names will do. The flat response for one has no size.
    return this.call("hash_get", FIELDS.call, options, async (access) => {
      return (await access.read("hashGet", { names: ["size", "length"] })).size;
    });
  }

  /** @internal */
  protected async page(access: Access, after = ""): Promise<[[string, T][], unknown]> {
    const { fields, next } = await access.read("hashGet", { after, limit: PAGE_SIZE });
    return [this.#decode(fields), next || undefined];
  }

  async #all(access: Access): Promise<Map<string, T> | undefined> {
    const { fields, size } = await access.read("hashGet", {});
    return size ? new Map(this.#decode(fields)) : undefined;
  }

  #encode(pairs: [string, T][], ttlSeconds: number): HashField[] {
    return pairs.map(([name, value]) => ({ name: check.text("name", name), value: this.encode(value), ttlSeconds }));
  }

  #decode(fields: HashField[]): [string, T][] {
    return fields.map(({ name, value }) => [name, this.values.decode(value)!]);
  }
}
