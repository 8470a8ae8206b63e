import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { createCache } from "cache-manager";
import Keyv from "keyv";
import { assert, expect, onTestFinished, test, vi } from "vitest";
import { Client, text, type ClientOptions } from "../src/index.js";
import { KeyvStore } from "../src/keyv.js";
import { protect, protectWrap, type CacheDefaults } from "../src/nestjs.js";
import { TARGET, timeoutMs } from "./cluster.js";
import { held, refusing } from "./faults.js";

const HOUR_MS = 3_600_000;

/** One instance of a service, with a client of its own. */
function instance(namespace: string, defaults: CacheDefaults = {}, options: ClientOptions = {}, target = TARGET) {
  const client = new Client(target, { timeoutMs, ...options });
  onTestFinished(() => client.close());
  const stores = [new Keyv({ store: new KeyvStore(client), namespace })];
  const stored = (key: string) => `keyv:${namespace}:${key}`;
  return { cache: protectWrap(createCache({ ...defaults, stores }), defaults), client, stored };
}

const unused = () => Promise.reject(new Error("the loader has run"));

test("four instances make one query", async () => {
  const [namespace, query] = [randomUUID(), held()];
  const instances = Array.from({ length: 4 }, () => instance(namespace));
  const calls = instances.flatMap(({ cache }) => [1, 2, 3].map(() => cache.wrap("row", query.load, HOUR_MS)));
  await query.began;
  await Promise.all(instances.map(({ cache }) => cache.get("row"))); // All have missed by now.
  query.end("row");
  expect([await Promise.all(calls), query.load.mock.calls]).toEqual([calls.map(() => "row"), [[]]]);
});

test.each(["del", "clear", "set"] as const)("a slow load does not store the old row after %s", async (change) => {
  const [namespace, query] = [randomUUID(), held()];
  const [reader, writer] = [instance(namespace).cache, instance(namespace).cache];
  const slow = reader.wrap("row", query.load, HOUR_MS);
  await query.began;
  await writer[change]("row", "new");
  const later = reader.wrap("row", () => "new", HOUR_MS);
  query.end("old");
  expect([await slow, await later, await writer.get("row")]).toEqual(["old", "new", "new"]);
});

test.each([[{ data: Buffer.from("é"), list: [":x"] }], [null], [0], [""], [false]])(
  "wrap, get and set share the value %j",
  async (value) => {
    const { cache } = instance(randomUUID());
    await cache.set("set", value);
    expect(await cache.wrap("set", unused)).toEqual(value);
    expect(await cache.wrap("wrapped", () => value)).toBe(value);
    expect([await cache.get("wrapped"), await cache.wrap("wrapped", unused)]).toEqual([value, value]);
  },
);

test("the time to live is the call's, or else the cache's, or else Keyv's", async () => {
  const hours = async ({ cache, client, stored }: ReturnType<typeof instance>, ...ttl: [any?]) => {
    const key = randomUUID();
    await cache.wrap(key, () => 4, ...ttl);
    const [entry, expires] = [await client.getEntry(stored(key)), await cache.ttl(key)];
    const raw = entry && (await cache.wrap(key, unused, { raw: true } as never));
    expect(raw).toEqual(entry && { value: 4, expires });
    return [entry?.ttlMs, expires && expires - Date.now()].map((ms) => ms && Math.round(ms / HOUR_MS));
  };
  const [withDefault, without] = [instance(randomUUID(), { ttl: 2 * HOUR_MS }), instance(randomUUID())];
  without.cache.stores[0].ttl = HOUR_MS;
  expect(await hours(without)).toEqual([1, 1]);
  expect(await hours(withDefault)).toEqual([2, 2]);
  expect(await hours(withDefault, 3 * HOUR_MS)).toEqual([3, 3]);
  expect(await hours(withDefault, { ttl: (value: number) => value * HOUR_MS })).toEqual([4, 4]);
  expect(await hours(withDefault, Infinity)).toEqual([10 * 365 * 24, undefined]);
  expect(await hours(withDefault, 0)).toEqual([undefined, undefined]);
});

test("errors and undefined are not cached, and unusable entries are replaced", async () => {
  const { cache, client, stored } = instance(randomUUID());
  await expect(cache.wrap("failed", () => Promise.reject("own"))).rejects.toBe("own");
  expect(await cache.wrap("missing", () => undefined)).toBeUndefined();
  await cache.set("empty", undefined);
  await client.typed(text).set(stored("foreign"), "no JSON");
  for (const key of ["failed", "missing", "empty", "foreign"]) {
    expect([await cache.wrap(key, () => key), await cache.get(key)]).toEqual([key, key]);
  }
});

test.each(["new", undefined])("below refreshThreshold, one caller loads %s in the background", async (value) => {
  const [namespace, query, refreshed] = [randomUUID(), held(), vi.fn()];
  const caches = [1, 2].map(() => instance(namespace, { ttl: HOUR_MS, refreshThreshold: HOUR_MS }).cache);
  for (const cache of caches) cache.on("refresh", refreshed);
  await caches[0].wrap("row", () => "old");
  for (let more = 3; more; more -= query.load.mock.calls.length && 1) {
    expect(await Promise.all(caches.map((cache) => cache.wrap("row", query.load)))).toEqual(["old", "old"]);
  }
  query.end(value);
  await expect.poll(() => caches[1].get("row"), { timeout: timeoutMs }).toBe(value);
  expect([query.load.mock.calls.length, refreshed.mock.calls]).toEqual([1, [[{ key: "row", value }]]]);
});

test("a refresh whose result must not be kept removes the old row", async () => {
  const { cache } = instance(randomUUID(), { refreshThreshold: HOUR_MS });
  const [ttl, load] = [(row: string) => (row === "old" ? HOUR_MS : -1), vi.fn(() => "new")];
  await cache.wrap("row", () => "old", ttl);
  while (!load.mock.calls.length) await cache.wrap("row", load, ttl);
  await expect.poll(() => cache.get("row"), { timeout: timeoutMs }).toBeUndefined();
});

test("a value that Keyv cannot serialize reaches onError", async () => {
  const messages: string[] = [];
  const { cache } = instance(randomUUID(), {}, { onError: ({ message }) => void messages.push(message) });
  await cache.mset([{ key: "row", value: { toJSON: () => assert.fail("no JSON") } }]);
  expect(messages).toEqual([expect.stringContaining("no JSON")]);
});

test("a call and its refresh keep the tenant for which they began", async () => {
  let tenant = "a";
  const defaults = { ttl: HOUR_MS, refreshThreshold: HOUR_MS };
  const { cache } = instance(randomUUID(), defaults, { tenants: { current: () => tenant } });
  const as = <T>(name: string, call: () => T) => [(tenant = name), call(), (tenant = "b")][1] as T;
  const read = () => Promise.all(["a", "b"].map((name) => as(name, () => cache.get("row"))));
  await as("b", () => cache.set("row", "of b"));
  await as("a", () => cache.wrap("row", () => "of a"));
  expect(await read()).toEqual(["of a", "of b"]);
  const gone = vi.fn(() => undefined);
  while (!gone.mock.calls.length) await as("a", () => cache.wrap("row", gone));
  await expect.poll(read, { timeout: timeoutMs }).toEqual([undefined, "of b"]);
});

test("the old row is not served after a deletion has failed", async () => {
  const { cache, client } = instance(randomUUID());
  await cache.set("row", "old");
  await refusing(client, () => cache.del("row"));
  expect(await cache.wrap("row", () => "new")).toBe("new");
  await cache.disconnect();
  expect(await cache.get("row")).toBeUndefined();
});

test("requests get their rows while the application shuts down", async () => {
  const [{ cache, client }, query] = [instance(randomUUID()), held()];
  const running = cache.wrap("row", query.load);
  await query.began;
  await client.close();
  query.end("first");
  expect([await running, await cache.wrap("row", () => "second")]).toEqual(["first", "second"]);
  expect(query.load).toHaveBeenCalledOnce();
});

test("concurrent calls of wrap never cross tenants, and those without one share nothing", async () => {
  const current = new AsyncLocalStorage<string>();
  const { cache } = instance(randomUUID(), {}, { tenants: { current } });
  const [tenants, queries] = [
    ["a", "b", "", ""],
    [held(), held(), held(), held()],
  ];
  const calls = tenants.map((tenant, row) => current.run(tenant, () => cache.wrap("row", queries[row].load)));
  await Promise.all(queries.map(({ began }) => began));
  queries.forEach((query, row) => query.end(row));
  expect(await Promise.all(calls)).toEqual([0, 1, 2, 3]);
  const again = tenants.map((tenant) => current.run(tenant, () => cache.wrap("row", () => "loaded")));
  expect(await Promise.all(again)).toEqual([0, 1, "loaded", "loaded"]);
});

const VERIFYING = process.env.CACHESERVICE_VERIFYING_TARGET;

test.runIf(VERIFYING)("a verification compares values, and not their times of expiry", async () => {
  const reasons: string[] = [];
  const { cache } = instance(randomUUID(), {}, { onError: ({ reason }) => void reasons.push(reason) }, VERIFYING);
  await cache.set("row", "same", HOUR_MS);
  const [expires, load] = [await cache.ttl("row"), vi.fn(() => "same")];
  while (load.mock.calls.length < 4) await cache.wrap("row", load, 2 * HOUR_MS);
  expect([reasons, await cache.ttl("row")]).toEqual([[], expires]);
  while (!reasons.length) await cache.wrap("row", () => "changed", 2 * HOUR_MS);
  expect([reasons, await cache.get("row")]).toEqual([["STALE_VALUE"], undefined]);
});

test("what cannot be protected is refused", () => {
  const { stores } = instance(randomUUID()).cache;
  for (const others of [[], [new Keyv(), ...stores], [...stores, new Keyv()]]) {
    expect(() => protectWrap(createCache({ stores: others }), {})).toThrow("one KeyvStore");
  }
  expect(() => protectWrap(createCache({ stores }), undefined as never)).toThrow("those of createCache");
  expect(() => protect({ module: class {} })).toThrow("CacheModule.register");
});
