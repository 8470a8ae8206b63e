import { randomUUID } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import { TracerProvider } from "@opentelemetry/sdk-trace";
import { expect, onTestFinished, test, vi } from "vitest";
import { Batch } from "../src/batch.js";
import { Call, Effect, type Request } from "../src/call.js";
import * as driver from "../src/generated/cacheservice/driver/v1/driver.js";
import * as pb from "../src/generated/cacheservice/v1/cache.js";
import { Client, type ClientOptions } from "../src/index.js";
import { TARGET, timeoutMs } from "./cluster.js";

const HOUR_MS = 3_600_000;
const hours = (ms = 0) => Math.round(ms / HOUR_MS);

/** Makes calls of all kinds, one at a time, and returns their results. */
async function run(options: ClientOptions): Promise<unknown[]> {
  const [cache, key] = [new Client(TARGET, { timeoutMs, ...options }), `ts:${randomUUID()}`];
  onTestFinished(() => cache.close());
  const set = async (value: string, options = {}) => {
    const version = await cache.set(key, value, options);
    const entry = await cache.getEntry(key);
    return [entry?.value, entry?.version === version, hours(entry?.ttlMs ?? 0)];
  };
  const take = async () => {
    const taken = await cache.rateLimit(`${key}:bucket`, { limit: 1, periodMs: HOUR_MS, burst: 5, cost: 3 });
    return [taken.allowed, taken.remaining, hours(taken.retryAfterMs), hours(taken.resetAfterMs)];
  };
  return [
    await cache.get(key),
    await cache.touch(key, HOUR_MS),
    await set("a", { ttlMs: HOUR_MS, staleMs: 5 * HOUR_MS }),
    await cache.get(key),
    await cache.touch(key, 2 * HOUR_MS),
    await set("b", { ifAbsent: true }),
    await cache.delete(key, { ifVersion: 1n }),
    await cache.delete(key),
    await cache.delete(key),
    await set("c", { ifAbsent: true, ttlMs: 3 * HOUR_MS, staleMs: HOUR_MS }),
    await cache.getOrLoad(key, () => "unused"),
    await cache.increment(key).catch((error) => error.reason),
    await set("d".repeat(40_000)),
    await cache.get(key),
    await cache.delete(key),
    await set("e", { ifAbsent: true, tags: [key] }),
    await cache.invalidateTag(key),
    await cache.increment(key, -5, { initial: 2, ttlMs: HOUR_MS }),
    await set("f", { ifAbsent: true }),
    await take(),
    await take(),
    await cache.getOrLoad(`${key}:load`, () => "g"),
    await cache.get(`${key}:load`),
  ];
}

test("lone calls are flat, and have the results of batches", async () => {
  const encode = vi.spyOn(driver.FlatRequest, "encode");
  onTestFinished(() => encode.mockRestore());
  const inBatches = await run({ tracerProvider: new TracerProvider() }); // A trace needs a batch.
  expect(encode).not.toHaveBeenCalled();
  expect(await run({})).toEqual(inBatches);
  const kinds = new Set(encode.mock.calls.map(([request]) => driver.FlatKind[request.kind!]));
  expect([...kinds].sort().join(" ")).toBe(
    "DELETE GET GET_OR_LEASE INCREMENT KEY_RPC RATE_LIMIT SET SET_IF_ABSENT TOUCH",
  );
});

function lone(operation: driver.KeyOperation): Call[] {
  return [new Call("k", { kind: "operation", operation }, Effect.Once, 1000, undefined, vi.fn(), vi.fn())];
}

const deletion = () => new Call("k", { kind: "delete" }, Effect.Idempotent, 1000, undefined, vi.fn(), vi.fn());

test("a flat request has every field, and its retry is a batch with the same request id", () => {
  const calls = [deletion()];
  const flat = new Batch(calls, 0).flatRequest(1n, 1)!;
  expect(driver.FlatRequest.encode(flat).finish()).toHaveLength(75);
  const retry = new Batch(calls, 1);
  expect(retry.flatRequest(2n, 1)).toBeUndefined();
  expect(retry.request(2n, 1).operations?.operations[0].delete?.attempt?.requestId).toBe(flat.requestId);
});

test("a lock keeps its exact time to live", () => {
  const set = driver.SetRequest.create({ key: "k", ifAbsent: true, exactTtl: true });
  const flat = new Batch(lone({ set }), 0).flatRequest(1n, 1)!;
  expect(driver.SetRequest.decode(flat.value!).exactTtl).toBe(true);
});

const REQUESTS = {
  get: driver.GetRequest.create(),
  set: driver.SetRequest.create({ ifAbsent: true }),
  delete: driver.DeleteRequest.create(),
  touch: pb.TouchRequest.create(),
  increment: pb.IncrementRequest.create(),
  rateLimit: pb.RateLimitRequest.create(),
  release: driver.ReleaseLeaseRequest.create(),
} satisfies Required<Omit<driver.KeyOperation, "renew" | "revoke" | "collection">>;

/** Values for the fields that have no default. */
const GIVEN: Record<string, unknown> = {
  ...{ ifPresent: true, ifVersion: 2n, knownVersion: 2n, burst: 2, cost: 2, expiresByDefault: true },
  ...{
    lease: driver.LeaseOptions.create(),
    upload: driver.Upload.create(),
    verification: driver.Verification.create(),
    uncached: driver.UncachedReport.create(),
  },
};

function otherThan(name: string, value: unknown): unknown {
  if (Buffer.isBuffer(value)) return Buffer.from("x");
  if (Array.isArray(value)) return ["x"];
  const byType: Record<string, unknown> = { boolean: !value, number: 2, bigint: 2n, string: "x" };
  return byType[typeof value] ?? GIVEN[name] ?? expect.fail(`give the test a value for ${name}`);
}

/** Returns the fields whose change leaves the message of `rows` equal calls as it is. */
function unsent(fields: object, requestOf: (fields: any) => Request, rows: number): string[] {
  const sent = (fields: object) => {
    const call = () => new Call("k", requestOf(fields), Effect.Once, 1000, undefined, vi.fn(), vi.fn());
    const batch = new Batch(Array.from({ length: rows }, call), 0);
    const flat = batch.flatRequest(1n, 1);
    return { ...(flat ?? batch.request(1n, 1)), requestId: 0, attempt: 0, timeoutMs: 0 };
  };
  expect(sent(fields)).toEqual(sent(fields));
  return Object.entries(fields)
    .filter(([name]) => !["kind", "key", "attempt"].includes(name)) // These belong to the call.
    .filter(([name, value]) => isDeepStrictEqual(sent({ ...fields, [name]: otherThan(name, value) }), sent(fields)))
    .map(([name]) => name);
}

test.each(Object.entries(REQUESTS))("a lone %s sends each field of its request", (name, request) => {
  expect(unsent(request, (fields) => ({ kind: "operation", operation: { [name]: fields } }), 1)).toEqual([]);
});

test("a plain write sends each field, alone and in columns", () => {
  const set: Required<Request & { kind: "set" }> = { kind: "set", value: Buffer.alloc(0), ttlMs: 0, staleMs: 0 };
  for (const rows of [1, 2]) expect(unsent(set, (fields) => fields, rows)).toEqual([]);
});

test("the retry of each write has its request id", () => {
  for (const [name, request] of Object.entries(structuredClone(REQUESTS))) {
    const calls = lone({ [name]: request });
    const first = new Batch(calls, 0).request(1n, 1);
    new Batch(calls, 1).request(2n, 1);
    if ("attempt" in request) expect(request.attempt?.requestId, name).toBe(first.attempt!.requestId);
  }
});

test("a flat response fills each field of a result that the client uses", () => {
  const flat = { outcome: 1, version: 1n, first: 1n, second: 1n, third: 1n };
  const empty = (["set", "touch", "increment", "rateLimit"] as const).flatMap((name) => {
    const batch = new Batch(lone({ [name]: REQUESTS[name] }), 0);
    batch.flatRequest(1n, 1);
    const [result] = batch.results(driver.ExchangeResponse.create({ flat })) as driver.KeyResult[];
    const fields = Object.entries(result[name]!).filter(([, value]) => !value || value.length === 0);
    return fields.map(([field]) => field);
  });
  expect(new Set(empty)).toEqual(new Set(["notFound", "reason"]));
});

test("a flat miss has its lease, which the client can release if its caller has left", () => {
  const batch = new Batch([new Call("k", { kind: "lease" }, Effect.None, 1000, undefined, vi.fn(), vi.fn())], 0);
  expect(batch.flatRequest(1n, 1)?.first).toBe(1n);
  const token = Buffer.from("token");
  const flat = { outcome: pb.GetOutcome.MISS, value: token, version: 7n, first: 900n, second: 1n };
  const miss = driver.ExchangeResponse.create({ flat });
  const lease = { token, leaseMs: 900, recentlyChanged: true };
  expect(batch.results(miss)).toEqual([{ found: false, lease, ticket: 7n }]);
  expect(batch.leases(miss)).toEqual([{ index: 0, token }]);
  expect(batch.leases(driver.ExchangeResponse.create({ flat: { ...flat, outcome: pb.GetOutcome.HIT } }))).toEqual([]);
});

test("plain deletions travel as a column, and their retries as operations, with the same results", () => {
  const [calls, outcomes] = [
    [deletion(), deletion()],
    [pb.DeleteOutcome.DELETED, pb.DeleteOutcome.NOT_FOUND],
  ];
  const first = new Batch(calls, 0);
  expect(first.request(1n, 1).delete?.keys).toEqual(["k", "k"]);
  expect(first.results(driver.ExchangeResponse.create({ delete: { outcomes } }))).toEqual(outcomes);
  const retry = new Batch(calls, 1);
  expect(retry.request(2n, 1).operations?.operations.map((each) => each.delete?.key)).toEqual(["k", "k"]);
  const results = outcomes.map((outcome) => ({ delete: { outcome } }));
  expect(retry.results(driver.ExchangeResponse.create({ operations: { results } }))).toEqual(outcomes);
});
