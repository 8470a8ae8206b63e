// Loads many keys with one query. Each key that is no plain hit takes the way of a single load, whose loader only
// joins the next query.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomInt } from "node:crypto";
import { allEnded } from "./abort.js";
import type { LeasedRead, Scope } from "./call.js";
import * as check from "./checks.js";
import type { Core } from "./core.js";
import type { OriginSettings } from "./generated/cacheservice/v1/cluster.js";
import { jobOf } from "./load-job.js";
import { mustWait, withinLoaders, type Job, type LoadContext, type SharedQuery } from "./loads.js";
import type { LoadOptions } from "./options.js";
import { originOf, type Admission } from "./origin.js";
import { namespaceOf } from "./ring.js";
import { clearTimeout, setTimeout } from "./timers.js";
import type { Values } from "./values.js";

/** How long a key that has become due waits for others of its call. It covers the pauses between their polls. */
const GATHER_MS = 150;

/**
 * Loads the values of keys with one query, and leaves out the keys that have none. It returns a Map, other pairs of
 * key and value, or an object. The rules of `Loader` apply, but its result is always discarded after an abort.
 */
export type ManyLoader<T> = (
  keys: string[],
  signal: AbortSignal,
  context: Pick<LoadContext, "recentlyChanged">,
) => check.Pairs<T | null | undefined> | PromiseLike<check.Pairs<T | null | undefined>>;

export async function loadMany<T>(
  core: Core,
  values: Values<T>,
  keys: string[],
  loader: ManyLoader<T>,
  options: LoadOptions,
  scope: Scope,
): Promise<Map<string, T>> {
  const [names, query] = [core.names(), new Query(loader)];
  const jobs = keys.map((key) => {
    const job: Job<T> = jobOf(names, key, (...given) => query.join(key, job, ...given), values, options, scope);
    job.query = query;
    return job;
  });
  await core.loads.readFirst(jobs);
  const found = new Array<T | undefined>(keys.length);
  const missing = new Map<Job<T>, number>();
  jobs.forEach((job, row) => {
    const read = job.first!.read;
    try {
      if (read?.found && !read.lease) return void (found[row] = values.decode(read.data));
    } catch {
      // The ordinary way reports an undecodable value, and replaces it.
    }
    missing.set(job, row);
  });
  if (missing.size) {
    await joinQueued(core, [...missing.keys()]);
    query.expect(missing.keys());
    const load = async ([job, row]: [Job<T>, number]) => {
      found[row] = await core.loads.get(job).finally(() => query.onEnd(job));
    };
    await allEnded(Array.from(missing, load));
  }
  return presentValues(keys, found);
}

/** Pairs keys with their values, and leaves out those that have none. */
export function presentValues<T>(keys: string[], values: (T | undefined)[]): Map<string, T> {
  const present = new Map<string, T>();
  values.forEach((value, row) => value !== undefined && present.set(keys[row], value));
  return present;
}

/** Asks again for the keys that are queued at an origin at which the query has a permit through another key. */
async function joinQueued({ router, loads }: Core, jobs: Job<unknown>[]): Promise<void> {
  const origin = ({ key }: Job<unknown>) => originOf(key, router.cluster.topology);
  const leased = jobs.filter(({ first }) => first!.read?.lease && !first!.read.lease.verify);
  const [namespaces, origins] = [new Set(leased.map(({ key }) => namespaceOf(key))), new Set(leased.map(origin))];
  const join = async (job: Job<unknown>, read: LeasedRead | undefined) => {
    if (!read?.failure || !mustWait(read) || !origins.has(origin(job))) return;
    // Another namespace shares the permit, but has its own max_loads_per_second.
    const lease = { unbraked: true, joinsQuery: namespaces.has(namespaceOf(job.key)) };
    job.first = { read: (await loads.askAgain(job, read, lease).catch(() => undefined)) ?? read };
  };
  await Promise.all(jobs.map((job) => join(job, job.first!.read)));
}

interface Joined<T> extends PromiseWithResolvers<T | null | undefined> {
  /** As the caller has named it. */
  key: string;
  job: Job<T>;
  signal: AbortSignal;
  recentlyChanged: boolean;
}

/** Calls the loader for the keys that are due together. It never waits long for a key that others are loading. */
class Query<T> implements SharedQuery {
  readonly id = randomInt(1, 2 ** 32);
  /** The jobs that have neither ended, nor joined, nor begun to wait. */
  #undecided!: Set<Job<unknown>>;
  #waiting!: Set<Job<unknown>>;
  #joined: Joined<T>[] = [];
  #isFirst = true;
  #gathering?: NodeJS.Timeout;
  #inCallersContext!: ReturnType<typeof AsyncLocalStorage.snapshot>;
  #permits?: Map<string | undefined, { free: () => void; holders: number }>;

  constructor(private readonly loader: ManyLoader<T>) {}

  /** Must be called before the jobs begin. */
  expect(jobs: Iterable<Job<T>>): void {
    [this.#undecided, this.#waiting] = [new Set(jobs), new Set()];
    this.#inCallersContext = AsyncLocalStorage.snapshot();
  }

  /** The loader of one key. */
  join(key: string, job: Job<T>, signal: AbortSignal, { recentlyChanged }: LoadContext) {
    const joined = { key, job, signal, recentlyChanged, ...Promise.withResolvers<T | null | undefined>() };
    job.heed?.();
    this.#joined.push(joined);
    this.onEnd(job);
    return joined.promise;
  }

  onWait(job: Job<unknown>): void {
    this.#waiting.add(job);
    if (this.#undecided.delete(job)) this.#runIfDue();
  }

  onEnd(job: Job<unknown>): void {
    this.#undecided.delete(job);
    this.#waiting.delete(job);
    this.#runIfDue();
  }

  sharePermit(origin: OriginSettings | undefined, admit: () => Admission): Admission {
    const permits = (this.#permits ??= new Map());
    if (!permits.has(origin?.name)) {
      const free = admit();
      if (typeof free === "string") return free;
      permits.set(origin?.name, { free, holders: 0 });
    }
    const permit = permits.get(origin?.name)!;
    permit.holders++;
    return () => {
      if (--permit.holders) return;
      permits.delete(origin?.name);
      permit.free();
    };
  }

  #runIfDue(): void {
    if (this.#undecided.size) return;
    const isDue = this.#isFirst || !this.#waiting.size;
    this.#isFirst = false;
    if (!this.#joined.length) return;
    if (isDue) void this.#run();
    else this.#gathering ??= setTimeout(() => this.#run(), GATHER_MS);
  }

  async #run(): Promise<void> {
    clearTimeout(this.#gathering);
    this.#gathering = undefined;
    const joined = this.#joined.splice(0);
    const [keys, jobs] = [joined.map(({ key }) => key), joined.map(({ job }) => job)];
    const signal = AbortSignal.any(joined.map((each) => each.signal));
    const context = { recentlyChanged: joined.some((each) => each.recentlyChanged) };
    try {
      signal.throwIfAborted();
      const result = await this.#inCallersContext(withinLoaders, jobs, () => this.loader(keys, signal, context));
      signal.throwIfAborted();
      const values = new Map(check.pairs("the loader's result", result as check.Pairs<T>, Infinity));
      for (const { key, resolve } of joined) resolve(values.get(key));
    } catch (error) {
      for (const { reject } of joined) reject(error);
    }
  }
}
