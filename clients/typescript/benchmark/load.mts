// The callers of `python -m benchmarks near_cache`:
// node load.mjs cacheservice|ioredis ADDRESS get|set CALLERS [BYTES KEYS]
// Each line of input is the length of a turn in seconds, and is answered with that turn's figures in JSON.

import { createInterface } from "node:readline";
import { Redis } from "ioredis";
import { Client, text } from "../src/index.js";

const [system, address, operation, callers, bytes = 100, keys = 1024] = process.argv.slice(2);
const KEYS = Array.from({ length: Number(keys) }, (_, index) => `load:${index}`);
const VALUE = "x".repeat(Number(bytes));

const client =
  system === "ioredis"
    ? new Redis(`redis://${address}`, { enableAutoPipelining: callers !== "1" })
    : new Client(address, { timeoutMs: 10_000 });
const cache: { get(key: string): Promise<unknown>; set(key: string, value: string): Promise<unknown> } =
  client instanceof Client ? client.typed(text) : client;

/** To compare all of a large value would take longer than a local hit. */
const isValue = (value: unknown) => typeof value === "string" && value.length === VALUE.length;

await Promise.all(KEYS.map((key) => cache.set(key, VALUE)));
for await (const line of createInterface({ input: process.stdin })) {
  let calls = 0;
  let isOver = false;
  const caller = async () => {
    while (!isOver) {
      const key = KEYS[calls++ % KEYS.length];
      const hasWorked = operation === "get" ? isValue(await cache.get(key)) : await cache.set(key, VALUE);
      if (!hasWorked) throw new Error(`${operation} ${key} has not worked`);
    }
  };
  const began = performance.now();
  const usage = process.cpuUsage();
  setTimeout(() => (isOver = true), Number(line) * 1000);
  await Promise.all(Array.from({ length: Number(callers) }, caller));
  const cpu = process.cpuUsage(usage);
  console.log(JSON.stringify({ calls, seconds: (performance.now() - began) / 1000, cpu_us: cpu.user + cpu.system }));
}
await (client instanceof Client ? client.close() : client.quit());
