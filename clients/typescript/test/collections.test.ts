// What clients/conformance does not reach in collections, topics and loads of many keys.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomBytes, randomUUID } from "node:crypto";
import { InMemorySpanExporter, SimpleSpanProcessor, TracerProvider } from "@opentelemetry/sdk-trace";
import { expect, onTestFinished, test, vi } from "vitest";
import { FORMS, requestOf, type Name } from "../src/collections/operations.js";
import { CollectionOperation } from "../src/generated/cacheservice/driver/v1/driver.js";
import { TopicServiceClient } from "../src/generated/cacheservice/v1/topics.js";
import { bytes, Client, InvalidArgumentError, text, type ClientOptions } from "../src/index.js";
import { nextTurn } from "../src/timers.js";
import { TARGET, timeoutMs } from "./cluster.js";
import { held } from "./faults.js";

const HOUR_MS = 3_600_000;
const newKey = () => `ts:${randomUUID()}`;

function connect(options: ClientOptions = {}): Client {
  const client = new Client(TARGET, { timeoutMs, ...options });
  onTestFinished(() => client.close());
  return client;
}

test("each operation has the number of its field", () => {
  for (const [name, [field]] of Object.entries(FORMS)) {
    const [tag] = CollectionOperation.encode(requestOf(name as Name, {}).operation.collection!).finish();
    expect(BigInt(field < 16n ? tag >> 3 : 16 + ((tag & 0x7f) >> 3)), name).toBe(field);
  }
});

test.each<[string, (cache: Client, key: string) => Promise<unknown>]>([
  ["elements", (cache, key) => cache.list(key).push("abc" as never)],
  ["elements", (cache, key) => cache.list(key).push(Array(10_001).fill(1))],
  ["value", (cache, key) => cache.list(key).push([undefined])],
  [
    "value",
    (cache, key) =>
      cache
        .typed(bytes)
        .list(key)
        .push(Array(5).fill(Buffer.alloc(7 << 20))),
  ],
  ["options", (cache, key) => cache.list(key).pop(2 as never)],
  ["first", (cache, key) => cache.list(key).range({ first: 0.5 })],
  ["count", (cache, key) => cache.list(key).range({ count: 0 })],
  ["fields", (cache, key) => cache.hash(key).set(["ab"] as never)],
  ["members", (cache, key) => cache.unsortedSet(key).add([7 as never])],
  ["members", (cache, key) => cache.unsortedSet(key).add(["\ud800"])],
  ["score", (cache, key) => cache.sortedSet(key).add({ a: NaN })],
  ["onlyIf", (cache, key) => cache.sortedSet(key).add({ a: 1 }, { onlyIf: "more" as never })],
  ["options", (cache, key) => cache.sortedSet(key).removeScores(undefined as never)],
  ["the loader's result", (cache, key) => cache.getOrLoadMany([key], () => undefined as never)],
])("a mistaken %s is refused, and fails no other call", async (field, call) => {
  const [cache, key] = [connect(), newKey()];
  const [error, size] = await Promise.all([
    call(cache, key).catch((error) => error) as any,
    cache.hash(newKey()).size(),
  ]);
  expect([error, error.metadata.field, size]).toEqual([expect.any(InvalidArgumentError), field, 0]);
});

test("traced calls, which travel in batches, have the results of flat ones", async () => {
  const exporter = new InMemorySpanExporter();
  const tracerProvider = new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] });
  const run = async (cache: Client) => {
    const [hash, list] = [cache.typed(text).hash(newKey()), cache.list(newKey())];
    const calls = [
      () => hash.set({ a: "1", empty: "" }),
      () => hash.set(new Map([["b", "2"]]), { ttlMs: HOUR_MS, renew: true }),
      () => hash.set({ a: "other", c: "3" }, { ifAbsent: true }),
      () => hash.set({ d: "4" }, { ifVersion: 0n }),
      () => hash.increment("a", 2),
      () => list.push([1, 2]),
      () => list.pop(),
    ];
    const results: unknown[] = await Array.fromAsync(calls, async (call) => ({ ...(await call()), version: 0 }));
    for (const name of ["a", "empty", "none"]) results.push(await hash.get(name));
    return [...results, await Array.fromAsync(hash), (await cache.scan(hash.key).next()).value!.ttlMs! > 0];
  };
  expect(await run(connect())).toEqual(await run(connect({ tracerProvider })));
  const names = new Set(exporter.getFinishedSpans().map(({ name }) => name));
  expect([...names]).toEqual(["hash_set", "hash_increment", "list_push", "list_pop", "hash_get", "iterate", "scan"]);
});

test("closing waits until aborted pops are undone in their order, and ends the waits", async () => {
  const [cache, key, aborted] = [connect(), newKey(), new AbortController()];
  await cache.list(key).push([1, 2, 3, 4]);
  const subscription = await cache.subscribe(key);
  const waits = [cache.list(newKey()).pop({ waitMs: HOUR_MS }), subscription.receive()];
  const pops = [1, 2, 1].map((count) => cache.list(key).pop({ count, atFront: true, signal: aborted.signal }));
  const ended = Promise.all([...pops, ...waits].map((call) => call.catch((error) => error.message)));
  aborted.abort(new Error("left"));
  await cache.close();
  expect(await ended).toEqual(["left", "left", "left", "the client is closed", undefined]);
  expect(await connect().list(key).range()).toEqual([1, 2, 3, 4]);
});

test.each(["delete", "invalidateTag"] as const)("an aborted pop does not undo a later %s", async (remove) => {
  const [cache, key, aborted] = [connect(), newKey(), new AbortController()];
  await cache.list(key).push([1], { tags: [key] });
  const pop = cache.list(key).pop({ signal: aborted.signal });
  await nextTurn();
  aborted.abort();
  await Promise.all([pop.catch(() => {}), cache[remove](key)]);
  expect(await cache.list(key).size()).toBe(0);
});

test("a waiting pop ends when its condition fails", async () => {
  const list = connect().list(newKey());
  await list.push([1]);
  expect(await list.pop({ ifVersion: 0n, waitMs: HOUR_MS })).toMatchObject({ done: false, size: 1, elements: [] });
});

test("messages count towards maxPendingBytes", async () => {
  const cache = connect({ maxPendingBytes: 100_000 }).typed(bytes);
  const publish = () => cache.publish(newKey(), randomBytes(60_000)).catch((error) => error.reason);
  expect(await Promise.all([publish(), publish()])).toEqual([0, "OVERLOADED"]);
});

test("undecodable elements are in the pop's error", async () => {
  const [cache, key] = [connect(), newKey()];
  await cache.typed(text).list(key).push(["1", "no JSON"]);
  await expect(cache.list(key).pop({ count: 2 })).rejects.toMatchObject({ elements: [Buffer.from("no JSON")] });
  expect(await cache.list(key).range()).toEqual([1]);
});

test("a subscription closes with its loop or its block", async () => {
  const [cache, topic] = [connect(), newKey()];
  {
    await using _unread = await cache.subscribe(topic);
    const messages = await cache.subscribe(topic);
    expect(await cache.publish(topic, null)).toBe(2);
    for await (const item of messages) {
      expect(item).toEqual({ value: null });
      break;
    }
  }
  await expect.poll(() => cache.publish(topic, 1), { timeout: timeoutMs }).toBe(0);
});

test("a stub for topics takes their own names, also with tenants", async () => {
  const cache = connect({ tenants: { current: () => "acme" } });
  expect(await cache.stub(TopicServiceClient, "news:shop")).toBeInstanceOf(TopicServiceClient);
});

test("a collection that cannot be cached is returned, and reported", async () => {
  const onError = vi.fn();
  const list = connect({ onError }).list(newKey());
  expect(await list.getOrLoad(() => Array(10_001).keys(), { first: -1 })).toEqual([10_000]);
  expect([await list.size(), `${onError.mock.calls}`]).toEqual([0, expect.stringContaining("at most 10000")]);
});

test("a caller that wants a value never gets the bytes of a loaded collection", async () => {
  const [cache, key, query] = [connect(), newKey(), held()];
  const loading = cache.list(key).getOrLoad(query.load as () => Promise<number[]>);
  await query.began;
  const value = cache.typed(bytes).getOrLoad(key, () => Buffer.from("own"));
  const result = value.then(String, (error) => error.reason);
  await cache.get(key); // By now, it waits.
  query.end([1]);
  expect([await loading, await result]).toEqual([[1], expect.stringMatching(/^(own|WRONG_KIND)$/)]);
});

test("a second query loads the keys that another caller has failed to", async () => {
  const [cache, other, query] = [connect(), connect(), held()];
  const [own, ...contested] = [newKey(), newKey(), newKey()];
  const failing = other.getOrLoadMany(contested, () => query.load().then(() => Promise.reject(new Error("down"))));
  await query.began;
  const asked: string[] = [];
  const loaded = cache.getOrLoadMany([own, ...contested], (keys) => {
    asked.push(...keys);
    query.end(undefined);
    return keys.map((key) => [key, 1] as const);
  });
  await expect(failing).rejects.toThrow("down");
  expect([(await loaded).size, asked[0], asked.length]).toEqual([3, own, 3]);
});

test("renewals do not pile up at a slow node, and end with their loader", async () => {
  const [cache, query, resumed] = [connect(), held(), Promise.withResolvers<void>()];
  const { router } = cache["core"];
  const [submit, renewed] = [router.submit.bind(router), [] as string[]];
  const [slow, filling, clock] = [newKey(), newKey(), newKey()];
  const count = (key: string) => renewed.filter((each) => each === key).length;
  vi.spyOn(router, "submit").mockImplementation(async (key, request, ...rest) => {
    if (request.kind === "operation" && request.operation.renew) renewed.push(key);
    if (request.kind === "operation" && key !== clock) await resumed.promise;
    return submit(key, request, ...rest);
  });
  const loads = [cache.getOrLoad(slow, query.load), cache.getOrLoad(filling, () => 1)];
  await query.began;
  loads.push(cache.getOrLoad(clock, query.load));
  await vi.waitUntil(() => count(clock) >= 3, 3 * timeoutMs);
  const counts = [count(slow), count(filling)];
  query.end(1);
  resumed.resolve();
  await Promise.all(loads);
  expect(counts).toEqual([2, 0]);
});

test("a query runs in its caller's context, and may not read any of its keys", async () => {
  const current = new AsyncLocalStorage<string>();
  const [cache, keys] = [connect({ tenants: { current } }), [newKey(), newKey()]];
  const loaded = current.run("acme", () =>
    cache.getOrLoadMany(keys, async () => {
      const reasons = keys.map((key) => cache.getOrLoad(key, () => 1).catch((error) => error.reason));
      return { [keys[0]]: [current.getStore(), ...(await Promise.all(reasons))] };
    }),
  );
  expect(await loaded).toEqual(new Map([[keys[0], ["acme", "RECURSIVE_LOAD", "RECURSIVE_LOAD"]]]));
});
