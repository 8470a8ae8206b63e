// The calls of the TypeScript client and of ioredis. workers.py describes the input and the output.

import { on } from "node:events";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const [folder, GCRA, UNLOCK] = process.argv.slice(2);
const require = createRequire(`${folder}/`);
const { Client, text } = require("./dist/src/index.js");
const { Redis } = require("ioredis");

const TTL = 600;
const ttlMs = TTL * 1000;
const VALUE = "x".repeat(100);
const ONE = "member00010";
const FIVE = ["member00000", "member00004", "member00008", "member00012", "member00016"];
const one = (hasWorked) => (hasWorked ? 1 : 0);

// By feature, our call and that of ioredis. `batch` is the entries of the key, for the features that take them.
const get = async (client, { key }) => (await client.get(key)).length;
const setEx = async (r, { key, value }) => one(await r.set(key, value, "EX", TTL));
const present = (values) => values.filter((value) => value !== null).length;
const mget = async (r, { keys }) => present(await r.mget(keys));
const scan = async (r, key) => (await r.scanStream({ match: `${key}:*`, count: 1000 }).toArray()).flat();
const hgetall = async (r, { key }) => Object.keys(await r.hgetall(key)).length;
const smembers = async (r, { key }) => (await r.smembers(key)).length;
const zrange = async (r, key, count) => (await r.zrange(key, "0", `${count - 1}`, "WITHSCORES")).length / 2;
/** The loader of a read that must hit. Its empty result fails the row. */
const unused = () => [];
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
  get_many: [async (c, { keys }) => (await c.getMany(keys)).size, mget],
  get_or_load_many: [async (c, { keys }) => (await c.getOrLoadMany(keys, unused, { ttlMs })).size, mget],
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
    async (r, { key }) => r.unlink(await scan(r, key)),
  ],
  scan: [
    async (c, { key }) => (await Array.fromAsync(c.scan(`${key}:`))).length,
    async (r, { key }) => (await scan(r, key)).length,
  ],
  publish: [ourMessages, theirMessages],
  "hash.set": [
    async (c, { key }) => (await c.hash(key).set({ new: VALUE })).added,
    (r, { key }) => r.hset(key, "new", VALUE),
  ],
  "hash.get": [
    async (c, { key }) => (await c.hash(key).get(ONE)).length,
    async (r, { key }) => (await r.hget(key, ONE)).length,
  ],
  "hash.get_many": [
    async (c, { key }) => (await c.hash(key).getMany(FIVE)).size,
    async (r, { key }) => present(await r.hmget(key, FIVE)),
  ],
  "hash.all": [async (c, { key }) => (await c.hash(key).all()).size, hgetall],
  "hash.get_or_load": [async (c, { key }) => (await c.hash(key).getOrLoad(unused)).size, hgetall],
  "hash.incr": [
    async (c, { key }) => one((await c.hash(key).increment("n")).value),
    async (r, { key }) => one(await r.hincrby(key, "n", 1)),
  ],
  "hash.remove": [async (c, { key }) => (await c.hash(key).remove([ONE])).removed, (r, { key }) => r.hdel(key, ONE)],
  "hash.size": [(c, { key }) => c.hash(key).size(), (r, { key }) => r.hlen(key)],
  "list.push": [
    async (c, { key, size }) => (await c.list(key).push([VALUE])).size - size,
    async (r, { key, size }) => (await r.rpush(key, VALUE)) - size,
  ],
  "list.pop": [
    async (c, { key }) => (await c.list(key).pop()).elements.length,
    async (r, { key }) => one(await r.rpop(key)),
  ],
  "list.range": [
    async (c, { key, size }) => (await c.list(key).range({ count: size / 2 })).length,
    async (r, { key, size }) => (await r.lrange(key, 0, size / 2 - 1)).length,
  ],
  "list.get_or_load": [
    async (c, { key }) => (await c.list(key).getOrLoad(unused, { count: 10 })).length,
    async (r, { key }) => (await r.lrange(key, 0, 9)).length,
  ],
  "list.size": [(c, { key }) => c.list(key).size(), (r, { key }) => r.llen(key)],
  "unsorted_set.add": [
    async (c, { key }) => (await c.unsortedSet(key).add(["new"])).added,
    (r, { key }) => r.sadd(key, "new"),
  ],
  "unsorted_set.remove": [
    async (c, { key }) => (await c.unsortedSet(key).remove([ONE])).removed,
    (r, { key }) => r.srem(key, ONE),
  ],
  "unsorted_set.contains": [
    async (c, { key }) => one(await c.unsortedSet(key).contains(ONE)),
    (r, { key }) => r.sismember(key, ONE),
  ],
  "unsorted_set.contains_many": [
    async (c, { key }) => (await c.unsortedSet(key).containsMany(FIVE)).size,
    async (r, { key }) => (await r.smismember(key, FIVE)).filter(Boolean).length,
  ],
  "unsorted_set.members": [async (c, { key }) => (await c.unsortedSet(key).members()).size, smembers],
  "unsorted_set.get_or_load": [async (c, { key }) => (await c.unsortedSet(key).getOrLoad(unused)).size, smembers],
  "unsorted_set.random": [
    async (c, { key }) => (await c.unsortedSet(key).random()).length,
    async (r, { key }) => (await r.srandmember(key, 1)).length,
  ],
  "unsorted_set.union": [
    async (c, { key, twin }) => (await c.unsortedSet(key).union([twin])).size,
    async (r, { key, twin }) => (await r.sunion(key, twin)).length,
  ],
  "unsorted_set.intersection": [
    async (c, { key, twin }) => (await c.unsortedSet(key).intersection([twin])).size,
    async (r, { key, twin }) => (await r.sinter(key, twin)).length,
  ],
  "unsorted_set.size": [(c, { key }) => c.unsortedSet(key).size(), (r, { key }) => r.scard(key)],
  "sorted_set.add": [
    async (c, { key }) => (await c.sortedSet(key).add({ new: 9.5 })).added,
    (r, { key }) => r.zadd(key, 9.5, "new"),
  ],
  "sorted_set.incr": [
    async (c, { key }) => one((await c.sortedSet(key).increment(ONE)).value > 10),
    async (r, { key }) => one((await r.zincrby(key, 1, ONE)) > 10),
  ],
  "sorted_set.remove": [
    async (c, { key }) => (await c.sortedSet(key).remove([ONE])).removed,
    (r, { key }) => r.zrem(key, ONE),
  ],
  "sorted_set.remove_ranks": [
    async (c, { key }) => (await c.sortedSet(key).removeRanks(0, 5)).removed,
    (r, { key }) => r.zremrangebyrank(key, 0, 4),
  ],
  "sorted_set.remove_scores": [
    async (c, { key }) => (await c.sortedSet(key).removeScores({ low: 0, high: 4 })).removed,
    (r, { key }) => r.zremrangebyscore(key, 0, 4),
  ],
  "sorted_set.range": [
    async (c, { key, size }) => (await c.sortedSet(key).range({ count: size / 2 })).length,
    (r, { key, size }) => zrange(r, key, size / 2),
  ],
  "sorted_set.range_by_score": [
    async (c, { key }) => (await c.sortedSet(key).rangeByScore({ low: 5, high: 14 })).length,
    async (r, { key }) => (await r.zrangebyscore(key, 5, 14, "WITHSCORES")).length / 2,
  ],
  "sorted_set.entries": [
    async (c, { key }) => (await c.sortedSet(key).entries(key, { count: 10 })).filter(([, post]) => post).length,
    async (r, { key }) => present(await r.mget((await r.zrevrange(key, 0, 9)).map((id) => key + id))),
  ],
  "sorted_set.get_or_load": [
    async (c, { key }) => (await c.sortedSet(key).getOrLoad(unused, { count: 10 })).length,
    (r, { key }) => zrange(r, key, 10),
  ],
  "sorted_set.scores": [
    async (c, { key }) => (await c.sortedSet(key).scores([ONE])).size,
    async (r, { key }) => one(await r.zscore(key, ONE)),
  ],
  "sorted_set.rank": [
    async (c, { key }) => one((await c.sortedSet(key).rank(ONE)) === 10),
    async (r, { key }) => one((await r.zrank(key, ONE)) === 10),
  ],
  "sorted_set.count": [
    (c, { key }) => c.sortedSet(key).count({ low: 5, high: 14 }),
    (r, { key }) => r.zcount(key, 5, 14),
  ],
  "sorted_set.size": [(c, { key }) => c.sortedSet(key).size(), (r, { key }) => r.zcard(key)],
};

async function ourMessages(client, { key, size }) {
  await using messages = await client.subscribe(key);
  let received = 0;
  for (let sent = 0; sent < size; sent++)
    received += one((await client.publish(key, VALUE)) && (await messages.receive()).value);
  return received;
}

/** A connection that has subscribed cannot publish, so each client keeps a second one. */
const subscribers = new Map();

async function theirMessages(client, { key, size }) {
  const subscriber = subscribers.getOrInsertComputed(client, () => client.duplicate());
  await subscriber.subscribe(key);
  const messages = on(subscriber, "message");
  let received = 0;
  for (let sent = 0; sent < size; sent++)
    received += one((await client.publish(key, VALUE)) && (await messages.next()).value);
  await Promise.all([messages.return(), subscriber.unsubscribe(key)]);
  return received;
}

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
    const keys = Array.from({ length: /^\w+_many$/.test(feature) ? size : 0 }, (_, each) => `${key}:${each}`);
    return { key, twin: `{${key}}:twin`, size, value, keys, batch: new Map(keys.map((each) => [each, VALUE])) };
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
for (const subscriber of subscribers.values()) subscriber.disconnect();
await Promise.all(closers.map((close) => close()));
