// Keyv and cache-manager in the versions that tests/e2e/languages/test_ts_package.py has installed. It ends with an error if a
// time to live means something else than over a store in memory, or if a call loses its tenant.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { inspect } from "node:util";
import { createCache } from "cache-manager";
import { Keyv } from "keyv";
import { Client } from "cacheservice";
import { KeyvStore, protectKeyv } from "cacheservice/keyv";
import { protectWrap } from "cacheservice/nestjs";

const HOUR_MS = 3_600_000;
const TTLS = [undefined, null, 0, -1, NaN, Infinity, "0", "7200000", "soon", 2 * HOUR_MS + 0.5, 2 ** 50, 1e300];

let tenant = "a";
const errors = [];
const tenants = { current: () => tenant, shared: ["plan:"] };
const client = new Client(process.env.CACHE, { timeoutMs: 30_000, tenants, onError: (error) => errors.push(error) });
const keyvOf = (options, given) =>
  new Keyv({ store: new KeyvStore(client, given), namespace: randomUUID(), ...options });
const protectedCache = (options, keyv) => protectWrap(createCache({ ...options, stores: [keyvOf(keyv)] }), options);

/** Tells what the write has left: an error, nothing, or the value and the hours until it expires. */
async function outcome(cache, write) {
  const failure = await write(cache).then(() => undefined, String);
  const [value, expires] = [await cache.get("row"), await cache.ttl("row")];
  return { failure, value, hours: Number.isFinite(expires) && ((expires - Date.now()) / HOUR_MS).toPrecision(1) };
}

const load = async () => "new";
const replacing = (write) => (cache) => cache.set("row", "old", 9 * HOUR_MS).then(() => write(cache));
const writesWith = (...ttl) => ({
  set: replacing((cache) => cache.set("row", "new", ...ttl)),
  mset: replacing((cache) => cache.mset([{ key: "row", value: "new", ...(ttl.length && { ttl: ttl[0] }) }])),
  keyv: replacing((cache) => cache.stores[0].set("row", "new", ...ttl)),
  wrap: (cache) => cache.wrap("row", load, ...ttl),
  wrapWithOptions: (cache) => cache.wrap("row", load, { ...(ttl.length && { ttl: ttl[0] }), refreshThreshold: 1000 }),
  wrapWithFunction: (cache) => cache.wrap("row", load, () => ttl[0]),
});

for (const ttl of TTLS) {
  const places = {
    call: [writesWith(ttl), { ttl: 3 * HOUR_MS }, { ttl: 4 * HOUR_MS }],
    cache: [writesWith(), { ttl }, { ttl: 4 * HOUR_MS }],
    keyv: [writesWith(), {}, { ttl }],
    both: [writesWith(), { ttl }, { ttl }],
  };
  for (const [place, [writes, options, keyv]] of Object.entries(places)) {
    for (const [name, write] of Object.entries(writes)) {
      const expected = await outcome(createCache({ ...options, stores: [new Keyv(keyv)] }), write);
      const actual = await outcome(protectedCache(options, keyv), write);
      assert.deepEqual(actual, expected, inspect({ name, place, ttl, actual, expected }));
    }
  }
}
assert.deepEqual(errors, []);

/** Changes the tenant as soon as the call has begun. */
function as(name, call) {
  tenant = name;
  const result = call();
  tenant = "b";
  return result;
}

const cacheCalls = (cache) => ({
  read: (key) => cache.get(key),
  writes: [(key, value) => cache.set(key, value), (key, value) => cache.mset([{ key, value }])],
  deletions: [(key) => cache.del(key), (key) => cache.mdel([key]), () => cache.clear()],
});
const keyvCalls = (keyv) => ({
  read: (key) => keyv.get(key),
  writes: [(key, value) => keyv.set(key, value), (key, value) => keyv.setMany([{ key, value }])],
  deletions: [(key) => keyv.delete(key), (key) => keyv.deleteMany([key]), () => keyv.clear()],
});

for (const { read, writes, deletions } of [
  cacheCalls(protectedCache({})),
  cacheCalls(protectedCache({ preventStaleWrapWrites: true })),
  keyvCalls(protectedCache({}).stores[0]),
  keyvCalls(protectKeyv(keyvOf({}, { allowTenants: true }))),
]) {
  const rows = () => Promise.all(["a", "b", ""].map((name) => as(name, () => read("row"))));
  for (const write of writes) {
    for (const remove of deletions) {
      for (const name of ["b", "a"]) await as(name, () => write("row", name));
      for (const change of [write, remove])
        await assert.rejects(
          as("", () => change("row", "none")),
          /tenant must be/,
        );
      assert.deepEqual(await rows(), ["a", "b", undefined]);
      await as("a", () => remove("row"));
      assert.deepEqual(await rows(), [undefined, "b", undefined]);
    }
    await as("", () => write("plan:1", "all"));
    assert.equal(await as("a", () => read("plan:1")), "all");
    await as("", () => deletions[0]("plan:1"));
    assert.equal(await as("a", () => read("plan:1")), undefined);
  }
}
await assert.rejects(
  as("", () => protectedCache({ nonBlocking: true }).del("row")),
  /tenant must be/,
);
await assert.rejects(createCache({ stores: [keyvOf()] }).wrap("row", load), /protect/);
await assert.rejects(createCache({ stores: [protectKeyv(keyvOf())] }).wrap("row", load), /protect/);

{
  // Two modules have the same options, and only one has the protection.
  const store = new KeyvStore(client, { prefix: `keyv:${randomUUID()}:` });
  const [first, second] = [1, 2].map(() => createCache({ stores: [new Keyv({ store })] }));
  assert.equal(await protectWrap(first, {}).wrap("row", load), "new");
  await assert.rejects(second.wrap("other", load), /protect/);
}

// A key may begin with the namespace. Only for Keyv 5 with its prefix is that the same key as the rest.
for (const [namespace, key, forOthers] of [
  ["user", "user:plan:1", undefined],
  ["plan", "plan:1", "a"],
]) {
  const keyv = keyvOf({ namespace, useKeyPrefix: false }, { prefix: `keyv:${randomUUID()}:` });
  const cache = protectWrap(createCache({ stores: [keyv] }), {});
  await as("a", () => cache.set(key, "a"));
  assert.equal(await as("b", () => cache.get(key)), forOthers, key);
}

{
  // A listener deletes another tenant's entry.
  const [cache, deletions] = [protectedCache({}), []];
  for (const name of ["a", "c"]) await as(name, () => cache.set("sum", name));
  cache.on("del", () => deletions.push(as("c", () => cache.stores[0].delete("sum"))));
  await as("a", () => cache.del("row"));
  await Promise.all(deletions);
  assert.deepEqual(await Promise.all(["a", "c"].map((name) => as(name, () => cache.get("sum")))), ["a", undefined]);
}
await client.close();
