// The TypeScript site of `python -m benchmarks storms`: node storms.mjs HOST:PORT,...|redis://HOST:PORT LISTEN
// benchmarks/demos/storms_applications.py describes its requests.

import { createServer, get } from "node:http";
import { text } from "node:stream/consumers";
import { Redis } from "ioredis";
import { Client } from "../src/index.js";

const [addresses, listen] = process.argv.slice(2);
const cache = addresses.startsWith("redis://")
  ? new Redis(addresses, { commandTimeout: 1000 })
  : new Client(addresses.split(","));

function write(key: string, value: string, ttlMs: number): Promise<unknown> {
  return cache instanceof Client ? cache.set(key, value, { ttlMs }) : cache.set(key, value, "PX", ttlMs);
}

async function serve(url: URL): Promise<unknown> {
  const { key, ttl, deadline, database } = Object.fromEntries(url.searchParams);
  const ttlMs = 1000 * Number(ttl);
  if (url.pathname === "/write") return write(key, "row", ttlMs);
  const signal = AbortSignal.timeout(1000 * Number(deadline));
  const query = (signal: AbortSignal) =>
    new Promise<string>((resolve, reject) =>
      get(database, { signal }, (row) => resolve(text(row))).on("error", reject),
    );
  if (!key) return query(signal);
  if (cache instanceof Client) return cache.getOrLoad(key, query, { ttlMs, signal });
  const cached = await cache.get(key).catch(() => undefined);
  const value = cached ?? (await query(signal));
  if (cached === null) await write(key, value, ttlMs).catch(() => undefined);
  return value;
}

const [host, port] = listen.split(":");
createServer((request, response) =>
  serve(new URL(request.url!, `http://${listen}`)).then(
    () => response.end(),
    () => response.writeHead(503).end(),
  ),
).listen(Number(port), host);
