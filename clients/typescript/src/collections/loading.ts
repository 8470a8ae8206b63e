// Loads a collection by the rules of values. Its contents travel as the serialized operation that writes them.

import { performance } from "node:perf_hooks";
import { backoff, sleep } from "../abort.js";
import * as check from "../checks.js";
import { DeadlineExceededError, type CacheError } from "../errors.js";
import { KeyOperation } from "../generated/cacheservice/driver/v1/driver.js";
import { jobOf } from "../load-job.js";
import type { Job, Loader } from "../loads.js";
import { isOutage } from "../status.js";
import { Values } from "../values.js";
import * as wire from "../wire.js";
import type { Access, CollectionLoadOptions } from "./collection.js";
import { requestOf, type Fields, type RequestOf, type WriteName } from "./operations.js";

const MAX_PAUSE_MS = 1000;

/** How one kind is loaded. A loader returns `Contents`, which have items. The caller gets a `Part` of those. */
export interface Loadable<N extends WriteName, Contents, Item, Part> {
  write: N;
  /** Checks the caller's range, and returns undefined if the collection does not exist. */
  read(): Promise<Part | undefined>;
  itemsOf(contents: Contents): Item[];
  encode(items: Item[]): Fields<N>;
  decode(request: RequestOf<N>): Item[];
  narrow(items: Item[]): Part;
}

export async function readOrLoad<N extends WriteName, Contents, Item, Part>(
  access: Access,
  loader: Loader<Contents>,
  options: CollectionLoadOptions,
  kind: Loadable<N, Contents, Item, Part>,
): Promise<Part> {
  const { core, names, key, scope } = access;
  check.loader(loader);
  const load: Loader<Item[]> = async (...given) => {
    const contents = await loader(...given);
    const items = contents === undefined || contents === null ? [] : kind.itemsOf(contents);
    return items.length ? items : undefined;
  };
  const checked = jobOf<Item[]>(names, key, load, undefined!, options, scope);
  for (let round = 0; ; round++) {
    let first: Job<Item[]>["first"];
    try {
      const found = await kind.read();
      if (found !== undefined) return found;
    } catch (error) {
      // Taken for an outage, too large a collection would send every read to the origin.
      if (!isOutage(error) || error.reason.endsWith("_TOO_LARGE")) throw error;
      first = { read: core.loads.bypass(error) };
    }
    const job = { ...checked, ...formOf(access, checked, kind), first, absentTtlSeconds: checked.entry.ttlSeconds };
    // The read has counted the call if it lacks a tenant.
    if (!names.find(key)) job.loader = (signal, context) => (context.bypass({ key }), load(signal, context));
    try {
      return kind.narrow((await core.loads.get(job)) ?? []);
    } catch (error) {
      if (job.failure || (error as CacheError)?.reason !== "WRONG_KIND") throw error;
    }
    // Another caller has stored the collection. It may be gone again by the next read.
    if (!round) continue;
    if (performance.now() > job.began + job.waitMs) {
      throw new DeadlineExceededError(`no collection was loaded within waitMs, ${job.waitMs}`);
    }
    await sleep(backoff(round, MAX_PAUSE_MS), scope.signal);
  }
}

function formOf<N extends WriteName, Item>(
  access: Access,
  { key, entry: { ttlSeconds, tags } }: Job<Item[]>,
  { write, encode, decode }: Loadable<N, never, Item, unknown>,
): Pick<Job<Item[]>, "values" | "collectionFill"> {
  const parse = (data: Buffer) => KeyOperation.decode(data).collection![write] as RequestOf<N>;
  const codec = {
    encode(items: Item[]) {
      const { operation } = access.bounded(requestOf(write, encode(check.elements("the loader's result", items))));
      return wire.encode(KeyOperation, operation);
    },
    decode: (data: Buffer) => decode(parse(data)),
  };
  return {
    values: new Values(codec, { ...access.core.settings, compressAbove: Infinity }),
    collectionFill: (data, leaseToken) =>
      requestOf(write, { ...parse(data), key, options: { ttlSeconds, tags, leaseToken } } as Fields<N>),
  };
}
