// The one path of all operations on collections. Their methods only build requests, and read responses.

import { Effect, type Scope } from "../call.js";
import * as check from "../checks.js";
import { enter, findKey, type Core } from "../core.js";
import type { KeyResult } from "../generated/cacheservice/driver/v1/driver.js";
import * as pb from "../generated/cacheservice/v1/collections.js";
import { isInLoader } from "../loads.js";
import { FIELDS, type CallOptions, type LoadOptions } from "../options.js";
import type { Names } from "../tenants.js";
import type { Values } from "../values.js";
import {
  FORMS,
  requestOf,
  type CollectionRequest,
  type Fields,
  type ReadName,
  type ResponseOf,
  type WriteName,
} from "./operations.js";

/** Of an iteration. */
export const PAGE_SIZE = 1000;
/** Below the nodes' default max_message_bytes. A larger message would end a stream that other calls share. */
const MAX_REQUEST_BYTES = 31 << 20;
const MAX_IDEMPOTENCY_KEY_BYTES = 64;

/** A write takes up to 10,000 elements. It takes effect once, or rejects with an OutcomeUnknownError. */
export interface CollectionWriteOptions extends CallOptions {
  /** The time to live of a collection that is new or has none. */
  ttlMs?: number | null;
  /** Restarts the time to live with this write. It needs `ttlMs`, unless the namespace has a default. */
  renew?: boolean;
  /** The tags of a collection that is new. */
  tags?: readonly string[];
  /** Writes only if the collection has this version; with 0n, only if it does not exist. */
  ifVersion?: bigint;
  /** Writes only if the collection exists. */
  ifPresent?: boolean;
  /** Lets the application repeat the write: 1 to 64 bytes. A collection remembers its last 1,000 for a minute. */
  idempotencyKey?: string;
}

/** The options of `getOrLoad` that collections take. `ttlMs` also holds for an empty result. */
export type CollectionLoadOptions = Pick<LoadOptions, "signal" | "ttlMs" | "tags" | "loadTimeoutMs" | "waitMs">;

export const WRITE = ["signal", "ttlMs", "renew", "tags", "ifVersion", "ifPresent", "idempotencyKey"];
export const LOAD = ["signal", "ttlMs", "tags", "loadTimeoutMs", "waitMs"];

/** The state of a collection after a write. An empty collection does not exist, and has the version 0n. */
export interface CollectionWrite {
  /** False only if `ifVersion` or `ifPresent` did not hold. */
  done: boolean;
  version: bigint;
  /** Its fields, elements or members. */
  size: number;
  /** The nodes that held it when the write was acknowledged. */
  replicas: number;
}

export interface MembersWrite extends CollectionWrite {
  added: number;
  /** The members whose scores have changed. */
  changed: number;
  removed: number;
}

export interface Incremented<N> extends CollectionWrite {
  value: N;
}

export function writeOf({ state }: { state: pb.CollectionState | undefined }): CollectionWrite {
  const { outcome, version, size, replicas } = state!;
  return { done: outcome !== pb.CollectionOutcome.CONFLICT, version, size, replicas };
}

export function membersWriteOf(response: { state: pb.CollectionState | undefined } & Partial<MembersWrite>) {
  const { added = 0, changed = 0, removed = 0 } = response;
  return Object.assign(writeOf(response), { added, changed, removed }) as MembersWrite;
}

/** Returns where the next page of members begins, unless this is the last. */
export function nextAfter({ members, hasMore }: { members: string[]; hasMore: boolean }): string | undefined {
  return hasMore ? members.at(-1) : undefined;
}

/** One call's access to a collection. However many requests it makes, they are for the same tenant. */
export class Access {
  constructor(
    readonly core: Core,
    readonly names: Names,
    /** As the caller has named it. */
    readonly key: string,
    readonly scope: Scope,
  ) {}

  /** Without a tenant, the collection is empty. */
  read<N extends ReadName>(name: N, fields: Fields<N>): Promise<ResponseOf<N>> {
    const key = findKey(this.core, this.names, this.key);
    if (!key) return Promise.resolve(FORMS[name][2].create());
    const request = requestOf(name, Object.assign(fields, { key, inLoader: isInLoader() }));
    return this.#execute(key, request, Effect.None) as Promise<ResponseOf<N>>;
  }

  write<N extends WriteName>(name: N, fields: Fields<N>, given: CollectionWriteOptions): Promise<ResponseOf<N>> {
    const common = this.common(given);
    const request = requestOf(name, Object.assign(fields, common));
    return this.#execute(common.key, request, Effect.Once) as Promise<ResponseOf<N>>;
  }

  /** Returns the fields that all writes have. */
  common(given: CollectionWriteOptions): { key: string; options: Partial<pb.CollectionOptions> } {
    const { ifVersion, idempotencyKey: id, tags } = given;
    const key = this.names.key(this.key);
    const options = {
      ttlSeconds: check.ttlMs(given.ttlMs) / 1000,
      renews: check.flag("renew", given.renew),
      tags: tags && this.names.tags(tags, this.key),
      ifVersion: ifVersion === 0n ? 0n : check.version(ifVersion),
      ifPresent: check.flag("ifPresent", given.ifPresent),
      idempotencyKey: id === undefined ? id : Buffer.from(check.text("idempotencyKey", id, MAX_IDEMPOTENCY_KEY_BYTES)),
    };
    return { key, options };
  }

  /** Returns the request if a node would read it. */
  bounded(request: CollectionRequest): CollectionRequest {
    const limit = Math.max(MAX_REQUEST_BYTES, 2 * this.core.settings.maxValueBytes);
    if (request.part.bytes <= limit) return request;
    throw check.invalid("value", `at most ${limit} bytes for all elements of a request`, request.part.bytes);
  }

  /** Returns the same access to another collection. */
  at(key: string): Access {
    return new Access(this.core, this.names, key, this.scope);
  }

  #execute(key: string, request: CollectionRequest, effect: Effect): Promise<unknown> {
    const result = this.core.router.submit<KeyResult>(key, this.bounded(request), effect, this.scope);
    return result.then(({ collection }) => collection![request.part.name]);
  }
}

/** A handle for one key. It holds no data, and finds the tenant in each call. Another kind of entry is WRONG_KIND. */
export abstract class Collection<T, Item> implements AsyncIterable<Item> {
  /** @internal */
  constructor(
    /** @internal */
    protected readonly core: Core,
    /** @internal */
    protected readonly values: Values<T>,
    readonly key: string,
  ) {}

  /** Returns the number of fields, elements or members. */
  abstract size(options?: CallOptions): Promise<number>;

  /**
   * Reads a page at a time. Each field or member that stays meanwhile comes once, in the order of their names. A list
   * is read by position, so changes at its front make it repeat or skip elements.
   */
  iterate(options: CallOptions = {}): AsyncGenerator<Item, void> {
    return this.#pages(this.core.names(), options);
  }

  [Symbol.asyncIterator](): AsyncGenerator<Item, void> {
    return this.iterate();
  }

  /** @internal Returns the page at a position, which is undefined at first, and the next position unless it is the last. */
  protected abstract page(access: Access, position: any): Promise<[items: Item[], next: unknown]>;

  /** @internal */
  protected call<R>(
    name: string,
    fields: readonly string[],
    options: CallOptions,
    run: (access: Access) => Promise<R>,
  ) {
    const { core } = this;
    return enter(core, name, fields, options, undefined, (scope) =>
      run(new Access(core, core.names(), this.key, scope)),
    );
  }

  /** @internal */
  protected encode(value: T): Buffer {
    return this.values.bounded(this.values.encode(value));
  }

  async *#pages(names: Names, options: CallOptions): AsyncGenerator<Item, void> {
    let position: unknown;
    do {
      const read = (scope: Scope) => this.page(new Access(this.core, names, this.key, scope), position);
      const [items, next] = await enter(this.core, "iterate", FIELDS.call, options, undefined, read);
      yield* items;
      position = next;
    } while (position !== undefined);
  }
}
