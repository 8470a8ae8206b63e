// A NestJS application with tenants, in the project that tests/e2e/languages/test_ts_package.py has made. It ends with an error
// if a tenant gets another's response, or if no response is cached.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { cpSync } from "node:fs";
import { CACHE_MANAGER, CacheInterceptor, CacheKey, CacheModule, CacheTTL } from "@nestjs/cache-manager";
import { Controller, Get, Inject, Module, UseInterceptors } from "@nestjs/common";
import { APP_INTERCEPTOR, ExternalContextCreator, NestFactory } from "@nestjs/core";
import { FastifyAdapter } from "@nestjs/platform-fastify";
import { Cacheable } from "cacheable";
import { Keyv } from "keyv";
import { Observable, of, tap } from "rxjs";
import { Client } from "cacheservice";
import { KeyvStore } from "cacheservice/keyv";
import { protect } from "cacheservice/nestjs";

const HOUR_MS = 3_600_000;
const caller = new AsyncLocalStorage();
const as = (tenant, work) => caller.run({ tenant }, work);
const current = () => caller.getStore()?.tenant;
const errors = [];
const onError = ({ message }) => errors.push(message);
const client = new Client(process.env.CACHE, { timeoutMs: 30_000, tenants: { current }, onError });

/** Emits as a shared socket does, in the context of the tenant that has opened it. */
function fromSocket(...values) {
  return new Observable((observer) => {
    as("opener", () => setImmediate(() => (values.forEach((value) => observer.next(value)), observer.complete())));
  });
}

const HANDLERS = {
  promise: async (response) => response,
  observable: (response) => fromSocket(response),
  several: (response) => fromSocket("first", response),
  switching: (response) => ((caller.getStore().tenant = "opener"), response),
};

class Tracking extends CacheInterceptor {
  #start = "tracked";
  trackBy(context) {
    return this.#start + super.trackBy(context);
  }
}

class Rewritten extends CacheInterceptor {
  async intercept(context, next) {
    const key = this.trackBy(context);
    const found = await this.cacheManager.get(key);
    const store = async (response) => this.cacheManager.set(key, await response);
    return found ? of(found) : next.handle().pipe(tap(store));
  }
}

/** It is no subclass, so its calls have the tenant of the context in which it gets the response. */
class Handwritten {
  constructor(cache) {
    this.cache = cache;
  }
  async intercept(context, next) {
    const key = context.getArgByIndex(0).url;
    const found = await this.cache.get(key);
    return found ? of(found) : next.handle().pipe(tap((response) => void this.cache.set(key, response)));
  }
}
Inject(CACHE_MANAGER)(Handwritten, undefined, 0);

/** Its calls come after those of the cache's interceptor, and must have the tenant that it names. */
class Outer {
  intercept(_, next) {
    return next.handle().pipe(tap(() => void as("auditor", () => this.cache.set("seen", true))));
  }
}

/** Starts an application whose routes answer with their tenant, and the number of its request that has run them. */
async function start({ module, interceptor = CacheInterceptor, isGlobal, adapter }) {
  let runs = 0;
  class Routes {}
  const add = (name, handler, ...decorators) => {
    const value = (Routes.prototype[name] = () => handler(`${current()} ${++runs}`));
    for (const decorate of [Get(name), ...decorators]) decorate(Routes.prototype, name, { value });
  };
  for (const [name, handler] of Object.entries(HANDLERS)) add(name, handler);
  add("forever", HANDLERS.observable, CacheTTL(Infinity));
  add("expired", HANDLERS.observable, CacheTTL(-1));
  add("resolver", HANDLERS.observable, CacheKey("resolver"));
  Controller()(Routes);
  if (!isGlobal) UseInterceptors(interceptor)(Routes);
  const outer = new Outer();
  const providers = [{ useValue: outer }, ...(isGlobal ? [{ useClass: interceptor }] : [])];
  class App {}
  Module({
    imports: [module],
    controllers: [Routes],
    providers: [Routes, ...providers.map((each) => ({ provide: APP_INTERCEPTOR, ...each }))],
  })(App);
  const app = await NestFactory.create(App, ...(adapter ? [adapter] : []), { logger: ["error"] });
  app.use((request, _, next) => as(request.headers["x-tenant"], next));
  await app.listen(0, "127.0.0.1");
  const cache = (outer.cache = app.get(CACHE_MANAGER));
  const writes = []; // The interceptor does not wait for them.
  const { set } = cache;
  cache.set = (...given) => (writes.push(set(...given)), writes.at(-1));
  const url = await app.getUrl();
  const overHttp = async (name, tenant) => (await fetch(`${url}/${name}`, { headers: { "x-tenant": tenant } })).text();
  // This is how GraphQL calls a resolver.
  const routes = app.get(Routes);
  const resolver = app.get(ExternalContextCreator).create(routes, routes.resolver, "resolver", ...Array(5), "graphql");
  const overGraphQl = (_, tenant) => as(tenant, async () => resolver({}, { set() {}, header() {} }));
  async function ask(name, tenants) {
    runs = 0;
    const responses = [];
    for (const tenant of tenants) {
      responses.push(await (name === "resolver" ? overGraphQl : overHttp)(name, tenant));
      await Promise.allSettled(writes.splice(0));
    }
    return responses;
  }
  return { ask, cache, [Symbol.asyncDispose]: () => app.close() };
}

const options = (given = {}, ...others) => ({
  stores: [...others, new KeyvStore(client, { prefix: `keyv:${randomUUID()}:`, ...given })],
  ttl: HOUR_MS,
});
const cacheable = (layer, given) => ({ stores: [new Cacheable({ [layer]: options(given).stores[0] })], ttl: HOUR_MS });
const TENANTS = ["a", "b", "opener", "a", "b", "", ""];
const CACHED = ["a 1", "b 2", "opener 3", "a 1", "b 2", " 4", " 5"];
const UNCACHED = TENANTS.map((tenant, row) => `${tenant} ${row + 1}`);

const SAFE = {
  plain: () => ({ module: protect(CacheModule.register(options())) }),
  global: () => ({ module: protect(CacheModule.registerAsync({ useFactory: options })), isGlobal: true }),
  fastify: () => ({ module: protect(CacheModule.register(options())), adapter: new FastifyAdapter() }),
  subclass: () => ({ module: protect(CacheModule.register(options())), interceptor: Tracking }),
  rewritten: () => ({ module: protect(CacheModule.register(options())), interceptor: Rewritten }),
};
for (const [name, setup] of Object.entries({
  allowed: () => ({ module: CacheModule.register(options({ allowTenants: true })) }),
  cacheable: () => ({ module: CacheModule.register(cacheable("primary", { allowTenants: true })) }),
  ...SAFE,
})) {
  await using app = await start(setup());
  for (const route of [...Object.keys(HANDLERS), "forever", "resolver"]) {
    assert.deepEqual(await app.ask(route, TENANTS), CACHED, `${name} ${route}`);
  }
  const expiresAtOnce = name !== "rewritten" && name !== "cacheable"; // Cacheable 2 ignores a negative time.
  if (expiresAtOnce) assert.deepEqual(await app.ask("expired", TENANTS), UNCACHED, name);
  assert.deepEqual(await Promise.all(["a", "auditor"].map((it) => as(it, () => app.cache.get("seen")))), [
    undefined,
    true,
  ]);
}
{
  await using app = await start({ module: protect(CacheModule.register(options())), interceptor: Handwritten });
  for (const route of ["observable", "several"]) {
    assert.deepEqual(await app.ask(route, TENANTS.filter(Boolean)), CACHED.slice(0, -2), `handwritten ${route}`);
  }
}
assert.deepEqual(
  errors.filter((message) => !message.includes("keep running without the cache")),
  [],
);

for (const given of [{}, { allowTenants: true }]) {
  for (const belowMemory of [options(given, new Keyv()), cacheable("secondary", given)]) {
    await using app = await start({ module: CacheModule.register(belowMemory) });
    errors.length = 0;
    assert.deepEqual(await app.ask("promise", TENANTS), UNCACHED, "below a store in memory");
    assert.match(errors[0], /protect|one KeyvStore/);
  }
}

{
  // A library of the application has a copy of the package to itself.
  cpSync("node_modules/cacheservice", "node_modules/copy", { recursive: true });
  const copy = await import("copy/nestjs");
  await using app = await start({ module: copy.protect(CacheModule.register(options())) });
  assert.deepEqual(await app.ask("observable", TENANTS), CACHED, "with two copies");
}
await client.close();
