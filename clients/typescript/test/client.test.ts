// The parts that are particular to this client. clients/conformance tests the protocol, loads, locks and faults.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { getEventListeners, once } from "node:events";
import { createServer, type AddressInfo } from "node:net";
import { Duplex, Writable } from "node:stream";
import { setTimeout as delay } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { TimestampSchema } from "@bufbuild/protobuf/wkt";
import { Metadata } from "@grpc/grpc-js";
import {
  InMemorySpanExporter,
  SamplingDecision,
  SimpleSpanProcessor,
  TracerProvider,
  type Sampler,
} from "@opentelemetry/sdk-trace";
import { beforeEach, expect, onTestFinished, test, vi } from "vitest";
import { AbandonedWrites } from "../src/abandoned.js";
import { Batch } from "../src/batch.js";
import { Call, Effect } from "../src/call.js";
import { Cluster } from "../src/cluster.js";
import { DriverServiceClient, GetRequest } from "../src/generated/cacheservice/driver/v1/driver.js";
import { ClusterServiceClient, OriginSettings, Topology } from "../src/generated/cacheservice/v1/cluster.js";
import { CollectionServiceClient, SetAddRequest } from "../src/generated/cacheservice/v1/collections.js";
import {
  bytes,
  Client,
  DeadlineExceededError,
  FailedPreconditionError,
  json,
  OriginBusyError,
  protobuf,
  UnavailableError,
  UndecodableValueError,
  type ClientOptions,
} from "../src/index.js";
import { TARGET, timeoutMs } from "./cluster.js";

let key: string;
beforeEach(() => void (key = `ts:${randomUUID()}`));

function connect(options: ClientOptions = {}, target = TARGET): Client {
  const client = new Client(target, { timeoutMs, ...options });
  onTestFinished(() => client.close());
  return client;
}

test("only the nodes that calls need are connected", async () => {
  const opened = vi.spyOn(DriverServiceClient.prototype, "makeBidiStreamRequest");
  onTestFinished(() => opened.mockRestore());
  const cache = connect({}, TARGET.split(",")[0]);
  for (let i = 0; i < 50; i++) await cache.get(key);
  expect(opened.mock.calls.length).toBeLessThanOrEqual(2);
});

test("a client that is made under fake timers connects, loads, locks and invalidates", async () => {
  vi.useFakeTimers({ now: 0 });
  onTestFinished(() => void vi.useRealTimers());
  const cache = connect();
  const values = cache.typed(bytes);
  expect(`${await values.getOrLoad(key, () => Buffer.from("loaded"))}`).toBe("loaded");
  await values.set(key, Buffer.from("set"), { tags: [key] });
  expect(`${await values.get(key)}`).toBe("set");
  await cache.invalidateTag(key);
  expect(await values.get(key)).toBeUndefined();
  await (await cache.lock(`${key}:lock`)).release();
  await cache.close();
});

test("equal reads share no buffer, and none passes a write", async () => {
  const cache = connect().typed(bytes);
  await vi.waitFor(async () => {
    // Until the client knows the ring, a node forwards the batches, in any order.
    await cache.set(key, Buffer.from("old"));
    const [first, second, , third] = await Promise.all([
      cache.get(key),
      cache.get(key),
      cache.set(key, Buffer.from("new")),
      cache.get(key),
    ]);
    first!.fill(0);
    expect([`${second}`, `${third}`]).toEqual(["old", "new"]);
  }, timeoutMs);
});

test("reads and writes of a key in one turn keep their order", async () => {
  const cache = connect();
  const numbers = [...Array(300).keys()];
  await vi.waitFor(async () => {
    const rounds = numbers.map((number) => Promise.all([cache.set(key, number), cache.get(key)]));
    expect((await Promise.all(rounds)).map(([, found]) => found)).toEqual(numbers);
  }, timeoutMs);
});

test("a bad argument rejects its own call, and names the field", async () => {
  const cache = connect({ maxValueBytes: 10 });
  const calls = {
    key: cache.get("\ud800"),
    keys: cache.getMany(key),
    value: cache.set(key, "more than ten bytes"),
    ttlMs: cache.set(key, 1, { ttlMs: NaN }),
    ifVersion: cache.delete(key, { ifVersion: -1n }),
    condition: cache.set(key, 1, { ifAbsent: true, ifPresent: true }),
    delta: cache.increment(key, 0.5),
    entries: cache.setMany({ a: 1 } as never),
    signal: cache.get(key, { signal: 500 as never }),
    ifAbsent: cache.set(key, 1, { ifAbsent: "false" as never }),
    limit: cache.rateLimit(key, { limit: -1, periodMs: 1 }),
  };
  const good = cache.increment(`${key}:count`);
  await Promise.allSettled(Object.values(calls));
  for (const [field, call] of Object.entries(calls)) {
    await expect(call).rejects.toMatchObject({ name: "InvalidArgumentError", metadata: { field } });
  }
  expect(await good).toBe(1);
});

test("arguments in the manner of other clients are refused", async () => {
  const cache: any = connect();
  for (const call of [
    () => cache.set(key, 1, 60_000),
    () => cache.set(key, 1, "EX", 60),
    () => cache.set(key, 1, { ttl: 60 }),
    () => cache.set(key, 1, {}, () => {}),
    () => cache.set(key, 1, null),
    () => cache.setMany([[key, 1]], { ifAbsent: true }),
    () => cache.getOrLoad(key, () => 1, { ttl: 60 }),
    () => cache.delete(key, "other"),
    () => cache.touch(key),
    () => cache.rateLimit(key),
    () => cache.lock(key, 5000),
  ]) {
    await expect(call(), `${call}`).rejects.toMatchObject({ name: "InvalidArgumentError" });
  }
  expect(await cache.get(key)).toBeUndefined();
});

test.each([
  { blocked: new Set(["eve"]) },
  new Map([["tea", 350]]),
  [2n ** 60n],
  { ratio: NaN },
  [undefined],
  { rows: Object.assign([1], { total: 9 }) },
  { forgotten: Promise.resolve(1) },
  { method() {} },
  new (class User {})(),
  new Uint8Array(1),
])("a value that JSON would change is not cached: %o", async (value) => {
  const onError = vi.fn();
  const cache = connect({ onError });
  await expect(cache.set(key, value)).rejects.toThrow("JSON does not keep");
  expect(await cache.getOrLoad(key, () => value)).toBe(value);
  expect(onError.mock.calls).toMatchObject([[{ message: expect.stringContaining("JSON does not keep") }]]);
  expect(await cache.get(key)).toBeUndefined();
});

test("a value with toJSON is its JSON on a miss and on a hit", async () => {
  const cache = connect();
  const load = () => cache.getOrLoad(key, () => ({ at: new Date(0), large: 2 ** 60, unset: undefined }));
  expect([await load(), await load()]).toEqual(Array(2).fill({ at: "1970-01-01T00:00:00.000Z", large: 2 ** 60 }));
});

test("a counter is not rounded", async () => {
  const cache = connect();
  await cache.increment(key, 2n ** 53n);
  await expect(cache.increment(key)).rejects.toThrow("9007199254740993");
});

test("messages of protobuf-es have a codec", async () => {
  const times = connect().typed(protobuf(TimestampSchema));
  await times.set(key, create(TimestampSchema, { seconds: 2n ** 60n + 1n }));
  expect((await times.get(key))?.seconds).toBe(2n ** 60n + 1n);
});

test("a message that its encoder would change is refused", async () => {
  const requests = connect().typed(protobuf(GetRequest));
  const request = GetRequest.create({ key: "k" });
  await requests.set(key, request);
  expect(await requests.get(key)).toEqual(request);
  await expect(requests.set(key, { ...request, user_name: "ada" } as GetRequest)).rejects.toThrow(
    "user_name is no field",
  );
  await expect(requests.set(key, [request] as never)).rejects.toThrow("no message");
});

test("a loaded value that is too large is returned, and reported", async () => {
  const onError = vi.fn();
  expect(await connect({ onError, maxValueBytes: 3 }).getOrLoad(key, () => "long")).toBe("long");
  expect(onError).toHaveBeenCalledOnce();
});

test("a refresh that misses the caller's timeout returns the cached value", async () => {
  const [cache, controller] = [connect({ onError() {} }), new AbortController()];
  await makeStale(cache);
  const slow = () => new Promise(() => controller.abort(new DOMException("late", "TimeoutError")));
  expect(await cache.getOrLoad(key, slow, { signal: controller.signal })).toBe("old");
});

async function makeStale(cache: Client): Promise<void> {
  await cache.set(key, "old", { ttlMs: 1, staleMs: 3_600_000 });
  while (!(await cache.getEntry(key))?.stale);
}

const FORBIDDEN = Object.assign(new Error("forbidden"), { status: 403 });

test.each([
  ["throws", () => expect.unreachable()],
  ["is async", () => Promise.reject(new Error("oops"))],
])("a predicate that %s is reported, and no old value is served", async (_, isOutage) => {
  const onError = vi.fn();
  const cache = connect({ onError, isOutage: isOutage as never });
  await makeStale(cache);
  await expect(cache.getOrLoad(key, () => Promise.reject(FORBIDDEN), { staleIfErrorMs: 1 })).rejects.toBe(FORBIDDEN);
  expect(onError.mock.calls).toMatchObject([[{ message: expect.stringContaining("isOutage has failed") }]]);
  expect(await cache.getOrLoad(key, () => "new")).toBe("new");
});

test("an answer is not replaced if the caller's timeout ends while it is reported", async () => {
  const controller = new AbortController();
  const isOutage = () => void queueMicrotask(() => controller.abort(new DOMException("late", "TimeoutError")));
  const cache = connect({ isOutage, onError() {} });
  await makeStale(cache);
  const call = cache.getOrLoad(key, () => Promise.reject(FORBIDDEN), { signal: controller.signal });
  await expect(call).rejects.toBe(FORBIDDEN);
});

test("an answer ends the stale value even after its caller has left", async () => {
  const [cache, controller] = [connect({ onError() {} }), new AbortController()];
  await makeStale(cache);
  let call;
  const fail = await new Promise<(error: Error) => void>((started) => {
    call = cache.getOrLoad(key, () => new Promise((_, reject) => started(reject)), { signal: controller.signal });
  });
  controller.abort("gone");
  await expect(call).rejects.toBe("gone");
  fail(FORBIDDEN);
  while (await cache.get(key));
});

/** Each is called before a query, and what it returns afterwards. */
const USES: [string, "late" | "next", (signal: AbortSignal) => unknown][] = [
  ["ignores it", "late", () => {}],
  ["checks it only before", "late", (signal) => signal.throwIfAborted()],
  ["checks it afterwards", "next", (signal) => () => expect(() => signal.throwIfAborted()).toThrow()],
  ["reads aborted", "next", (signal) => () => signal.aborted],
  ["reads the reason", "next", (signal) => () => signal.reason],
  ["listens", "next", (signal) => signal.addEventListener("abort", () => {})],
  ["sets onabort", "next", (signal) => (signal.onabort = () => {})],
  ["combines it", "next", (signal) => AbortSignal.any([signal])],
  ["makes a request", "next", (signal) => new Request("http://localhost", { signal })],
];

test.each(USES)("after an abort, a loader that %s leaves the %s value", async (_, expected, use) => {
  const cache = connect();
  for (const whose of ["own", "caller's", "timed"]) {
    const controller = new AbortController();
    const signal =
      whose === "timed" ? AbortSignal.any([controller.signal, AbortSignal.timeout(1e6)]) : controller.signal;
    let call;
    const finish = await new Promise<(value: string) => void>((started) => {
      const loader = async (own: AbortSignal) => {
        const [afterwards, value] = [use(whose === "own" ? own : signal), await new Promise(started)];
        if (typeof afterwards === "function") afterwards();
        return value;
      };
      call = cache.getOrLoad(key + whose, loader, { signal });
    });
    controller.abort("gone");
    await expect(call).rejects.toBe("gone");
    finish("late");
    expect(await cache.getOrLoad(key + whose, () => "next"), whose).toBe(expected);
  }
});

test("bad options throw at once", () => {
  expect(() => new Client(TARGET, { timeout: 5 } as never)).toThrow('got "timeout"');
  expect(() => new Client({ host: "localhost" } as never)).toThrow("targets must be");
  expect(() => new Client("redis://host")).toThrow("targets must be");
  expect(() => new Client(TARGET, { token: "secret" })).toThrow("tls must be");
  expect(() => new Client(TARGET, { tls: { ca: "ca.crt" } })).toThrow("tls.ca must be a PEM file's contents");
});

test("entries have versions, and views have codecs", async () => {
  const cache = connect();
  const version = await cache.set(key, "Ada");
  expect(await cache.getEntry(key)).toEqual({ value: "Ada", version, ttlMs: null, stale: false });
  await expect(cache.set(key, "Ada", { ttlMs: 0 })).rejects.toThrow("or null for the namespace's default");
  expect(await cache.typed(bytes).get(key)).toEqual(Buffer.from('"Ada"'));
  await expect(cache.typed(json((value) => new URL(`${value}`))).get(key)).rejects.toThrow(UndecodableValueError);
});

test("a write that is aborted before it is sent does not happen", async () => {
  const cache = connect();
  await cache.get(key);
  const controller = new AbortController();
  const calls = Array.from({ length: 20 }, () => cache.increment(key, 1, { signal: controller.signal }));
  expect(getEventListeners(controller.signal, "abort")).toHaveLength(1);
  controller.abort("gone");
  for (const call of calls) await expect(call).rejects.toBe("gone");
  expect(await cache.increment(key)).toBe(1);
});

test("calls in progress are bounded in bytes", async () => {
  const cache = connect({ maxPendingBytes: 15_000 }).typed(bytes);
  const write = () => cache.set(key, Buffer.alloc(10_000));
  const first = write();
  await expect(write()).rejects.toMatchObject({ reason: "OVERLOADED" });
  await first;
  await write();
});

test("deleteMany counts what it has deleted, and fails only when the deletions that it has begun have ended", async () => {
  const [cache, keys] = [connect(), Array.from({ length: 20 }, (_, n) => `${key}:${n}`)];
  await cache.setMany(keys.map((each) => [each, 1]));
  expect(await cache.deleteMany([])).toBe(0);
  await expect(cache.deleteMany(keys, { signal: AbortSignal.abort("gone") })).rejects.toBe("gone");
  await expect(connect({ maxPendingBytes: 2500 }).deleteMany(keys)).rejects.toMatchObject({ reason: "OVERLOADED" });
  expect([...(await cache.getMany(keys)).keys()]).toEqual(keys.slice(5));
  expect(await cache.deleteMany(keys)).toBe(15);
});

test("callers share a load, but not the loaded object", async () => {
  const cache = connect();
  const loader = vi.fn(async () => ({ name: "Ada" }));
  const [first, second] = await Promise.all([cache.getOrLoad(key, loader), cache.getOrLoad(key, loader)]);
  expect([first, second]).toEqual([{ name: "Ada" }, { name: "Ada" }]);
  expect(first).not.toBe(second);
  expect(loader).toHaveBeenCalledOnce();
});

test("loaders and codecs run in their own caller's context, also after a wait", async () => {
  const [cache, request] = [connect({ onError() {} }), new AsyncLocalStorage<number>()];
  const call = async () => {
    const seen: unknown[] = [];
    const note = <T>(result: T) => (seen.push(request.getStore()), result);
    await cache.typed<unknown>({ encode: () => note(Buffer.of()), decode: () => note(undefined) }).getOrLoad(key, note);
    return seen;
  };
  const ids = [1, 2, 3, 4];
  expect(await Promise.all(ids.map((id) => request.run(id, call)))).toEqual(ids.map((id) => [id, id, id]));
});

/** Returns a client in an outage, and a function that advances its clock. */
async function inOutage(): Promise<[Client, (ms: number) => void]> {
  const cache = connect({ onError() {} }, "127.0.0.1:1");
  await expect(cache.get(key)).rejects.toThrow(UnavailableError);
  let now = performance.now();
  const clock = vi.spyOn(performance, "now").mockImplementation(() => (now += 0.001));
  onTestFinished(() => clock.mockRestore());
  return [cache, (ms) => void (now += ms)];
}

test.each([
  [400, [0, 1, 2, 3]],
  [500, [0, 1, "LOAD_FAILED", "LOAD_FAILED"]],
])("in an outage, loads that fail after %d ms give %o", async (ms, errors) => {
  const [cache, advance] = await inOutage();
  const fail = (id: number) => new Promise(setImmediate).then(() => (advance(ms), Promise.reject(id)));
  const calls = errors.map((_, id) => cache.getOrLoad(key, () => fail(id)).catch((error) => error.reason ?? error));
  expect(await Promise.all(calls)).toEqual(errors);
});

test("in an outage, an overdue load lets one more begin, and the first value wins", async () => {
  const [cache, advance] = await inOutage();
  const [loads, calls]: [((value: number) => void)[], unknown[]] = [[], []];
  for (const ms of [0, 10_000, 19_000]) {
    advance(ms);
    calls.push(cache.getOrLoad(key, () => new Promise<number>((finish) => loads.push(finish))));
    await new Promise(setImmediate);
  }
  loads.forEach((finish, index) => finish(index));
  expect(await Promise.all(calls)).toEqual([0, 1, 0]);
});

test("a caller that is queued gives up after ten seconds, unless it has asked to wait", async () => {
  const [cache, advance] = await inOutage();
  const limited = Topology.create({ origins: [{ maxConcurrentLoads: 1 }], loadingClients: 100 });
  const topology = vi.spyOn(Cluster.prototype, "topology", "get").mockReturnValue(limited);
  onTestFinished(() => topology.mockRestore());
  await new Promise((started) => void cache.getOrLoad("hung", () => new Promise(started)).catch(() => {}));
  const [usual, patient] = [cache.getOrLoad("a", () => 1), cache.getOrLoad("b", () => 2, { waitMs: 60_000 })];
  advance(10_000);
  await expect(usual).rejects.toThrow(OriginBusyError);
  advance(10_000); // The rest after the hung load.
  expect(await patient).toBe(2);
});

async function withOnePermit(): Promise<Client> {
  const [cache] = await inOutage();
  const limited = Topology.create({ origins: [{ maxConcurrentLoads: 1 }] });
  const topology = vi.spyOn(Cluster.prototype, "topology", "get").mockReturnValue(limited);
  onTestFinished(() => topology.mockRestore());
  return cache;
}

test("a nested query that outlasts its aborted call keeps the outer loader's permit", async () => {
  const [cache, controller] = [await withOnePermit(), new AbortController()];
  const finish = await new Promise<(value: number) => void>((started) => {
    const outer = (signal: AbortSignal) => cache.getOrLoad("inner", () => new Promise(started), { signal });
    cache.getOrLoad("outer", outer, { signal: controller.signal }).catch(() => {});
  });
  controller.abort();
  await new Promise(setImmediate);
  await expect(cache.getOrLoad(key, () => 2, { waitMs: 0 })).rejects.toThrow(OriginBusyError);
  finish(1);
  expect(await cache.getOrLoad(key, () => 2)).toBe(2);
});

test("a loader that was told to stop does not queue behind its own permit", async () => {
  const [cache, controller] = [await withOnePermit(), new AbortController()];
  const nested = new Promise((resolve, reject) => {
    const outer = async () => {
      controller.abort();
      await new Promise(setImmediate);
      await cache.getOrLoad("inner", () => 1, { waitMs: 0 }).then(resolve, reject);
    };
    cache.getOrLoad("outer", outer, { signal: controller.signal }).catch(() => {});
  });
  expect(await nested).toBe(1);
});

test("a nested load of a new client waits for the topology, and asks for a permit at another origin", async () => {
  const stubs = ClusterServiceClient.prototype as ClusterServiceClient;
  const { describe } = stubs;
  let onLoad: () => void;
  const isLoading = new Promise<void>((resolve) => (onLoad = resolve));
  vi.spyOn(stubs, "describe").mockImplementation(function (
    this: ClusterServiceClient,
    request,
    headers,
    options,
    respond,
  ) {
    return describe.call(this, request, headers, options, (error, response) => {
      response?.topology!.origins.push(OriginSettings.create({ name: "partner", namespaces: ["partner"] }));
      void isLoading.then(() => setImmediate(respond, error, response));
    });
  });
  const [cache, requests] = [connect(), vi.spyOn(Batch.prototype, "request")];
  onTestFinished(() => void vi.restoreAllMocks());
  await cache.getOrLoad(key, () => {
    onLoad();
    return Promise.all([`partner:${key}`, `other:${key}`].map((nested) => cache.getOrLoad(nested, () => 1)));
  });
  const reads = requests.mock.results.flatMap(({ value: { get } }) => (get ? [[get.keys, get.lease.needsPermit]] : []));
  expect(Object.fromEntries(reads)).toEqual({ [`partner:${key}`]: true, [`other:${key}`]: false });
});

test("under a limit, an idle client keeps asking for its share", async () => {
  const stubs = ClusterServiceClient.prototype as ClusterServiceClient;
  const { describe } = stubs;
  const asked = vi.spyOn(stubs, "describe");
  onTestFinished(() => asked.mockRestore());
  asked.mockImplementation(function (this: ClusterServiceClient, request, metadata, options, respond) {
    return describe.call(this, request, metadata, options, (error, response) => {
      if (response) response.topology!.origins[0].maxConcurrentLoads = 1;
      respond(error, response);
    });
  });
  connect({}, TARGET.split(",")[0]);
  await vi.waitUntil(() => asked.mock.calls.length > 1, timeoutMs);
});

test("waiting for the loads of many keys takes few unary calls", async () => {
  const [loading, waiting] = [connect(), connect()];
  const keys = Array.from({ length: 100 }, (_, index) => `${key}:${index}`);
  // A loader's own lease is short at first, and would expire if its renewal were late.
  const lease = (key: string) =>
    loading["core"].router.operation(
      key,
      { get: GetRequest.create({ key, lease: {}, leaseSeconds: 120 }) },
      Effect.None,
    );
  await Promise.all(keys.map(lease));
  const unary = vi.spyOn(DriverServiceClient.prototype, "get");
  onTestFinished(() => unary.mockRestore());
  const values = Promise.all(keys.map((key) => waiting.getOrLoad(key, () => 2)));
  while (!unary.mock.calls.length) await new Promise(setImmediate);
  const polled = unary.mock.calls.length;
  await loading.setMany(keys.map((key) => [key, 1]));
  expect(new Set(await values)).toEqual(new Set([1]));
  expect(polled).toBeLessThanOrEqual(64);
});

test("a loader that never ends times out", async () => {
  const call = connect().getOrLoad(key, () => new Promise(() => {}), { loadTimeoutMs: 1 });
  await expect(call).rejects.toThrow(DeadlineExceededError);
});

test("loading without the cache is reported", async () => {
  const onError = vi.fn();
  expect(await connect({ onError }, "127.0.0.1:1").getOrLoad(key, () => "Ada")).toBe("Ada");
  expect(onError.mock.calls).toMatchObject([[{ reason: "UNAVAILABLE" }]]);
});

test("calls fail at once after only cancelled ones have met a silent node", async () => {
  const server = createServer((socket) => socket.resume().on("error", () => {})).listen(0, "127.0.0.1");
  onTestFinished(() => void server.close());
  await once(server, "listening");
  const cache = connect({ timeoutMs: 100 }, `127.0.0.1:${(server.address() as AddressInfo).port}`);
  const impatient = () => {
    const controller = new AbortController();
    setImmediate(() => controller.abort("gone"));
    return cache.get(key, { signal: controller.signal }).catch((error) => error);
  };
  while ((await impatient()) === "gone");
  expect(await impatient()).toBeInstanceOf(UnavailableError);
});

test("close completes calls, and aborts loaders and locks", async () => {
  const cache = connect();
  const lock = await cache.lock(`${key}:lock`);
  let load;
  const signal = await new Promise<AbortSignal>((started) => {
    load = cache.getOrLoad(key, (signal) => new Promise(() => started(signal))).catch((error) => error);
  });
  const write = cache.increment(`${key}:counter`);
  await cache.close();
  expect([await write, signal.aborted, lock.held]).toEqual([1, true, false]);
  expect(await load).toBeInstanceOf(UnavailableError);
  await expect(cache.getOrLoad(key, () => 1)).rejects.toThrow("the client is closed");
  expect(await connect().getOrLoad(key, () => 2)).toBe(2);
});

test("close releases a lease that arrives meanwhile", async () => {
  const cache = connect();
  await Promise.all([expect(cache.getOrLoad(key, () => 1)).rejects.toThrow("the client is closed"), cache.close()]);
  const stub = await connect().stub(DriverServiceClient, key);
  const request = GetRequest.create({ key, lease: {} });
  const token = await new Promise((resolve) => stub.get(request, (_, found) => resolve(found?.leaseToken)));
  expect(token).not.toHaveLength(0);
});

test.each(["delete", "invalidateTag"] as const)("a load in an outage is not shared after %s", async (remove) => {
  const cache = connect({ onError() {} }, "127.0.0.1:1");
  const finish = await new Promise<(value: string) => void>((started) => {
    void cache.getOrLoad(key, () => new Promise(started));
  });
  await expect(cache[remove](key)).rejects.toThrow(UnavailableError);
  const later = cache.getOrLoad(key, () => "new");
  await new Promise(setImmediate);
  finish("old");
  await new Promise(setImmediate);
  expect(await later).toBe("new");
});

test("the failure of a loader whose caller has left is reported", async () => {
  const [onError, controller, cause] = [vi.fn(), new AbortController(), new Error("no database")];
  const loader = () => {
    controller.abort("gone");
    throw cause;
  };
  const call = connect({ onError }, "127.0.0.1:1").getOrLoad(key, loader, { signal: controller.signal });
  await expect(call).rejects.toBe("gone");
  await new Promise(setImmediate);
  expect(onError.mock.lastCall).toMatchObject([{ reason: "LOAD_FAILED", cause }]);
});

test("calls leave no listener on their signal, which still aborts later ones", async () => {
  const [cache, controller] = [connect(), new AbortController()];
  const { signal } = controller;
  await cache.getOrLoad(key, () => 1, { signal });
  await cache.get(key, { signal });
  expect(getEventListeners(signal, "abort")).toEqual([]);
  const call = cache.get(key, { signal });
  controller.abort("gone");
  await expect(call).rejects.toBe("gone");
});

test("a write waits for the abandoned writes of any key that began before it", () => {
  const call = (effect: Effect, deadline: number) =>
    new Call(`key:${deadline}`, { kind: "get" }, effect, deadline, undefined, vi.fn(), vi.fn());
  const abandoned = new AbandonedWrites();
  abandoned.add(call(Effect.Idempotent, 2));
  expect([1, 2, 3].map((time) => abandoned.blocks(call(Effect.Once, time)))).toEqual([false, true, true]);
});

test.each([
  ["deletion", (cache: Client) => cache.delete(key)],
  ["invalidation", (cache: Client) => cache.invalidatePrefix(key)],
])("the %s in a signal's listener waits for the write that the signal cancels", async (_, remove) => {
  const cache = connect();
  await remove(cache); // Connects, and reads the node's clock.
  const controller = new AbortController();
  const removed = new Promise((resolve) => controller.signal.addEventListener("abort", () => resolve(remove(cache))));
  // Delays the next message of any stream, as a slow network would.
  const write = Writable.prototype.write as (this: Writable, ...args: unknown[]) => boolean;
  const arrived = new Promise((resolve) => {
    const spy = vi.spyOn(Duplex.prototype, "write").mockImplementation(function (this: Duplex, message) {
      spy.mockRestore();
      setImmediate(() => controller.abort("gone"));
      void Promise.race([removed, delay(200)]).then(() => resolve(write.call(this, message)));
      return true;
    });
  });
  await expect(cache.set(key, "late", { signal: controller.signal })).rejects.toBe("gone");
  await Promise.all([removed, arrived]);
  await cache.delete(`${key}:other`);
  expect(await cache.get(key)).toBeUndefined();
});

test("a lost lock aborts its signal, and throws when disposed", async () => {
  const cache = connect();
  const lock = await cache.lock(key, { ttlMs: 2000 });
  await Promise.all([once(lock.signal, "abort"), cache.delete(key)]);
  await expect(lock[Symbol.asyncDispose]()).rejects.toMatchObject({ reason: "LOCK_LOST" });
});

test("generated stubs use the client's connections", async () => {
  const cache = connect();
  const sets = await cache.stub(CollectionServiceClient, key);
  const request = SetAddRequest.create({ key, members: ["a", "b"] });
  const response = await new Promise((resolve) => sets.setAdd(request, (error, added) => resolve(error ?? added)));
  expect(response).toMatchObject({ added: 2 });
  await expect(cache.get(key)).rejects.toMatchObject({ reason: "WRONG_KIND" });
});

test("each call has a span, without its key", async () => {
  const exporter = new InMemorySpanExporter();
  const cache = connect({
    tracerProvider: new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] }),
  });
  await cache.set(key, "text");
  await expect(cache.increment(key)).rejects.toThrow(FailedPreconditionError);
  expect(exporter.getFinishedSpans().map((span) => span.attributes)).toEqual([
    { "db.system.name": "cacheservice", "db.operation.name": "set" },
    { "db.system.name": "cacheservice", "db.operation.name": "incr", "error.type": "NOT_A_COUNTER" },
  ]);
});

const FITS = `a=${"x".repeat(254)},b=${"y".repeat(253)}`;

test.each([
  ["a short one", "a=1,b=2", "a=1,b=2"],
  ["a member too many", `${FITS},c=3`, FITS],
  ["a byte too many", `${FITS}y`, FITS.slice(0, 256)],
  ["an invalid one", "a=\n", undefined],
])("calls carry the whole members of their tracestate that fit: %s", async (_, state, sent) => {
  const sampler = {
    shouldSample: () => ({ decision: SamplingDecision.RECORD_AND_SAMPLED, traceState: { serialize: () => state } }),
  } as unknown as Sampler;
  const cache = connect({ tracerProvider: new TracerProvider({ sampler }) });
  const [requests, headers] = [vi.spyOn(Batch.prototype, "request"), vi.spyOn(Metadata.prototype, "set")];
  onTestFinished(() => void vi.restoreAllMocks());
  await cache.get(key);
  await cache.invalidateTag(key);
  expect(requests.mock.results[0].value.tracestates).toEqual(sent ? [sent] : []);
  expect(headers.mock.calls.find(([name]) => name === "tracestate")?.[1]).toBe(sent);
});
