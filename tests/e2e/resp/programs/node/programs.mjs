// Usage: node programs.mjs NAME PORT. See test_programs.py.
import { deepStrictEqual as equal } from "node:assert";

const url = `redis://127.0.0.1:${process.argv[3]}`;

const programs = {
  async ioredis() {
    const { Redis } = await import("ioredis");
    const client = new Redis(url);
    equal(await client.set("a", "1", "EX", 3600), "OK");
    equal(await client.get("a"), "1");
    equal(await client.incr("b"), 1);
    equal(await client.mget("a", "none", "b"), ["1", null, "1"]);
    equal(await client.expire("b", 3600), 1);
    equal(await client.del("a", "none", "b"), 2);
    equal(await client.quit(), "OK");
  },

  async node_redis() {
    const { createClient } = await import("redis");
    const client = await createClient({ url }).connect();
    equal(await client.set("a", "1", { EX: 3600 }), "OK");
    equal(await client.get("a"), "1");
    equal(await client.incr("b"), 1);
    equal(await client.mGet(["a", "none", "b"]), ["1", null, "1"]);
    equal(await client.expire("b", 3600), 1);
    equal(await client.del(["a", "none", "b"]), 2);
    await client.close();
  },
};

await programs[process.argv[2]]();
