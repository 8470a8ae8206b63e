import { EventEmitter } from "node:events";
import { setImmediate as nextTurn } from "node:timers/promises";
import { Metadata } from "@grpc/grpc-js";
import { expect, test, vi } from "vitest";
import { Call, Effect } from "../src/call.js";
import { Connection, type Listener } from "../src/connection.js";
import type { DriverServiceClient } from "../src/generated/cacheservice/driver/v1/driver.js";
import type { Pacer } from "../src/pacer.js";

/** Returns a connection whose node has yet to answer 4 MiB, and a call that waits behind them. */
async function fullConnection(timeoutMs: number) {
  const stream = Object.assign(new EventEmitter(), { write: vi.fn() });
  const stub = { makeBidiStreamRequest: () => stream } as unknown as DriverServiceClient;
  const listener = { onStateChange: vi.fn(), onFailure: vi.fn(), onReturned: vi.fn(), isHeldBack: () => false };
  const pacer = { run: (open: () => void) => open() } as Pacer;
  const connection = new Connection("node:7700", () => stub, listener as unknown as Listener, pacer);
  connection.start();
  stream.emit("metadata", Metadata.fromHttp2Headers({ "cacheservice-clock-ms": "1" }));
  const began = performance.now();
  const write = (bytes: number, ms: number) => {
    const request = { kind: "set", value: Buffer.alloc(bytes), ttlMs: 0, staleMs: 0 } as const;
    return new Call("k", request, Effect.Idempotent, began + ms, undefined, vi.fn(), vi.fn());
  };
  const queued = write(1, timeoutMs);
  connection.send(write(4 << 20, 600_000));
  connection.send(queued);
  await nextTurn();
  expect(stream.write).toHaveBeenCalledOnce();
  const isReturnedAfter = (ms: number) => {
    connection.expire(began + ms, queued.isSettled);
    return listener.onReturned.mock.calls.some(([call]) => call === queued);
  };
  return { queued, isReturnedAfter };
}

test("a queued call is not routed again until its deadline", async () => {
  const { isReturnedAfter } = await fullConnection(5000);
  expect([isReturnedAfter(4999), isReturnedAfter(5001)]).toEqual([false, true]);
});

test("a queued call is routed again once the node is silent", async () => {
  const { isReturnedAfter } = await fullConnection(900_000);
  expect([isReturnedAfter(1), isReturnedAfter(600_000)]).toEqual([false, true]);
});

test("a cancelled call leaves the queue", async () => {
  const { queued, isReturnedAfter } = await fullConnection(900_000);
  queued.isSettled = true;
  expect(isReturnedAfter(1)).toBe(true);
});
