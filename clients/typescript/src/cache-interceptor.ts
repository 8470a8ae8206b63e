// Makes NestJS's CacheInterceptor store a response for the tenant of its request. It calls `set` when the handler's
// observable emits, and that may be in the context of a socket which another tenant has opened. NestJS has no hook
// between the two, so this module wraps the method `intercept`. That changes nothing for caches without tenants.
// For the application's other interceptors, a handler's observable emits in the context of its request, as a promise does.

import { AsyncLocalStorage } from "node:async_hooks";
import { bindCache, refusalOf, responding, UNKNOWN } from "./bound-calls.js";

interface Observer {
  next(value: unknown): void;
  error(error: unknown): void;
  complete(): void;
}

interface Observable {
  subscribe(observer: Observer): unknown;
}

interface Interceptor {
  cacheManager?: { stores?: readonly object[] };
  intercept(context: unknown, next: { handle(): Observable }): Observable | Promise<Observable>;
}

/** Runs the interceptors of one request, with the handler after the last. */
interface Consumer {
  intercept(interceptors: readonly Interceptor[] | undefined, ...rest: unknown[]): unknown;
}

/** The application's own packages. */
interface Nest {
  CacheModule: Function;
  CacheInterceptor: { prototype: Interceptor };
  InterceptorsConsumer: { prototype: Consumer };
  Observable: new (subscribe: (observer: Observer) => unknown) => Observable;
}

const wrappers = new WeakSet<Function>();

/** Covers the interceptors that are created from now on, if the application has NestJS. */
export function wrapInterceptors(): void {
  const nest = loadNest();
  if (!nest) return;
  keepContexts(nest);
  const { prototype } = nest.CacheInterceptor;
  wrapIntercept(prototype, nest);
  // A subclass may have an `intercept` of its own. The constructor's assignment shows each class that is in use.
  Object.defineProperty(prototype, "cacheManager", {
    configurable: true,
    set(this: Interceptor, value: Interceptor["cacheManager"]) {
      Object.defineProperty(this, "cacheManager", { value, configurable: true, enumerable: true, writable: true });
      if (bindCache(value)) wrapIntercept(Object.getPrototypeOf(this), nest);
    },
  });
}

/** Whether the interceptors that come with this class of modules are those that `wrapInterceptors` covers. */
export function coversModule(module: object): boolean {
  const own = loadNest()?.CacheModule;
  return own !== undefined && (own === module || own.isPrototypeOf(module));
}

function loadNest(): Nest | undefined {
  if (!("getMetadata" in Reflect)) return undefined; // NestJS adds it.
  try {
    // Within `try`, bundlers accept that they are missing.
    const { CacheModule, CacheInterceptor } = require("@nestjs/cache-manager");
    const { InterceptorsConsumer } = require("@nestjs/core/interceptors");
    return { CacheModule, CacheInterceptor, InterceptorsConsumer, Observable: require("rxjs").Observable };
  } catch {
    return undefined;
  }
}

/** Adds an innermost interceptor to each handler that has any. NestJS lets modules add only outer ones. */
function keepContexts(nest: Nest): void {
  const { prototype } = nest.InterceptorsConsumer;
  const original = prototype.intercept;
  if (wrappers.has(original)) return;
  const last: Interceptor = { intercept: (_, next) => emitting(nest, next.handle(), AsyncLocalStorage.snapshot()) };
  prototype.intercept = function (interceptors, ...rest) {
    return original.call(this, interceptors?.length ? [...interceptors, last] : interceptors, ...rest);
  };
  wrappers.add(prototype.intercept);
}

function wrapIntercept(prototype: Interceptor, nest: Nest): void {
  const original = prototype.intercept;
  if (wrappers.has(original)) return;
  const intercept: Interceptor["intercept"] = function (this: Interceptor, context, next) {
    const store = bindCache(this.cacheManager);
    if (!store) return original.call(this, context, next);
    const refusal = refusalOf(this.cacheManager!);
    if (refusal) {
      store.report(refusal);
      return Promise.resolve(next.handle());
    }
    const began = store.currentNames();
    const handle = () => {
      const names = store.currentNames().equals(began) ? began : UNKNOWN;
      return emitting(nest, next.handle(), (emit) => responding.run(names, emit));
    };
    const result = original.call(this, context, { handle });
    if (this.intercept !== intercept) return result; // A subclass has called it, and may store the response too.
    const leave = (responses: Observable) => emitting(nest, responses, (emit) => responding.exit(emit));
    return "subscribe" in result ? leave(result) : result.then(leave);
  };
  wrappers.add((prototype.intercept = intercept));
}

/** Returns the same observable, but `around` runs each of its notifications. */
function emitting(nest: Nest, source: Observable, around: (emit: () => void) => void): Observable {
  return new nest.Observable((observer) =>
    source.subscribe({
      next: (value) => around(() => observer.next(value)),
      error: (error) => around(() => observer.error(error)),
      complete: () => around(() => observer.complete()),
    }),
  );
}
