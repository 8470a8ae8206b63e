import { clearTimeout, delay, setTimeout } from "./timers.js";

const callbacks = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls back when the signal aborts, and returns a function that unsubscribes.
 * All callbacks of a signal share one listener, because Node.js warns of a leak beyond ten.
 */
export function onAbort(signal: AbortSignal, callback: () => void): () => void {
  if (signal.aborted) {
    callback();
    return () => {};
  }
  const all = callbacks.get(signal) ?? new Set();
  if (!all.size) {
    callbacks.set(signal, all);
    signal.addEventListener("abort", notify);
  }
  all.add(callback);
  return () => {
    // Node.js does not collect a signal of AbortSignal.any or AbortSignal.timeout while it has a listener.
    if (all.delete(callback) && !all.size) signal.removeEventListener("abort", notify);
  };
}

function notify(this: AbortSignal): void {
  callbacks.get(this)?.forEach((callback) => callback());
}

/**
 * Returns a function that makes a signal call `onHeeded` whenever code asks about it, listens to it, or is stopped by
 * it. That function returns false for a signal that it cannot watch.
 */
export function watcher(onHeeded: (signal: AbortSignal) => void): (signal: AbortSignal) => boolean {
  const base = AbortSignal.prototype;
  const names = new Set(["aborted", "reason", "addEventListener", "throwIfAborted", ...readByAny()]);
  /** Makes `target` pass the property on to `source`. */
  const watch = (target: object, name: PropertyKey, source: object) =>
    Object.defineProperty(target, name, {
      get(this: AbortSignal) {
        if (name !== "throwIfAborted" || Reflect.get(base, "aborted", this)) onHeeded(this);
        return Reflect.get(source, name, this);
      },
      set(this: AbortSignal, value: unknown) {
        Reflect.set(source, name, value, source === base ? this : source);
      },
    });
  const watched = Object.create(base);
  for (const name of names) watch(watched, name, base);
  return (signal) => {
    if (Object.getPrototypeOf(signal) !== base) return Object.getPrototypeOf(signal) === watched;
    if (!Object.isExtensible(signal)) return false;
    for (const name of names)
      if (Object.hasOwn(signal, name)) watch(signal, name, { [name]: Reflect.get(signal, name) });
    return Reflect.setPrototypeOf(signal, watched);
  };
}

/** Returns the inherited properties that AbortSignal.any reads. It adds no listener, and they are internal to Node.js. */
function readByAny(): PropertyKey[] {
  const names: PropertyKey[] = [];
  const recorder = new Proxy(Object.create(AbortSignal.prototype), {
    get(target, name, signal) {
      names.push(name);
      return Reflect.get(target, name, signal);
    },
  });
  AbortSignal.any([Object.setPrototypeOf(new AbortController().signal, recorder)]);
  return names;
}

/** Waits for the promise, or rejects with the signal's reason. The promise's work continues. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const unsubscribe = onAbort(signal, () => reject(signal.reason));
    promise.then(resolve, reject).finally(unsubscribe);
  });
}

/** Waits for the promise, or returns undefined after `ms`. */
export function within<T>(promise: Promise<T>, ms: number): Promise<T | undefined> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, Math.max(0, Math.ceil(ms)), undefined);
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}

/** Like Promise.all, but rejects only when all calls have ended, so that none overtakes the caller's next one. */
export function allEnded<T>(calls: Promise<T>[]): Promise<T[]> {
  return Promise.all(calls).catch(() => Promise.allSettled(calls).then(() => Promise.all(calls)));
}

export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return abortable(delay(ms), signal);
}

/** Returns the pause in milliseconds after so many failures: exponential from 10 ms, with jitter. */
export function backoff(failures: number, maxMs: number): number {
  return Math.min(maxMs, 10 * 2 ** failures) * (0.5 + Math.random() / 2);
}
