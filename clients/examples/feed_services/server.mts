// Serves GET /feed and GET /leaderboard. Both take ?count=.
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { Client, InvalidArgumentError } from "cacheservice";

type Post = { id: number; author: string; text: string };

const cache = new Client(process.env.CACHE!.split(","), { timeoutMs: 1000 * Number(process.env.TIMEOUT_SECONDS) });

async function read(path: string, count: number): Promise<unknown[] | undefined> {
  switch (path) {
    case "/feed": {
      // One call returns the newest ids with their posts. An id whose post was invalidated has none.
      const entries = await cache.sortedSet<Post>("feed").entries("post:", { count });
      return entries.flatMap(([, post]) => post ?? []);
    }
    case "/leaderboard":
      return cache.sortedSet("leaderboard").range({ count, highestFirst: true });
  }
}

const server = createServer(async (request, response) => {
  try {
    const url = new URL(request.url!, "http://localhost");
    const found = await read(url.pathname, Number(url.searchParams.get("count") ?? 20));
    response.writeHead(found ? 200 : 404, { "content-type": "application/json" }).end(JSON.stringify(found));
  } catch (error) {
    response.writeHead(error instanceof InvalidArgumentError ? 400 : 503).end(String(error));
  }
});
server.listen(0, "127.0.0.1", () => console.log(`ready 127.0.0.1:${(server.address() as AddressInfo).port}`));
