// Usage: node programs.mjs NAME PORT. See test_programs.py.
import { deepStrictEqual as equal, rejects } from "node:assert";
import KeyvRedis from "@keyv/redis";
import { createAdapter, createShardedAdapter } from "@socket.io/redis-adapter";
import { createCache as createDedupe } from "async-cache-dedupe";
import Bottleneck from "bottleneck";
import { createCache } from "cache-manager";
import { RedisStore as SessionStore } from "connect-redis";
import { Redis } from "ioredis";
import Keyv from "keyv";
import { RedisStore as LimitStore } from "rate-limit-redis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import { createClient } from "redis";
import Redlock from "redlock";
import { Server } from "socket.io";

const url = `redis://127.0.0.1:${process.argv[3]}`;
const colocated = `${url}/15`;
const values = [...Array(20).keys()];
const keys = values.map((value) => `key${value}`);
const entries = values.map((value) => ({ key: keys[value], value }));
const missing = keys.map(() => undefined);

const programs = {
  async keyv() {
    const cache = new Keyv(new KeyvRedis(url));
    await cache.set("a", [1], 3_600_000);
    equal(await cache.get("a"), [1]);
    await cache.setMany(entries);
    equal(await cache.getMany(keys), values);
    equal(await cache.hasMany(["a", "none", "key1"]), [true, false, true]);
    await cache.deleteMany(["a", "key1"]);
    equal(await cache.has("a"), false);
    await cache.clear();
    equal(await cache.getMany(keys), missing);
  },

  async cache_manager() {
    const cache = createCache({ stores: [new Keyv(new KeyvRedis(url))] });
    equal([await cache.wrap("a", () => 1), await cache.wrap("a", () => 2)], [1, 1]);
    await cache.mset(entries);
    equal(await cache.mget(keys), values);
    await cache.mdel(["a", "key1"]);
    equal(await cache.wrap("a", () => 3), 3);
    await cache.clear();
    equal(await cache.mget(keys), missing);
  },

  async connect_redis() {
    const store = new SessionStore({ client: await createClient({ url }).connect() });
    const session = { cookie: {}, user: "Ada" };
    await store.set("id", session);
    await store.touch("id", session);
    equal(await store.get("id"), session);
    equal(await store.length(), 1);
    await store.destroy("id");
    equal(await store.length(), 0);
  },

  async rate_limiter_flexible() {
    const limiter = new RateLimiterRedis({ storeClient: new Redis(url), points: 2, duration: 3600 });
    for (const left of [1, 0]) equal((await limiter.consume("user")).remainingPoints, left);
    await rejects(limiter.consume("user"), { consumedPoints: 3 });
    equal((await limiter.get("user")).consumedPoints, 3);
    equal(await limiter.delete("user"), true);
    await limiter.block("user", 3600);
    await rejects(limiter.consume("user"), { remainingPoints: 0 });
  },

  async rate_limit_redis() {
    const client = await createClient({ url }).connect();
    const store = new LimitStore({ sendCommand: (...args) => client.sendCommand(args) });
    await store.init({ windowMs: 3_600_000 });
    for (const hits of [1, 2]) equal((await store.increment("user")).totalHits, hits);
    equal((await store.get("user")).totalHits, 2);
    await store.resetKey("user");
    equal((await store.increment("user")).totalHits, 1);
  },

  async bottleneck() {
    const options = { id: "limiter", datastore: "ioredis", clientOptions: colocated, maxConcurrent: 2, reservoir: 50 };
    const limiters = [new Bottleneck(options), new Bottleneck(options)];
    equal(await Promise.all(values.map((value) => limiters[value % 2].schedule(async () => value))), values);
    equal(await limiters[0].currentReservoir(), 30);
  },

  async redlock() {
    const redlock = new Redlock([new Redis(colocated)], { retryCount: 0 });
    const lock = await redlock.lock(["a", "b"], 3_600_000);
    await rejects(redlock.lock("b", 3_600_000));
    await lock.unlock();
    await redlock.lock("b", 3_600_000);
  },

  async socket_io() {
    for (const create of [createAdapter, createShardedAdapter]) {
      const clients = await Promise.all([0, 1, 2, 3].map(() => createClient({ url }).connect()));
      const [sender, receiver] = [0, 2].map((at) => new Server({ adapter: create(clients[at], clients[at + 1]) }));
      while ((await sender.of("/").adapter.serverCount()) < 2);
      const heard = [];
      receiver.on("number", (value) => heard.push(value));
      for (const value of values) sender.serverSideEmit("number", value);
      await new Promise((resolve) => receiver.on("number", () => heard.length === values.length && resolve()));
      equal(heard, values);
    }
  },

  async async_cache_dedupe() {
    const storage = { type: "redis", options: { client: new Redis(url), invalidation: true } };
    const cache = createDedupe({ ttl: 3600, storage });
    const key = "long".repeat(500);
    let loads = 0;
    cache.define("load", { references: () => ["user:1"] }, async () => ++loads);
    equal([await cache.load(key), await cache.load(key)], [1, 1]);
    await cache.invalidateAll("user:*");
    equal(await cache.load(key), 2);
  },
};

await programs[process.argv[2]]();
process.exit();
