// The response to a pop has the only copy of its elements. They must reach a caller, or return to their list, as
// clients/conformance/PROTOCOL.md#collections describes.

import { performance } from "node:perf_hooks";
import { abortable, backoff, onAbort, sleep, within } from "../abort.js";
import { newRequestIds } from "../batch.js";
import { Effect, type Invoke, type Scope } from "../call.js";
import { CacheError, OutcomeUnknownError } from "../errors.js";
import * as driver from "../generated/cacheservice/driver/v1/driver.js";
import * as pb from "../generated/cacheservice/v1/collections.js";
import type { Router, RouterSettings } from "../router.js";
import { fromCall, isOutage, overloadPauseMs } from "../status.js";
import { delay } from "../timers.js";
import { requestOf, type Fields } from "./operations.js";
import { acknowledgement, PopIds } from "./pop-ids.js";

/** The `reason` of the error that `onError` gets if a pop cannot be undone. */
export const ELEMENTS_LOST = "ELEMENTS_LOST";

/** One call's wait for an element. It fits into an attempt, so that a node that hangs is noticed. */
const MAX_TURN_WAIT_MS = 4000;
/** Nodes want such a result acknowledged at once. */
const LARGE_RESULT_BYTES = 16 << 10;
/** Of a response beside its elements. */
const MARGIN_BYTES = 512 << 10;
const RESULTS_KEPT_MS = 10 * 60_000;
/** Makes a retry a fetch, which executes nothing. */
const FETCH_WINDOW_SECONDS = 48 * 3600;
const MAX_PAUSE_MS = 1000;

/** By `performance.now()`. */
export interface Wait {
  began: number;
  until: number;
}

/** A write whose result can be fetched. */
interface Sent {
  key: string;
  requestId: bigint;
  began: number;
}

interface Pop extends Sent {
  atFront: boolean;
  /** Never rejects. Afterwards, the pop has its response or its error. */
  ended: Promise<void>;
  response?: driver.ListPopResponse;
  error?: unknown;
}

/** The pops of one client. */
export class Pops {
  readonly #ids = new PopIds();
  /** By key, the pops that are being undone. */
  readonly #returning = new Map<string, { queue: Pop[]; done: Promise<void> }>();
  /** The calls of `take`, and the keys in `#returning`. */
  #running = 0;
  #onDrained?: () => void;

  constructor(
    private readonly router: Router,
    private readonly closed: AbortSignal,
    private readonly settings: RouterSettings,
  ) {}

  /** Waits until the caller should pop, or its time is over. That removes nothing, so it can be aborted and repeated. */
  async awaitTurn(key: string, wait: Wait, { trace, signal: callers }: Scope): Promise<void> {
    const signal = callers ? AbortSignal.any([callers, this.closed]) : this.closed;
    for (let leftMs; (leftMs = wait.until - performance.now()) > 0;) {
      const scope = { trace, signal, extraMs: 2 * Math.min(leftMs, MAX_TURN_WAIT_MS) };
      try {
        if ((await this.router.unary(key, Effect.None, scope, this.#waiting(key, wait, signal))).isDue) return;
      } catch (error) {
        if (!(error instanceof CacheError) || error.reason !== "OVERLOADED") throw error;
        return sleep(Math.min(leftMs, overloadPauseMs(error)), signal); // The node has no room, so the caller polls.
      }
    }
  }

  /**
   * Executes a pop, and returns what `use` makes of its response. If that throws, the response's elements are pushed
   * back. An unknown outcome may take until the end of the wait to become known.
   */
  async take<R>(
    fields: Fields<"listPop"> & { key: string; atFront: boolean },
    wait: Wait,
    { signal, trace }: Scope,
    use: (response: driver.ListPopResponse) => R,
  ): Promise<R> {
    for (let returns; (returns = this.#returning.get(fields.key));) await abortable(returns.done, signal);
    signal?.throwIfAborted();
    this.closed.throwIfAborted();
    const pop = this.#send(fields, { trace });
    this.#running++;
    try {
      await abortable(pop.ended, signal).catch((reason) => {
        void this.#undo(pop);
        throw reason;
      });
      if (pop.error instanceof OutcomeUnknownError) pop.response = await this.#recover(pop, wait, signal);
      if (!pop.response) throw pop.error;
      try {
        return use(pop.response);
      } catch (error) {
        await this.#undo(pop);
        throw error;
      }
    } finally {
      this.#leave();
    }
  }

  /** Waits for the pops in flight, and for the first attempt to undo each. The client's timeout bounds their calls. */
  drain(): Promise<void> {
    return new Promise((resolve) => (this.#running ? (this.#onDrained = resolve) : resolve()));
  }

  #leave(): void {
    if (!--this.#running) this.#onDrained?.();
  }

  #waiting(key: string, { began, until }: Wait, signal: AbortSignal): Invoke<driver.ListPopResponse> {
    return (stub, metadata, options, done) => {
      const [now, attemptMs] = [performance.now(), options.deadline - Date.now()];
      const spareMs = Math.min(this.settings.timeoutMs, attemptMs) / 2;
      const waitSeconds = Math.max(1, Math.min(until - now, MAX_TURN_WAIT_MS, attemptMs - spareMs)) / 1000;
      const request = driver.ListPopRequest.create({ key, waitOnly: true, waitSeconds, waitedMs: (now - began) >>> 0 });
      let unsubscribe: (() => void) | undefined;
      const rpc = this.#service(stub).listPop(request, metadata, options, (error, response) => {
        unsubscribe?.();
        done(signal.aborted ? null : error, response); // The node is not to blame for a cancellation.
      });
      unsubscribe = onAbort(signal, () => rpc.cancel()); // Or it would take the turn of the next caller.
      return rpc;
    };
  }

  /** Starts a pop, which no signal aborts. */
  #send(fields: Fields<"listPop"> & { key: string; atFront: boolean }, scope: Scope): Pop {
    const [{ key, atFront }, requestId] = [fields, this.#ids.take()];
    const request = requestOf("listPop", Object.assign(fields, { maxBytes: this.#maxBytes }), requestId);
    const ended = this.router.submit<driver.KeyResult>(key, request, Effect.Once, scope).then(
      ({ collection }) => this.#acknowledge(pop, (pop.response = collection!.listPop!)),
      (error) => void (pop.error = error),
    );
    const pop: Pop = { key, atFront, requestId, began: performance.now(), ended };
    return pop;
  }

  get #maxBytes(): number {
    return Math.max(1, this.router.cluster.maxResponseBytes - MARGIN_BYTES);
  }

  /** Lets the nodes drop their copies of a result. They do that anyway in the end. */
  #acknowledge({ key, requestId }: Sent, { elements }: driver.ListPopResponse): void {
    const free = () => this.#ids.free(requestId);
    if (elements.reduce((bytes, { length }) => bytes + length, 0) < LARGE_RESULT_BYTES) return free();
    const revoke = { key, requestId: acknowledgement(requestId) };
    this.router.operation(key, { revoke }, Effect.None, { isRenewal: true }).then(free, free);
  }

  /** Fetches the result of a pop whose outcome is unknown. If that takes too long, the pop is undone later. */
  async #recover(pop: Pop, { until }: Wait, signal?: AbortSignal): Promise<driver.ListPopResponse | undefined> {
    const fetched = this.#fetchPop(pop);
    const response = await abortable(within(fetched, until - performance.now()), signal).catch(() => undefined);
    if (!response) void fetched.then((late) => late && this.#pushBack(pop, late));
    return response;
  }

  /** Pushes a pop's elements back once it has ended. Later calls for its key wait for that. */
  #undo(pop: Pop): Promise<void> {
    const returns = this.#returning.get(pop.key);
    if (returns) return (returns.queue.push(pop), returns.done);
    const queue = [pop];
    const done = this.#reverse(pop.key, queue);
    this.#returning.set(pop.key, { queue, done });
    return done;
  }

  async #reverse(key: string, queue: Pop[]): Promise<void> {
    const release = this.router.holdBack(key);
    this.#running++;
    while (queue.length) {
      for (const { ended } of queue) await ended;
      // The latest first restores the order of the elements. One that has emptied the list has the version 0.
      const order = ({ response }: Pop) => BigInt.asUintN(64, (response?.state?.version ?? 0n) - 1n);
      for (const pop of queue.splice(0).sort((one, other) => Number(order(other) - order(one)))) {
        if (pop.response) await this.#pushBack(pop, pop.response);
        else if (pop.error instanceof OutcomeUnknownError) {
          void this.#fetchPop(pop).then((late) => late && this.#pushBack(pop, late));
        }
      }
    }
    this.#returning.delete(key);
    release();
    this.#leave();
  }

  /** Restores the elements, and the time to live and tags of a list that they have emptied. It repeats in the background. */
  async #pushBack({ key, atFront }: Pop, { elements, ttlSeconds, tags }: driver.ListPopResponse): Promise<void> {
    if (!elements.length) return;
    const fields = { key, atFront, elements: elements.toReversed(), options: { ttlSeconds, tags } };
    const push = async () => {
      const sent = { key, requestId: newRequestIds(1), began: performance.now() };
      const request = requestOf("listPush", fields, sent.requestId);
      return this.router.submit(key, request, Effect.Once, { isRenewal: true }).then(
        () => undefined,
        (error: unknown) => ({ ...sent, error }),
      );
    };
    const failure = await push();
    if (failure) this.#repeatPush(failure, push).catch((cause) => this.#reportLoss(key, cause));
  }

  /** Repeats a push for some minutes, while it is known not to have been executed. */
  async #repeatPush<Failure extends Sent & { error: unknown }>(
    failure: Failure | undefined,
    push: () => Promise<Failure | undefined>,
  ): Promise<void> {
    for (let round = 1, giveUpAt = performance.now() + RESULTS_KEPT_MS; failure; failure = await push()) {
      const { key, error } = failure;
      if (!isOutage(error) || performance.now() > giveUpAt) throw error;
      const fetch = (options: pb.CollectionOptions): Invoke<pb.ListPushResponse> => {
        const request = pb.ListPushRequest.create({ key, options });
        return (stub, ...rest) => this.router.cluster.stub(pb.CollectionServiceClient, stub).listPush(request, ...rest);
      };
      if (error instanceof OutcomeUnknownError && (await this.#fetch(failure, fetch))) return;
      await sleep(backoff(round++, MAX_PAUSE_MS), this.closed);
    }
  }

  /** Returns the recorded response, an empty one if the pop was not executed, or undefined if no node can tell. */
  async #fetchPop(pop: Pop): Promise<driver.ListPopResponse | undefined> {
    const fetch = (options: pb.CollectionOptions): Invoke<driver.ListPopResponse> => {
      const request = driver.ListPopRequest.create({ key: pop.key, options, maxBytes: this.#maxBytes });
      return (stub, ...rest) => this.#service(stub).listPop(request, ...rest);
    };
    try {
      return (await this.#fetch(pop, fetch)) ?? driver.ListPopResponse.create({ state: {} });
    } catch (cause) {
      return void this.#reportLoss(pop.key, cause);
    }
  }

  /** Asks for a write's recorded result, for as long as nodes keep it. Returns undefined if it was not executed. */
  async #fetch<R>(
    { key, requestId, began }: Sent,
    fetch: (options: pb.CollectionOptions) => Invoke<R>,
  ): Promise<R | undefined> {
    const expiresInMs = began + this.settings.timeoutMs - performance.now(); // The last of its attempts.
    await abortable(delay(Math.max(0, expiresInMs), undefined, { ref: false }), this.closed);
    const invoke = fetch(
      pb.CollectionOptions.create({ attempt: { requestId, retryWindowSeconds: FETCH_WINDOW_SECONDS } }),
    );
    // Another attempt would get the same refusal, so the router takes it for a result.
    const attempt: Invoke<R | CacheError> = (stub, metadata, options, done) =>
      invoke(stub, metadata, options, (status, response) => {
        const error = status && fromCall("a node", status);
        if (error && (error.metadata.records_ms || error.metadata.field === "request_id")) done(null, error);
        else done(status, response);
      });
    for (let round = 1; ; round++) {
      let result;
      try {
        result = await this.router.unary(key, Effect.None, { signal: this.closed, isRenewal: true }, attempt);
      } catch (error) {
        if (!isOutage(error) || performance.now() - began > RESULTS_KEPT_MS) throw error;
        await sleep(backoff(round, MAX_PAUSE_MS), this.closed);
        continue;
      }
      if (!(result instanceof CacheError)) return result;
      const { field, records_ms: completeMs } = result.metadata;
      if (field === "request_id" || performance.now() - began < Number(completeMs)) return undefined;
      throw result;
    }
  }

  #service(stub: driver.DriverServiceClient): driver.CollectionDriverServiceClient {
    return this.router.cluster.stub(driver.CollectionDriverServiceClient, stub);
  }

  #reportLoss(key: string, cause: unknown): void {
    const message = `elements of ${JSON.stringify(key)} may be lost, because a pop could not be undone: ${cause}`;
    this.settings.onError(new CacheError(message, { reason: ELEMENTS_LOST, metadata: { key }, cause }));
  }
}
