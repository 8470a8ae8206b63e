// The adapter for the conformance tests. clients/conformance/README.md describes its protocol.

import { AsyncLocalStorage } from "node:async_hooks";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { Metadata, status } from "@grpc/grpc-js";
import { Attempt } from "../src/generated/cacheservice/v1/cache.js";
import { CacheError, Client, protobuf, type ClientOptions, type Lock, type Subscription } from "../src/index.js";

type Message = Record<string, any>;

let cache: Client;
let waitMs: number | undefined;
/** The tenant of each request, which its loader may change. */
const caller = new AsyncLocalStorage<{ tenant?: string }>();
const locks = new Map<string, Lock>();
const subscriptions = new Map<number, Subscription<unknown>>();
const running = new Map<number, AbortController>();
const loaders = new Map<number, (reply: Message) => void>();

function write(message: Message): void {
  process.stdout.write(`${JSON.stringify(message, (_, value) => (typeof value === "bigint" ? `${value}` : value))}\n`);
}

/** Returns an error as Node.js or a library has it. */
function errorOf(name: string, message: string): Error {
  const [outer, cause] = name.split("<");
  if (cause) return Object.assign(errorOf(outer, message), { cause: errorOf(cause, message) });
  const [kind, detail] = name.split(":");
  if (kind === "timeout") return new DOMException(message, "TimeoutError");
  const fields: Message = {
    connection: { code: "ECONNREFUSED", syscall: "connect" },
    no_rows: { name: "PrismaClientKnownRequestError", code: "P2025" },
    sql: { severity: "ERROR", code: detail },
    http: { status: Number(detail) },
    grpc: { code: status[detail as keyof typeof status], details: message, metadata: new Metadata() },
  };
  return Object.assign(new Error(message), fields[kind]);
}

function predicate({ outage_text: outage, answer_text: answer }: Message): ClientOptions["isOutage"] {
  if (!outage && !answer) return undefined;
  return (error) =>
    outage && `${error}`.includes(outage) ? true : answer && `${error}`.includes(answer) ? false : undefined;
}

async function load(id: number, signal: AbortSignal, recentlyChanged: boolean, keys?: string[]): Promise<any> {
  write({ id, event: "load", recently_changed: recentlyChanged, keys });
  signal.addEventListener("abort", () => write({ id, event: "stop" }));
  const reply = await new Promise<Message>((resolve) => loaders.set(id, resolve));
  loaders.delete(id);
  try {
    return await finishLoad(reply, signal);
  } finally {
    if (reply.becomes !== undefined) caller.getStore()!.tenant = reply.becomes;
  }
}

async function finishLoad(reply: Message, signal: AbortSignal): Promise<unknown> {
  const { value, error, nested, read, unencodable } = reply;
  if (error) throw Object.assign(errorOf(reply.error_kind ?? "", error), { reason: "LOADER_ERROR" });
  if (unencodable) return new String("unencodable");
  if (read) return [(await execute({ op: read, key: nested, keys: [nested] }, signal)) ?? null];
  if (!nested) return value;
  if (!reply.hold) return cache.getOrLoad(nested, () => value, { signal });
  return cache.getOrLoad(nested, (stop, context) => load(reply.id, stop, context.recentlyChanged), { signal });
}

/** For each method of a collection that has any, the arguments before its options. */
const POSITIONAL: Record<string, string[]> = {
  set: ["fields"],
  get: ["name"],
  get_many: ["names"],
  push: ["elements"],
  add: ["members", "scores"],
  remove: ["names", "members"],
  incr: ["name", "member", "delta"],
  contains: ["member"],
  contains_many: ["members"],
  random: ["count"],
  union: ["keys"],
  intersection: ["keys"],
  remove_ranks: ["first", "count"],
  entries: ["prefix"],
  scores: ["members"],
  rank: ["member"],
};

function camelCase(name: string): string {
  return name.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
}

async function onCollection({ id, op, key, tenant: _, timeout_ms, ...given }: Message, signal: AbortSignal) {
  const [kind, method] = op.split(".");
  const handle = cache[camelCase(kind) as "hash"](key) as Message;
  for (const name of op === "hash.incr" ? ["if_version", "delta", "initial"] : ["if_version"]) {
    if (name in given) given[name] = BigInt(given[name]);
  }
  if (timeout_ms) given.wait_ms = timeout_ms;
  const named = (POSITIONAL[method] ?? []).filter((name) => name in given);
  const first = named.map((name) => given[name]);
  if (method === "get_or_load") first.push((stop: AbortSignal, it: Message) => load(id, stop, it.recentlyChanged));
  const others = Object.entries(given).filter(([name]) => !named.includes(name));
  const options = { signal, ...Object.fromEntries(others.map(([name, value]) => [camelCase(name), value])) };
  const result = await handle[method === "incr" ? "increment" : camelCase(method)](...first, options);
  if (method === "iterate") return Array.fromAsync(result);
  return result instanceof Map ? Object.fromEntries(result) : result instanceof Set ? [...result] : result;
}

async function execute(request: Message, signal: AbortSignal): Promise<unknown> {
  if (request.op.includes(".")) return onCollection(request, signal);
  const { key } = request;
  const given = {
    signal: request.deadline_ms ? AbortSignal.timeout(request.deadline_ms) : signal,
    background: request.background,
    ttlMs: request.ttl_ms,
    staleMs: request.stale_ms,
    staleIfErrorMs: request.stale_if_error_ms,
    absentTtlMs: request.absent_ttl_ms,
    overMs: request.over_ms,
    tags: request.tags,
    ifAbsent: request.if_absent,
    ifPresent: request.if_present,
    ifVersion: request.if_version && BigInt(request.if_version),
  };
  const options: Message = Object.fromEntries(Object.entries(given).filter(([, value]) => value !== undefined));
  switch (request.op) {
    case "open":
      waitMs = request.wait_ms;
      cache = new Client(request.targets, {
        timeoutMs: request.timeout_ms,
        compressAbove: request.compress_above ?? undefined,
        tls: request.ca_file && { ca: readFileSync(request.ca_file) },
        token: request.token,
        isOutage: predicate(request),
        tenants: request.tenants && { current: () => caller.getStore()?.tenant, shared: request.tenants.shared },
        nearCache: request.near_cache
          ? { prefixes: request.near_cache.prefixes, maxBytes: request.near_cache.max_bytes }
          : (request.near_cache ?? undefined),
      });
      return null;
    case "close":
      return cache.close();
    case "near_cache":
      return cache.nearCacheStats();
    case "get":
      return cache.get(key, options);
    case "set":
      return cache.set(key, request.value, options);
    case "delete":
      return cache.delete(key, options);
    case "touch":
      return cache.touch(key, request.ttl_ms, { signal });
    case "increment":
      return cache.increment(key, BigInt(request.delta), options);
    case "get_many":
      return Object.fromEntries(await cache.getMany(request.keys, options));
    case "set_many":
      return cache.setMany(Object.entries(request.values), options);
    case "delete_many":
      return cache.deleteMany(request.keys, options);
    case "invalidate_tag":
      return cache.invalidateTag(request.tag, options);
    case "invalidate_prefix":
      return cache.invalidatePrefix(request.prefix, options);
    case "invalidate_tenant":
      return cache.invalidateTenant(request.name, options);
    case "rate_limit": {
      const { allowed, remaining } = await cache.rateLimit(key, {
        limit: request.limit,
        periodMs: request.period_ms,
        signal,
      });
      return { allowed, remaining };
    }
    case "lock": {
      const lock = await (request.wait ? cache.lock(key, options) : cache.tryLock(key, options));
      if (lock) locks.set(key, lock);
      return lock?.token;
    }
    case "unlock":
      return locks.get(key)!.release();
    case "lookup": {
      const entry = await cache.getEntry(key);
      return entry ? "hit" : entry === null ? "absent" : "miss";
    }
    case "copy": {
      const view = request.message ? cache.typed<unknown>(protobuf(Attempt)) : cache;
      return void (await view.set(request.to, await view.get(key)));
    }
    case "mistaken_set":
      return cache.set(key, 1, 60_000 as never);
    case "get_or_load":
      options.waitMs = request.wait_ms ?? waitMs;
      if (request.deaf) return cache.getOrLoad(key, () => load(request.id, AbortSignal.any([]), false), options);
      return cache.getOrLoad(key, (stop, { recentlyChanged }) => load(request.id, stop, recentlyChanged), options);
    case "get_or_load_many": {
      const loader = (keys: string[], stop: AbortSignal, it: Message) =>
        load(request.id, stop, it.recentlyChanged, keys);
      return Object.fromEntries(await cache.getOrLoadMany(request.keys, loader, { ...options, waitMs }));
    }
    case "scan":
      return Array.fromAsync(cache.scan(request.prefix, { values: request.values, signal }), (entry) => {
        const { value = null, ttlMs, collection = "" } = entry;
        return { ...entry, value, expires: ttlMs !== null, collection };
      });
    case "publish":
      return cache.publish(request.topic, request.value, options);
    case "subscribe":
      return void subscriptions.set(request.id, await cache.subscribe(request.topic, options));
    case "receive":
      return subscriptions.get(request.subscription)!.receive(options);
    case "unsubscribe":
      return subscriptions.get(request.subscription)!.close();
    case "loaded":
      return loaders.get(request.call)?.(request);
    case "cancel":
      return running.get(request.call)?.abort(new CacheError("cancelled", { reason: "CANCELLED" }));
    default:
      throw new TypeError(`unknown op ${request.op}`);
  }
}

createInterface({ input: process.stdin })
  .on("line", (line) => {
    const request: Message = JSON.parse(line);
    const { id } = request;
    const controller = new AbortController();
    running.set(id, controller);
    caller
      .run({ tenant: request.tenant }, execute, request, controller.signal)
      .then((result) => write({ id, result }))
      .catch((error) => write({ id, error: error.reason ?? error.name, message: error.message }))
      .finally(() => running.delete(id));
  })
  .on("close", () => void cache?.close());
