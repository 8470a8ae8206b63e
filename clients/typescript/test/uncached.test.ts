// The metric and the warning, also under Keyv and cache-manager. clients/conformance/test_uncached.py has the reports.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { MeterProvider, MetricReader } from "@opentelemetry/sdk-metrics";
import { createCache } from "cache-manager";
import Keyv from "keyv";
import Keyv5 from "keyv5";
import { expect, onTestFinished, test, vi } from "vitest";
import { UncachedReason, type ReleaseLeaseRequest } from "../src/generated/cacheservice/driver/v1/driver.js";
import { Client, type CacheError, type ClientOptions } from "../src/index.js";
import { KeyvStore } from "../src/keyv.js";
import { protectWrap } from "../src/nestjs.js";
import { UncachedCalls } from "../src/uncached.js";
import { TARGET, timeoutMs } from "./cluster.js";
import { refusing } from "./faults.js";

const UNTIL_WARNING = 20;
const LARGE = "x".repeat(200);
const current = new AsyncLocalStorage<string>();

class Reader extends MetricReader {
  protected async onForceFlush(): Promise<void> {}
  protected async onShutdown(): Promise<void> {}
}

function connect(options: ClientOptions = {}) {
  const [reader, warnings] = [new Reader(), [] as CacheError[]];
  const client = new Client(TARGET, {
    timeoutMs,
    maxValueBytes: 100,
    tenants: { current },
    meterProvider: new MeterProvider({ readers: [reader] }),
    onError: (error) => void (error.reason === "UNCACHED" && warnings.push(error)),
    ...options,
  });
  onTestFinished(() => client.close());
  const keyv = new Keyv({ store: new KeyvStore(client, { prefix: "own:" }) });
  const keyv5 = new Keyv5({ store: new KeyvStore(client, { prefix: "own:", allowTenants: true }) });
  async function counts(): Promise<Record<string, unknown>> {
    const all = (await reader.collect()).resourceMetrics.scopeMetrics.flatMap(({ metrics }) => metrics);
    const points = all.find(({ descriptor }) => descriptor.name === "cacheservice.client.uncached")?.dataPoints ?? [];
    return Object.fromEntries(points.map(({ attributes, value }) => [Object.values(attributes).join(" "), value]));
  }
  const manager = protectWrap(createCache({ stores: [keyv] }), {});
  return { client, keyv, keyv5, manager, warnings, counts, key: `own:${randomUUID()}` };
}

type Way = [name: string, reason: string, call: (parts: ReturnType<typeof connect>) => Promise<unknown>];

test.each<Way>([
  ["get", "no_tenant", ({ client, key }) => client.get(key)],
  ["getEntry", "no_tenant", ({ client, key }) => client.getEntry(key)],
  ["getMany", "no_tenant", ({ client, key }) => client.getMany([key])],
  ["getOrLoad", "no_tenant", ({ client, key }) => client.getOrLoad(key, () => 1)],
  ["Keyv's get", "no_tenant", ({ keyv, key }) => keyv.get(key)],
  ["wrap", "no_tenant", ({ manager, key }) => manager.wrap(key, () => 1)],
  ["a Map", "unstorable", ({ client, key }) => client.getOrLoad(key, () => new Map())],
  ["a large load", "unstorable", ({ client, key }) => client.getOrLoad(key, () => LARGE)],
  ["a deletion", "lost_lease", ({ client, key }) => client.getOrLoad(key, () => client.delete(key))],
  ["a large set", "set_became_deletion", ({ client, key }) => client.set(key, LARGE).catch(() => {})],
  ["Keyv's large set", "set_became_deletion", ({ keyv, key }) => keyv.set(key, LARGE)],
  ["Keyv's refused set", "set_became_deletion", ({ client, keyv, key }) => refusing(client, () => keyv.set(key, 1))],
  ["Keyv 5's expired set", "set_became_deletion", ({ keyv5, key }) => keyv5.set(key, "1", -1)],
  ["wrap's negative ttl", "declined", ({ manager, key }) => manager.wrap(key, () => 1, -1)],
])("%s counts as %s", async (_, reason, call) => {
  const parts = connect();
  for (let calls = 0; calls <= UNTIL_WARNING; calls++) {
    expect(parts.warnings.length).toBe(Number(calls === UNTIL_WARNING && reason !== "declined"));
    await current.run(reason === "no_tenant" ? "" : "acme", () => call(parts));
  }
  expect(await parts.counts()).toEqual({ [`own ${reason}`]: UNTIL_WARNING + 1 });
  const logged = parts.warnings.map(({ metadata }) => metadata);
  expect(logged).toEqual(reason === "declined" ? [] : [{ namespace: "own", reason }]);
});

test("hits, failures and absences are not counted", async () => {
  const { client, manager, counts, key } = connect();
  await expect(client.getOrLoad(key, () => Promise.reject(new Error("failed")))).rejects.toThrow("failed");
  await client.getOrLoad(key, () => undefined);
  await current.run("acme", async () => {
    await manager.wrap(key, () => undefined);
    for (const value of [1, 2]) expect(await client.getOrLoad(key, () => value)).toBe(1);
  });
  expect(await counts()).toEqual({});
});

test("a stored value puts the warning off", async () => {
  const { client, warnings, key } = connect();
  const stores = [() => client.set(key, 1), () => client.getOrLoad(`${key}:2`, () => 1), () => client.set("other:", 1)];
  for (const store of stores) {
    for (let calls = 1; calls < UNTIL_WARNING; calls++) await client.get(key);
    await current.run<Promise<unknown>>("acme", store);
  }
  expect(warnings).toEqual([]);
  await client.get(key);
  expect(warnings[0].message).toMatch(/namespace "own" .* \(no_tenant\)\. Make these calls where `tenants.current`/);
});

test("by default, each namespace gets its process warning, and those beyond a thousand get one together", async () => {
  const warn = vi.spyOn(process, "emitWarning").mockImplementation(() => {});
  onTestFinished(() => warn.mockRestore());
  const { client } = connect({ onError: undefined });
  await client.getMany(Array.from({ length: UNTIL_WARNING }, (_, number) => `own:${number}`));
  await client.getMany(Array.from({ length: 999 + UNTIL_WARNING }, (_, number) => `${number}:1`));
  expect(warn.mock.calls.map(([message]) => /"(.*)"/.exec(`${message}`)?.[1])).toEqual(["own", "*"]);
});

test("reports add up and are bounded while others are in flight", async () => {
  const [sent, first] = [[] as ReleaseLeaseRequest[], Promise.withResolvers<void>()];
  const calls = new UncachedCalls({ onError() {} }, (report) => (sent.push(report), first.promise));
  calls.add("first", UncachedReason.DECLINED);
  for (let number = 0; number < 6000; number++) calls.add(`${number % 2000}`, UncachedReason.DECLINED);
  expect(sent.length).toBe(1);
  first.reject(new Error("refused"));
  await vi.waitFor(() => expect(sent.length).toBe(1001), { timeout: timeoutMs });
  expect(sent.at(-1)).toMatchObject({ key: "999", uncached: { reason: UncachedReason.DECLINED, calls: 3 } });
});
