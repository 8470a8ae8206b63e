import { performance } from "node:perf_hooks";
import * as check from "../checks.js";
import { OutcomeUnknownError, UndecodableElementsError } from "../errors.js";
import type { ListPopResponse } from "../generated/cacheservice/driver/v1/driver.js";
import { CollectionOutcome } from "../generated/cacheservice/v1/collections.js";
import type { Loader } from "../loads.js";
import { FIELDS, type CallOptions } from "../options.js";
import {
  Collection,
  LOAD,
  PAGE_SIZE,
  WRITE,
  writeOf,
  type Access,
  type CollectionLoadOptions,
  type CollectionWrite,
  type CollectionWriteOptions,
} from "./collection.js";
import { readOrLoad } from "./loading.js";

export interface PushOptions extends CollectionWriteOptions {
  atFront?: boolean;
  /** Then trims the list to this length, from the other end. */
  keepNewest?: number;
}

export interface PopOptions extends CollectionWriteOptions {
  /** 1 to 10,000; by default 1. */
  count?: number;
  atFront?: boolean;
  /** How long to wait for an element: up to a day, by default not at all. Callers are served in their order. */
  waitMs?: number;
}

export interface ListRangeOptions extends CallOptions {
  /** The first position; by default 0. That of the last element is -1. */
  first?: number;
  /** 1 to 10,000; by default all. Beyond 100,000 that rejects with COLLECTION_TOO_LARGE; iterate instead. */
  count?: number;
}

export interface Popped<T> extends CollectionWrite {
  /** In the order in which they were removed. */
  elements: T[];
}

const PUSH = [...WRITE, "atFront", "keepNewest"];
const POP = [...WRITE, "count", "atFront", "waitMs"];
const RANGE = ["signal", "first", "count"];
const LOAD_RANGE = [...LOAD, "first", "count"];
const LAST_POSITION = 2 ** 31 - 1;

/** An ordered list of values, such as recent items or a simple queue. */
export class List<T> extends Collection<T, T> {
  /** Adds elements one by one at the end, or at the front. */
  push(elements: Iterable<T>, options: PushOptions = {}): Promise<CollectionWrite> {
    return this.call("list_push", PUSH, options, (access) => {
      const request = {
        elements: this.#encode(check.elements("elements", elements)),
        atFront: check.flag("atFront", options.atFront),
        keepNewest: check.uint32("keepNewest", options.keepNewest ?? 0),
      };
      return access.write("listPush", request, options).then(writeOf);
    });
  }

  /**
   * Removes elements from the end, or from the front: at most 1 MiB, or one larger element.
   *
   * No element is lost. After an abort, they are pushed back before the client's next call for this key. If no node
   * can tell the result in time, it rejects with an OutcomeUnknownError, and pushes them back when one can. Elements
   * that cannot be decoded leave the list in an UndecodableElementsError, and the others are pushed back.
   */
  pop(options: PopOptions = {}): Promise<Popped<T>> {
    return this.call("list_pop", POP, options, async (access) => {
      const [count, atFront] = [check.count(options.count ?? 1), check.flag("atFront", options.atFront)];
      const request = { ...access.common(options), count, atFront };
      const [{ pops }, waitMs] = [this.core, check.duration("waitMs", options.waitMs, 0, check.DAY_MS)];
      const began = performance.now();
      const wait = { began, until: began + waitMs };
      // A duplicate need not wait for its error.
      for (let isDue = !waitMs || options.idempotencyKey !== undefined; ; isDue = false) {
        // At the end of the wait, a last pop finds the list's state.
        if (!isDue) await pops.awaitTurn(request.key, wait, access.scope);
        const popped = await pops.take(request, wait, access.scope, (response) => this.#read(response));
        if (popped.elements.length || !popped.done || performance.now() >= wait.until) return popped;
      }
    });
  }

  /** Returns the elements as they are at one moment. */
  range(options: ListRangeOptions = {}): Promise<T[]> {
    return this.call("list_range", RANGE, options, async (access) => (await this.#range(access, options)) ?? []);
  }

  /** Like `range`. On a miss, one caller in all processes loads the whole list, of up to 10,000 elements. */
  getOrLoad(loader: Loader<Iterable<T>>, options: ListRangeOptions & CollectionLoadOptions = {}): Promise<T[]> {
    return this.call("get_or_load", LOAD_RANGE, options, (access) =>
      readOrLoad(access, loader, options, {
        write: "listPush",
        read: () => this.#range(access, options),
        itemsOf: (contents) => check.elements("the loader's result", contents, Infinity),
        encode: (elements) => ({ elements: this.#encode(elements) }),
        decode: ({ elements }) => this.#decode(elements),
        narrow: (elements) => elements.slice(options.first).slice(0, options.count),
      }),
    );
  }

  size(options: CallOptions = {}): Promise<number> {
    return this.call("list_range", FIELDS.call, options, async (access) => {
      return (await access.read("listRange", { first: LAST_POSITION, count: 1 })).size;
    });
  }

  /** @internal */
  protected async page(access: Access, first = 0): Promise<[T[], unknown]> {
    const { elements, hasMore } = await access.read("listRange", { first, count: PAGE_SIZE });
    return [this.#decode(elements), hasMore ? first + elements.length : undefined];
  }

  async #range(access: Access, { first = 0, count }: ListRangeOptions): Promise<T[] | undefined> {
    check.integer("first", first, -LAST_POSITION, LAST_POSITION);
    const { elements, size } = await access.read("listRange", { first, count: check.count(count), unlimited: true });
    return size ? this.#decode(elements) : undefined;
  }

  /** If it throws, it leaves the elements to push back in the response. */
  #read(response: ListPopResponse): Popped<T> {
    if (response.state!.outcome === CollectionOutcome.ALREADY_DONE) {
      throw new OutcomeUnknownError("an earlier pop with this idempotencyKey has got the elements");
    }
    const [elements, undecodable]: [T[], Buffer[]] = [[], []];
    let cause: unknown;
    response.elements = response.elements.filter((data) => {
      try {
        return elements.push(this.values.decode(data)!);
      } catch (error) {
        cause ??= error;
        undecodable.push(data);
      }
    });
    if (undecodable.length) throw new UndecodableElementsError(undecodable, cause);
    return Object.assign(writeOf(response), { elements });
  }

  #encode(elements: T[]): Buffer[] {
    return elements.map((element) => this.encode(element));
  }

  #decode(elements: Buffer[]): T[] {
    return elements.map(this.values.decode) as T[];
  }
}
