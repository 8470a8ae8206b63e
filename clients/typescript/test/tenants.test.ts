// What the scenarios in clients/conformance/test_tenants.py do not reach: the option, stubs and Keyv.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { createCache } from "cache-manager";
import Keyv from "keyv";
import Keyv5 from "keyv5";
import { expect, onTestFinished, test } from "vitest";
import { ClusterServiceClient } from "../src/generated/cacheservice/v1/cluster.js";
import { Client, InvalidArgumentError, type ClientOptions, type Tenant } from "../src/index.js";
import { KeyvStore, type KeyvStoreOptions } from "../src/keyv.js";
import { TARGET, timeoutMs } from "./cluster.js";
import { quiet, refusing } from "./faults.js";

const current = new AsyncLocalStorage<Tenant>();
const tenants = { current, shared: ["plan:"] };

function connect(options: ClientOptions = {}): Client {
  const client = new Client(TARGET, { timeoutMs, tenants, ...options });
  onTestFinished(() => client.close());
  return client;
}

function keyvOf(client: Client, options: KeyvStoreOptions = {}, useKeyPrefix?: boolean) {
  const store = new KeyvStore(client, { allowTenants: true, ...options });
  const given = { store, namespace: randomUUID() };
  const keyv = quiet(useKeyPrefix === undefined ? new Keyv(given) : (new Keyv5({ ...given, useKeyPrefix }) as never));
  const read = (key: string) => Promise.all(["a", "b", ""].map((tenant) => current.run(tenant, () => keyv.get(key))));
  const fill = (key: string) =>
    Promise.all(["a", "b"].map((tenant) => current.run(tenant, () => keyv.set(key, tenant))));
  return { keyv, read, fill };
}

test("a function's tenant counts as it is when the call begins, also for a typed view", async () => {
  let tenant: Tenant = 7;
  const [client, key] = [connect({ tenants: { current: () => tenant } }), `own:${randomUUID()}`];
  const loading = client.typed().getOrLoad(key, async () => (tenant = 8));
  expect([await loading, await client.get(key)]).toEqual([8, undefined]);
  for (tenant of ["7", 7n]) expect(await client.get(key)).toBe(8);
});

test.each([[{ id: 1 }], [Promise.resolve("a")], [true], [NaN], [2 ** 53], ["\ud800"]])(
  "the tenant %o is refused",
  async (tenant) => {
    const client = connect({ tenants: { current: () => tenant as never } });
    await expect(client.getOrLoad("key", () => 1)).rejects.toThrow("tenant must be");
  },
);

test.each<object>([current, {}, { current: "a" }, ...["plan:", [""], ["a@"]].map((shared) => ({ current, shared }))])(
  "mistaken option %#",
  (tenants) => expect(() => new Client(TARGET, { tenants: tenants as never })).toThrow(InvalidArgumentError),
);

test("a stub takes only stored keys", async () => {
  const client = connect();
  await current.run("a", async () => {
    await expect(client.stub(ClusterServiceClient, "fans:1")).rejects.toThrow("storedKey");
    expect(client.storedKey("fans:1")).toBe("fans:@t=a:1");
    for (const key of ["fans:@t=a:1", "plan:1", undefined]) {
      expect(await client.stub(ClusterServiceClient, key)).toBeInstanceOf(ClusterServiceClient);
    }
  });
});

test("a prefix that looks like a pattern is questioned", () => {
  const warnings: string[] = [];
  const onError = ({ message }: Error) => void warnings.push(message);
  connect({ onError, tenants: { current, shared: ["plan:", "{plans}:"] }, nearCache: { prefixes: ["", "a%20b"] } });
  connect({ onError, tenants: { current, shared: ["plan:*"] }, nearCache: { prefixes: ["user:${id}"] } });
  expect(warnings).toEqual([expect.stringMatching(/shared, "plan:\*" .* write "plan:" .*prefixes, .* write "user:" /)]);
});

test("a store without protection refuses tenants, and lets no wrap share a load or keep a copy", async () => {
  const errors: string[] = [];
  const client = connect({ onError: ({ message }) => void errors.push(message) });
  const keyv = quiet(new Keyv({ store: new KeyvStore(client) }));
  await current.run("a", async () => {
    await expect(keyv.get("key")).rejects.toThrow("protect");
    expect([await keyv.set("key", 1), errors]).toEqual([false, Array(2).fill(expect.stringContaining("protect"))]);
    for (const cache of [[keyv], [new Keyv(), keyv]].map((stores) => createCache({ stores }))) {
      for (const value of [1, 2]) await expect(cache.wrap("key", () => value)).rejects.toThrow("protect");
    }
  });
});

test.each([undefined, true, false])("Keyv keeps tenants apart, with Keyv 5's useKeyPrefix %s", async (useKeyPrefix) => {
  const errors: string[] = [];
  const client = connect({ onError: ({ message }) => void errors.push(message) });
  const { keyv, read, fill } = keyvOf(client, {}, useKeyPrefix);
  const [long, longShared] = ["x".repeat(2000), "plan:".padEnd(2000)];
  for (const key of ["plan:1", longShared]) await keyv.set(key, "all");
  for (const change of [(key: string) => keyv.delete(key), (key: string) => keyv.delete([key]), () => keyv.clear()]) {
    for (const key of ["key", long]) {
      await fill(key);
      expect(await read(key)).toEqual(["a", "b", undefined]);
      await current.run("a", () => change(key));
      expect(await read(key)).toEqual([undefined, "b", undefined]);
    }
  }
  expect([await keyv.set("key", 1), await keyv.delete("key"), await keyv.clear()]).toEqual([false, false, undefined]);
  const forKey = 'tenant must be set, since "key" is not shared, got none';
  expect(errors).toEqual([forKey, forKey, "tenant must be given, got none"]);
  for (const key of ["plan:1", longShared]) expect(await read(key)).toEqual(["all", "all", "all"]);
});

test.each(["delete", "clear"] as const)("a tenant's failed %s is made up for, for it alone", async (write) => {
  const client = connect();
  const { keyv, read, fill } = keyvOf(client);
  await fill("key");
  await refusing(client, () => current.run("a", () => keyv[write]("key")));
  expect(await read("key")).toEqual([undefined, "b", undefined]);
  await current.run("b", () => keyv.disconnect());
  expect(await read("key")).toEqual([undefined, "b", undefined]);
});

test("Keyv's near cache has copies for each tenant", async () => {
  const client = connect();
  const { read, fill } = keyvOf(client, { nearCache: true });
  await fill("key");
  do expect(await read("key")).toEqual(["a", "b", undefined]);
  while (client.nearCacheStats().hits < 4 || client.nearCacheStats().copies < 2);
});
