// The races, bounds and clocks of the near cache, which the scenarios in clients/conformance cannot arrange.

import { randomUUID } from "node:crypto";
import { EventEmitter } from "node:events";
import { setImmediate as nextTurn } from "node:timers/promises";
import { MeterProvider, MetricReader } from "@opentelemetry/sdk-metrics";
import Keyv from "keyv";
import { expect, onTestFinished, test, vi } from "vitest";
import type { Connection } from "../src/connection.js";
import { HoldResponse, type HoldRequest } from "../src/generated/cacheservice/driver/v1/driver.js";
import { GetOutcome } from "../src/generated/cacheservice/v1/cache.js";
import { bytes, Client, text, UndecodableValueError, type ClientOptions } from "../src/index.js";
import { KeyvStore } from "../src/keyv.js";
import { Copy } from "../src/near-cache/copies.js";
import { NearCache } from "../src/near-cache/near-cache.js";
import { REAL_CLOCKS } from "../src/near-cache/time.js";
import { TARGET, timeoutMs } from "./cluster.js";

const LEASE_MS = 100;

/** A near cache of all keys, whose clocks and whose node's messages the test decides. */
async function scripted(maxBytes?: number) {
  const [time, sent] = [{ now: 0, wall: 0 }, [] as HoldRequest[]];
  const call = Object.assign(new EventEmitter(), {
    write: (message: HoldRequest) => sent.push(message),
    end: () => call.emit("end"),
  });
  const connection = { isHealthy: () => true, stub: { hold: () => call } } as unknown as Connection;
  const near = new NearCache(
    { isExact: () => true, primary: () => connection },
    { timeoutMs, nearCache: { prefixes: [""], maxBytes } },
    { now: () => time.now, wall: () => time.wall },
  );
  onTestFinished(() => near.close());
  const receive = (response: Parameters<typeof HoldResponse.create>[0]) =>
    call.emit("data", HoldResponse.create(response));
  /** Grants what the last request has asked for. */
  const grant = (value: Buffer = Buffer.from("1"), keepMs = 0n) => {
    const { requestId, reads } = sent.findLast((each) => each.requestId)!;
    const copies = reads.map(() => ({ result: { get: { outcome: GetOutcome.HIT, value } }, exact: true, keepMs }));
    receive({ requestId, copies, leaseMs: LEASE_MS, exactLeaseMs: LEASE_MS });
  };
  const read = (key: string) => near.read(key, false);
  /** Reads until a request is in flight. Returns the read that waits for it. */
  const ask = async (key: string) => {
    const waiting = read(key) ?? read(key);
    await nextTurn();
    return { waiting };
  };
  const hold = async (key: string, value?: Buffer, keepMs?: bigint) => {
    const { waiting } = await ask(key);
    grant(value, keepMs);
    return waiting;
  };
  await hold("opens the stream");
  return { near, time, sent, call, receive, grant, read, ask, hold };
}

test.each(["now", "wall"] as const)("the clock `%s` alone ends a lease, and a copy", async (clock) => {
  const { time, read, hold, grant, near } = await scripted();
  await hold("lasting");
  await hold("brief", undefined, 100n);
  time[clock] = 0.98 * LEASE_MS;
  const [renewing, ended] = [read("lasting"), read("brief")];
  expect([renewing instanceof Promise, ended, near.stats().copies]).toEqual([true, undefined, 1]);
  await nextTurn();
  grant();
  expect(await renewing).toBeInstanceOf(Copy);
});

test("a lease counts from its request, so a late response brings none", async () => {
  const { time, ask, grant } = await scripted();
  const { waiting } = await ask("key");
  time.now += LEASE_MS;
  grant();
  expect(await waiting).toBeUndefined();
});

test("fake timers do not stop the clocks", () => {
  vi.useFakeTimers({ now: 0 });
  onTestFinished(() => void vi.useRealTimers());
  const before = REAL_CLOCKS.now();
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
  expect(REAL_CLOCKS.now()).toBeGreaterThan(before);
  expect(REAL_CLOCKS.wall()).toBeGreaterThan(Date.now());
});

test("a run of hits lets the event loop read a recall, which is then confirmed", async () => {
  const { time, sent, read, hold, receive } = await scripted();
  await hold("key");
  setImmediate(() => receive({ recall: { number: 1n, keys: ["key"] } }));
  while (await read("key")) time.now += 0.25;
  expect([time.now, sent.at(-1)?.confirmed]).toEqual([1, 1n]);
});

test("a hit renews its lease ahead, once", async () => {
  const { time, sent, read, hold } = await scripted();
  await hold("key");
  const before = sent.length;
  time.now = 0.6 * LEASE_MS;
  for (let turn = 0; turn < 3; turn++) {
    expect(read("key")).toBeInstanceOf(Copy);
    await nextTurn();
  }
  expect(sent.slice(before).map(({ reads }) => reads)).toEqual([[]]);
});

test("a request that the client's write has overtaken brings no copy", async () => {
  const { near, ask, grant } = await scripted();
  const { waiting } = await ask("key");
  near.written("key");
  grant();
  expect([await waiting, near.stats().copies]).toEqual([undefined, 0]);
});

test("a request that the client's invalidation has overtaken brings no lease", async () => {
  const { near, ask, grant } = await scripted();
  const { waiting } = await ask("key");
  near.invalidated();
  grant();
  expect(await waiting).toBeUndefined();
});

test("the end of a stream drops its copies and frees its readers", async () => {
  const { near, call, hold, ask } = await scripted();
  await hold("held");
  const { waiting } = await ask("asked for");
  call.emit("error", { code: 14 });
  expect([await waiting, near.stats()]).toEqual([undefined, { hits: 0, copies: 0, bytes: 0 }]);
});

test("a key whose copy is recalled unused is left alone for 32 reads", async () => {
  const { read, hold, receive } = await scripted();
  await hold("key");
  receive({ recall: { number: 1n, keys: ["key"] } });
  expect(Array.from({ length: 40 }, () => read("key")).findIndex(Boolean)).toBe(32);
});

test("clients share 32 MiB, and the least recently used copy makes room", async () => {
  const [first, second, large] = [await scripted(), await scripted(), Buffer.alloc(10 << 20)];
  for (const key of ["a", "b", "c"]) await first.hold(key, large);
  await first.read("a");
  await second.hold("d", large);
  expect(["a", "b", "c"].filter((key) => first.near.copies.find(key))).toEqual(["a", "c"]);
  expect([second.near.stats().copies, second.read("a")]).toEqual([1, undefined]);
});

test("a decoded string counts towards the size, and is not kept without room", async () => {
  const { near, hold } = await scripted(10_000);
  for (const [length, kept] of [
    [3000, 3000],
    [6000, 0],
  ]) {
    const copy = (await hold(`${length}`, Buffer.alloc(length, "x")))!;
    const before = near.stats().bytes;
    expect([copy.text(), near.stats().bytes - before]).toEqual(["x".repeat(length), kept]);
  }
});

function connect(options: ClientOptions = { nearCache: { prefixes: ["near:"] } }): Client {
  const client = new Client(TARGET, { timeoutMs, ...options });
  onTestFinished(() => client.close());
  return client;
}

/** Repeats a read until a copy has served it. */
async function local<T>(client: Client, read: () => Promise<T>): Promise<T> {
  for (const { hits } = client.nearCacheStats(); ;) {
    const result = await read();
    if (client.nearCacheStats().hits > hits) return result;
  }
}

test.each([undefined, 0])("no caller can change another's copy, with compressAbove %s", async (compressAbove) => {
  const [client, key] = [connect({ compressAbove, nearCache: { prefixes: [""] } }), `near:${randomUUID()}`];
  const stored = { list: ["é".repeat(100)] };
  await client.set(key, stored);
  (await local(client, () => client.get<typeof stored>(key)))!.list.pop();
  for (const codec of [bytes, { ...bytes, decode: (data: Buffer) => data }]) {
    (await local(client, () => client.typed(codec).get(key)))!.fill(0);
  }
  expect(`${await local(client, () => client.typed(bytes).get(key))}`).toBe(JSON.stringify(stored));
  expect(await local(client, () => client.getOrLoad(key, () => ({})))).toEqual(stored);
});

test("a copy changes no error", async () => {
  const [client, key] = [connect({ nearCache: { prefixes: [""] }, onError() {} }), `near:${randomUUID()}`];
  await client.typed(text).set(key, "no JSON");
  await local(client, () => client.typed(text).get(key));
  await expect(client.getMany([key])).rejects.toThrow(UndecodableValueError);
  await expect(client.get(key, { signal: AbortSignal.abort("left") })).rejects.toBe("left");
  expect(await client.getOrLoad(key, () => 1)).toBe(1);
  await local(client, () => client.get(key));
  const closing = client.close();
  expect(client.nearCacheStats().copies).toBe(0);
  await closing;
  await expect(client.get(key)).rejects.toThrow("closed");
});

test("OpenTelemetry gets the sums of all clients, and the hits of closed ones stay", async () => {
  const reader = new (class extends MetricReader {
    protected async onForceFlush() {}
    protected async onShutdown() {}
  })();
  const options = { meterProvider: new MeterProvider({ readers: [reader] }), nearCache: { prefixes: ["near:"] } };
  const [open, closed, key] = [connect(options), connect(options), `near:${randomUUID()}`];
  for (const client of [open, closed]) await local(client, () => client.get(key));
  await closed.close();
  const [{ metrics }] = (await reader.collect()).resourceMetrics.scopeMetrics;
  expect(
    Object.fromEntries(metrics.map(({ descriptor, dataPoints }) => [descriptor.name, dataPoints[0].value])),
  ).toEqual({
    "cacheservice.client.near_cache.hits": 2,
    "cacheservice.client.near_cache.size": open.nearCacheStats().bytes,
  });
});

test("a Keyv store keeps copies of its own keys alone, and sees its own changes", async () => {
  const client = connect({});
  const [near, plain] = [{ nearCache: true } as const, {}].map(
    (options) => new Keyv({ store: new KeyvStore(client, options), namespace: randomUUID() }),
  );
  for (const change of [() => near.delete("key"), () => near.clear()]) {
    await near.set("key", 1);
    expect(await local(client, () => near.get("key"))).toBe(1);
    for (let count = 0; count < 5; count++) await plain.get("key");
    expect(client.nearCacheStats().copies).toBe(1);
    await change();
    expect(await near.get("key")).toBeUndefined();
  }
});

test.each([
  [true, "nearCache must be"],
  [{ prefixes: "user:" }, "prefixes must be"],
  [{ prefixes: [1] }, "prefix must be"],
  [{ maxBytes: 0 }, "maxBytes must be"],
  [{ size: 1 }, "prefixes, maxBytes"],
])("nearCache %j is refused", (nearCache, message) => {
  expect(() => new Client(TARGET, { nearCache: nearCache as never })).toThrow(message);
});
