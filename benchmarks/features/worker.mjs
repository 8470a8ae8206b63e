// The calls of the TypeScript client and of ioredis. workers.py describes the input and the output.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const [folder, GCRA, UNLOCK] = process.argv.slice(2);
const require = createRequire(`${folder}/`);
const { Client, text } = require("./dist/src/index.js");
const { Redis } = require("ioredis");

const TTL = 600;
const ttlMs = TTL * 1000;
const VALUE = "x".repeat(100);
const one = (hasWorked) => (hasWorked ? 1 : 0);

// By feature, our call and that of ioredis. `batch` is the entries of the key, for the features that take them.
const get = async (client, { key }) => (await client.get(key)).length;
const setEx = async (r, { key, value }) => one(await r.set(key, value, "EX", TTL));
const FEATURES = {
  get: [get, get],
  set: [async (c, { key, value }) => one(await c.set(key, value, { ttlMs })), setEx],
  "set, if absent": [
    async (c, { key, value }) => one(await c.set(key, value, { ttlMs, ifAbsent: true })),
    async (r, { key, value }) => one(await r.set(key, value, "EX", TTL, "NX")),
  ],
  delete: [async (c, { key }) => one(await c.delete(key)), (r, { key }) => r.del(key)],
  touch: [async (c, { key }) => one(await c.touch(key, ttlMs)), (r, { key }) => r.expire(key, TTL)],
  incr: [async (c, { key }) => one(await c.increment(key)), async (r, { key }) => one(await r.incr(key))],
  rate_limit: [
    async (c, { key }) => one((await c.rateLimit(key, { limit: 100_000, periodMs: 86_400_000 })).allowed),
    (r, { key }) => r.evalsha(GCRA, 1, key, 100_000, 86_400),
  ],
  lock: [
    async (c, { key }) => one(await (await c.tryLock(key, { ttlMs: 30_000 })).release()),
    async (r, { key }) => {
      const token = crypto.randomUUID();
      return one(await r.set(key, token, "EX", 30, "NX")) && r.evalsha(UNLOCK, 1, key, token);
    },
  ],
  get_or_load: [async (c, { key }) => (await c.getOrLoad(key, async () => "", { ttlMs })).length, get],
  "get_or_load, a miss": [
    async (c, { key, value }) => (await c.getOrLoad(key, async () => value, { ttlMs })).length,
    async (r, input) => one((await r.get(input.key)) === null && (await setEx(r, input))) * input.value.length,
  ],
  get_many: [
    async (c, { keys }) => (await c.getMany(keys)).size,
    async (r, { keys }) => (await r.mget(keys)).filter((value) => value !== null).length,
  ],
  set_many: [
    async (c, { batch }) => (await c.setMany(batch), batch.size),
    async (r, { batch }) => one(await r.mset(batch)) * batch.size,
  ],
  delete_many: [(c, { keys }) => c.deleteMany(keys), (r, { keys }) => r.del(keys)],
  invalidate_tag: [
    (c, { key }) => c.invalidateTag(key),
    async (r, { key }) => (await r.unlink([key].concat(await r.smembers(key)))) - 1,
  ],
  invalidate_prefix: [
    (c, { key }) => c.invalidatePrefix(`${key}:`),
    async (r, { key }) => r.unlink((await r.scanStream({ match: `${key}:*`, count: 1000 }).toArray()).flat()),
  ],
};

const clients = new Map();
const closers = [];

function connect(side, address, callers) {
  if (side === "ours") {
    const client = new Client(address, { timeoutMs: 60_000 });
    closers.push(() => client.close());
    return client.typed(text);
  }
  // Automatic pipelines would slow a lone caller.
  const client = new Redis(`redis://${address}`, { enableAutoPipelining: callers > 1 });
  closers.push(() => client.quit());
  return client;
}

for await (const line of createInterface({ input: process.stdin })) {
  const [feature, side, address, ...numbers] = line.split("\t");
  const [size, keyLength, keyCount, calls, callers] = numbers.map(Number);
  const client = clients.getOrInsertComputed(`${address} ${callers}`, () => connect(side, address, callers));
  const call = FEATURES[feature][side === "ours" ? 0 : 1];
  const value = "x".repeat(size);
  const inputs = Array.from({ length: keyCount }, (_, number) => {
    const key = `user:${String(number).padStart(keyLength - 5, "0")}`;
    const keys = Array.from({ length: feature.endsWith("_many") ? size : 0 }, (_, each) => `${key}:${each}`);
    return { key, value, keys, batch: new Map(keys.map((each) => [each, VALUE])) };
  });
  let items = 0;
  const caller = async (_, first) => {
    for (let number = first; number < calls; number += callers) {
      const done = await call(client, inputs[number % keyCount]);
      items += done;
    }
  };
  const began = performance.now();
  await Promise.all(Array.from({ length: callers }, caller));
  console.log(`${(performance.now() - began) / 1000} ${items}`);
}
await Promise.all(closers.map((close) => close()));
