import keyvTestSuite from "@keyv/test-suite";
import Keyv, { type KeyvStoreAdapter } from "keyv";
import * as vitest from "vitest";
import { afterAll, describe, expect, test } from "vitest";
import { Client } from "../src/index.js";
import { KeyvStore } from "../src/keyv.js";
import { TARGET, timeoutMs } from "./cluster.js";

const client = new Client(TARGET, { timeoutMs });
const store = (): KeyvStoreAdapter => new KeyvStore(client);
afterAll(() => client.close());

// Some of its tests must read an entry within a second, which a loaded machine may miss.
describe("Keyv's suite", { retry: 3 }, () => keyvTestSuite(vitest, Keyv, store));

test("clear spares a namespace with a longer name", async () => {
  const [short, long] = ["a", "a:b"].map((namespace) => new Keyv({ store: store(), namespace }));
  await Promise.all([short.set("key", 1), long.set("key", 2)]);
  await short.clear();
  expect([await short.get("key"), await long.get("key")]).toEqual([undefined, 2]);
});

test("any string is a key, and clear removes it", async () => {
  const keyv = new Keyv({ store: store(), namespace: "long", useKeyPrefix: false });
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
