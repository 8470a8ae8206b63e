import { performance } from "node:perf_hooks";
import { sleep } from "./abort.js";
import { Effect, type Scope } from "./call.js";
import { enter, type Core } from "./core.js";
import { UnavailableError, type CacheError } from "./errors.js";
import type * as driver from "./generated/cacheservice/driver/v1/driver.js";
import { ScanRequest } from "./generated/cacheservice/v1/cache.js";
import { FIELDS, type ScanOptions } from "./options.js";
import { overloadPauseMs } from "./status.js";
import type { ScanNames } from "./tenants.js";
import type { Values } from "./values.js";

const PAGE_SIZE = 1000;
/** For which an overloaded node is asked again for one page. */
const PATIENCE_MS = 10_000;

/** An entry in a scan. */
export interface EntryInfo<T> {
  key: string;
  /** Undefined without the option `values`, and for an absence, a collection or an undecodable value. */
  value: T | undefined;
  version: bigint;
  /** Of the value as it was sent, or of a collection in the node's memory. */
  bytes: number;
  /** The remaining time to live; null if the entry never expires, and 0 if it is stale. */
  ttlMs: number | null;
  ageMs: number;
  tags: string[];
  /** Whether it records that the origin has no value. */
  absent: boolean;
  collection: "hash" | "list" | "set" | "sorted_set" | undefined;
  /** The fields, elements or members of a collection. */
  elements: number;
}

export async function* scan<T>(
  core: Core,
  values: Values<T>,
  names: ScanNames,
  options: ScanOptions,
): AsyncGenerator<EntryInfo<T>, void> {
  const request = ScanRequest.create({ prefix: names.prefix, pageSize: PAGE_SIZE, includeValues: options.values });
  for (;;) {
    const page = await enter(core, "scan", FIELDS.scan, options, undefined, (scope) => readPage(core, request, scope));
    for (const entry of page.entries) {
      const key = names.key(entry.key);
      if (key === undefined) continue;
      yield {
        key,
        value: entry.absent || entry.collection ? undefined : values.tryDecode(entry.value),
        version: entry.version,
        bytes: Number(entry.valueBytes),
        ttlMs: Math.ceil(entry.ttlSeconds * 1000) || (entry.expiredSeconds ? 0 : null),
        ageMs: Math.round(entry.ageSeconds * 1000),
        tags: entry.tags.map(names.tag),
        absent: entry.absent,
        collection: (entry.collection || undefined) as EntryInfo<T>["collection"],
        elements: entry.elementCount,
      };
    }
    request.pageToken = page.nextPageToken;
    if (request.pageToken) continue;
    if (!page.unreachable.length) return;
    throw new UnavailableError(`the scan lacks the entries of ${page.unreachable.join(", ")}`);
  }
}

async function readPage({ router }: Core, request: ScanRequest, scope: Scope): Promise<driver.ScanResponse> {
  for (const began = performance.now(); ;) {
    try {
      return await router.unary(request.prefix, Effect.None, scope, (stub, ...rest) => stub.scan(request, ...rest));
    } catch (error) {
      if ((error as CacheError)?.reason !== "OVERLOADED" || performance.now() - began > PATIENCE_MS) throw error;
      await sleep(overloadPauseMs(error as CacheError), scope.signal);
    }
  }
}
