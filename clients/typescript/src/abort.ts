import { clearTimeout, setTimeout } from "node:timers";
import { setTimeout as delay } from "node:timers/promises";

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
  const watched = Object.create(base);
  for (const name of ["aborted", "reason", "addEventListener", "throwIfAborted"]) {
    Object.defineProperty(watched, name, {
      get(this: AbortSignal) {
        // `aborted` counts even while it is false: AbortSignal.any reads only that, and adds no listener.
        if (name !== "throwIfAborted" || Reflect.get(base, "aborted", this)) onHeeded(this);
        return Reflect.get(base, name, this);
      },
      set(this: AbortSignal, value: unknown) {
        Reflect.set(base, name, value, this);
      },
    });
  }
  return (signal) => [base, watched].includes(Object.getPrototypeOf(signal)) && Reflect.setPrototypeOf(signal, watched);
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

export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return abortable(delay(ms), signal);
}

/** Returns the pause in milliseconds after so many failures: exponential from 10 ms, with jitter. */
export function backoff(failures: number, maxMs: number): number {
  return Math.min(maxMs, 10 * 2 ** failures) * (0.5 + Math.random() / 2);
}
