// What the methods of the client, its collections and its topics share.

import type { Tracer } from "@opentelemetry/api";
import { Effect, type Scope } from "./call.js";
import * as check from "./checks.js";
import type { Pops } from "./collections/pops.js";
import { isInLoader, type Loads } from "./loads.js";
import type { CallOptions } from "./options.js";
import type { Router } from "./router.js";
import type { Names } from "./tenants.js";
import { traced } from "./tracing.js";
import { UncachedReason } from "./uncached.js";
import type { Values, ValueSettings } from "./values.js";

/** The parts that a client shares with its typed views. */
export interface Core {
  router: Router;
  loads: Loads;
  pops: Pops;
  tracer: Tracer;
  settings: ValueSettings;
  closed: AbortSignal;
  /** Returns the names of the current tenant. Everything behind a method's first lines sees only stored names. */
  names(): Names;
  hasTenants: boolean;
}

/** Runs a public method in a span, if its options have only these fields. It never throws. */
export function enter<R>(
  core: Core,
  name: string,
  fields: readonly string[],
  options: CallOptions,
  surplus: [] | undefined,
  run: (scope: Scope) => Promise<R>,
): Promise<R> {
  try {
    check.options(options, fields, surplus);
    return traced(core.tracer, name, check.signal(options.signal), run);
  } catch (error) {
    return Promise.reject(error);
  }
}

/** Returns the stored key of a read, or undefined if it misses for lack of a tenant. */
export function findKey({ router }: Core, names: Names, key: string): string | undefined {
  const stored = names.find(key);
  if (!stored) router.uncached.add(key, UncachedReason.NO_TENANT);
  return stored;
}

/** Reads the result of `findKey`, from the near cache or from a node. */
export function readValue<T>(
  { router }: Core,
  values: Values<T>,
  key: string | undefined,
  scope: Scope,
): Promise<T | undefined> {
  if (!key) return Promise.resolve(undefined);
  const inLoader = isInLoader();
  const found = inLoader ? undefined : router.nearCache.read(key, false, scope.signal);
  if (!found) return readFromNode(router, values, key, inLoader, scope);
  if (found instanceof Promise) {
    return found.then((copy) => (copy ? values.decodeKept(copy) : readFromNode(router, values, key, false, scope)));
  }
  try {
    return Promise.resolve(values.decodeKept(found));
  } catch (error) {
    return Promise.reject(error);
  }
}

function readFromNode<T>(router: Router, values: Values<T>, key: string, inLoader: boolean, scope: Scope) {
  return router.submit<Buffer | undefined>(key, { kind: "get", inLoader }, Effect.None, scope).then(values.decode);
}
