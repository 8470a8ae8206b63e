import keyvTestSuite from "@keyv/test-suite";
import Keyv from "keyv";
import Keyv5 from "keyv5";
import * as vitest from "vitest";
import { afterAll, describe, expect, test } from "vitest";
import { ClusterServiceClient } from "../src/generated/cacheservice/v1/cluster.js";
import { Client, type CacheError } from "../src/index.js";
import { KeyvStore } from "../src/keyv.js";
import { TARGET, timeoutMs } from "./cluster.js";
import { quiet, refusing } from "./faults.js";

const client = new Client(TARGET, { timeoutMs });
const store = () => new KeyvStore(client);
afterAll(() => client.close());

// Some of its tests must read an entry within a second, which a loaded machine may miss. Its types are Vitest 4's.
// It has no release for Keyv 6.
describe("Keyv's suite", { retry: 3 }, () => keyvTestSuite(vitest as never, Keyv5 as never, store));

test("clear spares a namespace with a longer name", async () => {
  const [short, long] = ["a", "a:b"].map((namespace) => new Keyv({ store: store(), namespace }));
  await Promise.all([short.set("key", 1), long.set("key", 2)]);
  await short.clear();
  expect([await short.get("key"), await long.get("key")]).toEqual([undefined, 2]);
});

test("any string is a key, and clear removes it", async () => {
  const keyv = new Keyv({ store: store(), namespace: "long" });
  const keys = ["a".repeat(2000), `${"a".repeat(2000)}b`, "\ud800", "\ud801", "#"];
  await Promise.all(keys.map((key, index) => keyv.set(key, index)));
  expect(await keyv.getMany(keys)).toEqual([0, 1, 2, 3, 4]);
  await keyv.clear();
  expect(await keyv.getMany(keys)).toEqual(keys.map(() => undefined));
});

test("disconnect closes only the store's own client", async () => {
  const [own, shared] = [new KeyvStore(TARGET), new KeyvStore(client)];
  await Promise.all([own.disconnect(), shared.disconnect()]);
  await expect(own.get("missing")).rejects.toThrow("closed");
  expect(await shared.get("missing")).toBeUndefined();
});

/** A Keyv whose client refuses all calls while `outage` runs, and a Keyv of another process. */
function failing(namespace: string, target = TARGET) {
  const [errors, reasons] = [[] as string[], new Set<string>()];
  const onError = ({ reason, message }: CacheError) =>
    reason === "WRITES_LOST" ? errors.push(message) : reasons.add(reason);
  const own = new Client(target, { timeoutMs, onError });
  vitest.onTestFinished(() => own.close().then(() => void (process.exitCode = 0)));
  const outage = (work: () => Promise<unknown>) => refusing(own, work);
  const [keyv, other] = [new KeyvStore(own), store()].map((store) => quiet(new Keyv({ store, namespace })));
  return { keyv, other, outage, errors, reasons, own };
}

test.each<[string, (keyv: Keyv) => Promise<unknown>]>([
  ["set", (keyv) => Promise.all([keyv.set("a", "lost"), keyv.setMany([{ key: "b", value: "lost" }])])],
  ["delete", (keyv) => Promise.all([keyv.delete("a"), keyv.deleteMany(["b"])])],
  ["clear", (keyv) => keyv.clear()],
])("a failed %s is reported and made up for, but not after a later write", async (name, write) => {
  const { keyv, other, outage, errors, reasons } = failing(`failed-${name}`);
  await Promise.all([keyv.set("a", "old"), keyv.set("b", "old")]);
  await outage(() => write(keyv));
  expect(await keyv.getMany(["a", "b"])).toEqual([undefined, undefined]);
  await keyv.set("b", "new");
  await expect.poll(() => other.get("a"), { timeout: timeoutMs }).toBeUndefined();
  await keyv.disconnect();
  expect([await keyv.get("b"), errors, [...reasons]]).toEqual(["new", [], ["OVERLOADED"]]);
});

test("a write after a failed one waits for a topology that is on its way", async () => {
  const [{ describe }, mayDescribe] = [ClusterServiceClient.prototype, Promise.withResolvers<void>()];
  const late = vitest.vi.spyOn(ClusterServiceClient.prototype, "describe");
  vitest.onTestFinished(() => late.mockRestore());
  late.mockImplementation(function (this: ClusterServiceClient, ...given) {
    return mayDescribe.promise.then(() => describe.apply(this, given)) as never;
  });
  const { keyv, outage, own } = failing("early");
  await outage(() => keyv.set("a", "lost"));
  const written = keyv.set("a", "new");
  for (const key of ["first", "second"]) await own.get(key); // By now, the store's own read has its response.
  mayDescribe.resolve();
  expect([await written, await keyv.get("a")]).toEqual([true, "new"]);
});

const RETAINED = process.env.CACHESERVICE_NOEVICTION_TARGET;

test.runIf(RETAINED)("a failed set of a session is reported, and deletes nothing", async () => {
  const { keyv, outage, reasons } = failing("sessions", RETAINED);
  await keyv.set("a", "old");
  await outage(() => keyv.set("a", "lost"));
  expect([...reasons]).toEqual(["OVERLOADED"]);
  await keyv.disconnect();
  expect(await keyv.get("a")).toBe("old");
});

test("failed writes that cannot be made up for are reported with what to flush", async () => {
  const many = failing("many");
  await many.outage(() => many.keyv.deleteMany(Array.from({ length: 2200 }, (_, n) => `${n}`.padEnd(1000))));
  expect(many.errors).toEqual([expect.stringMatching(/too many.*--prefix "keyv:many:"/)]);
  expect(process.exitCode).toBe(1);
  process.exitCode = 0;
  const closed = failing("closed");
  await closed.outage(() => closed.keyv.delete("a").then(() => closed.own.close()));
  expect(closed.errors).toEqual([expect.stringMatching(/client ends.*--prefix "keyv:closed:"/)]);
  expect(process.exitCode).toBe(1);
  process.exitCode = 0;
  const exiting = failing("exiting");
  const others = process.listeners("exit");
  await exiting.outage(async () => {
    await exiting.keyv.delete("a");
    for (const listener of process.listeners("exit")) if (!others.includes(listener)) listener(0);
  });
  expect(exiting.errors).toEqual([expect.stringMatching(/client ends.*--prefix "keyv:exiting:"/)]);
  expect(process.exitCode).toBe(1);
});

test("failed sets leave room for deletions, and disconnect rejects only for those", async () => {
  const { keyv, other, outage, own } = failing("room");
  const key = (name: unknown) => `${name}`.padEnd(900);
  await keyv.set(key("old"), "old");
  await outage(async () => {
    await Promise.all(Array.from({ length: 2300 }, (_, n) => keyv.set(key(n), "lost")));
    await keyv.disconnect();
    await keyv.delete(key("old"));
    await expect(keyv.store.disconnect!()).rejects.toThrow("deletions under");
  });
  await keyv.disconnect();
  expect(await other.get(key("old"))).toBeUndefined();
  await own.close();
  expect(process.exitCode).toBeFalsy();
});
