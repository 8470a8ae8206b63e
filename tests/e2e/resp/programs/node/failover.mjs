// Usage: node failover.mjs HOST PORT... See test_failover.py.
import assert from "node:assert";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import { createCluster, createSentinel } from "redis";

const [host, ...ports] = process.argv.slice(2);
const nodes = ports.map((port) => ({ host, port: Number(port) }));
const password = "secret";

async function work(name, client) {
  client.on("error", () => {});
  if (name.startsWith("node-redis")) await client.connect();
  if (name === "node-redis/cluster") assert.equal((await client.keys("counted:*")).length, 50);
  for (let count = 0; ; count++) {
    try {
      await client.set(name, `${count}`);
      console.log(name, (await client.get(name)) === `${count}` ? "ok" : "wrong");
    } catch (error) {
      console.log(name, "failed", `${error}`);
    }
    await sleep(100);
  }
}

work("ioredis/cluster", new Redis.Cluster(nodes, { redisOptions: { password } }));
work("ioredis/sentinel", new Redis({ sentinels: [...nodes], name: "orders", password }));
work("node-redis/cluster", createCluster({ rootNodes: nodes.map((socket) => ({ socket })), defaults: { password } }));
work("node-redis/sentinel", createSentinel({ sentinelRootNodes: [...nodes], name: "orders", nodeClientOptions: { password } }));
