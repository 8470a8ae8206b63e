// What the services on Express and Next.js share, for `python -m benchmarks frameworks`.
const { setTimeout } = require("node:timers/promises");
const { Client } = require("cacheservice");

let cache; // Not at import: `next build` imports the routes.

exports.user = (id) => {
  cache ??= new Client(process.env.CACHE);
  const query = (signal) => setTimeout(20, `user ${id}`, { signal });
  return cache.getOrLoad(`user:${id}`, query, { ttlMs: 1000, staleMs: 1000, signal: AbortSignal.timeout(500) });
};
