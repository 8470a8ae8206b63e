// Messages to all who have subscribed, as clients/conformance/PROTOCOL.md#topics describes.

import { randomUUID } from "node:crypto";
import { Metadata, status, type ServiceError } from "@grpc/grpc-js";
import { abortable, backoff, onAbort, sleep } from "./abort.js";
import { Effect, type Invoke, type Scope } from "./call.js";
import * as check from "./checks.js";
import type { Core } from "./core.js";
import * as pb from "./generated/cacheservice/v1/topics.js";
import { FIELDS, type CallOptions } from "./options.js";
import { isOutage } from "./status.js";
import { clearTimeout, setTimeout } from "./timers.js";
import type { Values } from "./values.js";

/** The epochs of a topic whose last position a subscription remembers. */
const MAX_SEEN = 100;
const MAX_PAUSE_MS = 1000;
const ENDED = { code: status.UNAVAILABLE, details: "the subscription has ended", metadata: new Metadata() };

export interface TopicMessage<T> {
  value: T;
}

/**
 * Messages were lost: the subscriber was too slow or disconnected, the topic's primary failed, or a message could not
 * be decoded. Reload any state that you derive from them.
 */
export interface TopicGap {
  /** 0 if their number is unknown, and possibly zero. */
  lost: number;
}

/** A call of Subscribe that has had its first response. */
interface Stream {
  first: pb.SubscribeResponse;
  rest: AsyncIterableIterator<pb.SubscribeResponse>;
}

/** @internal */
export async function publish({ router }: Core, topic: string, value: Buffer, scope: Scope): Promise<number> {
  const invoke: Invoke<unknown> = (stub, ...rest) =>
    router.cluster.stub(pb.TopicServiceClient, stub).publish({ topic, value }, ...rest);
  const request = { kind: "unary", invoke, bytes: value.length } as const;
  const response = await router.submit<pb.PublishResponse>(topic, request, Effect.Once, scope);
  return Number(response.subscribers);
}

/**
 * A topic's messages in their order, each at most once, with a gap in place of lost ones. It resumes by itself after a
 * failure. It ends when it or its client is closed, or when a `for await` over it is left.
 */
export class Subscription<T> implements AsyncIterable<TopicMessage<T> | TopicGap>, AsyncDisposable {
  readonly #core: Core;
  readonly #values: Values<T>;
  readonly #ended = new AbortController();
  readonly #leaveClient: () => void;
  /** The last sequence number of each epoch, with the latest epoch last. */
  readonly #seen = new Map<bigint, bigint>();
  /** The stream is not read while this waits for a caller, so the node notices a slow subscriber. */
  #unread?: pb.SubscribeResponse;
  #changed = Promise.withResolvers<void>();
  #failure?: unknown;

  private constructor(
    readonly topic: string,
    core: Core,
    values: Values<T>,
  ) {
    [this.#core, this.#values] = [core, values];
    this.#leaveClient = onAbort(this.#core.closed, () => this.#end(this.#core.closed.reason));
  }

  /** @internal */
  static async open<T>(core: Core, values: Values<T>, topic: string, scope: Scope): Promise<Subscription<T>> {
    const subscription = new Subscription<T>(topic, core, values);
    try {
      void subscription.#follow(await abortable(subscription.#subscribe(scope), scope.signal));
      return subscription;
    } catch (error) {
      await subscription.close();
      throw error;
    }
  }

  /** Waits for the next message or gap; undefined once the subscription is closed. An abort consumes nothing. */
  async receive(options: CallOptions = {}): Promise<TopicMessage<T> | TopicGap | undefined> {
    check.options(options, FIELDS.call);
    for (const signal = check.signal(options.signal); ; await abortable(this.#changed.promise, signal)) {
      signal?.throwIfAborted();
      if (this.#failure) throw this.#failure;
      if (this.#ended.signal.aborted) return undefined;
      if (!this.#unread) continue;
      const { value: data, gap } = this.#unread;
      this.#setUnread(undefined);
      const value = this.#values.tryDecode(data);
      return value === undefined ? { lost: gap ? Number(gap.lost) : 1 } : { value };
    }
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<TopicMessage<T> | TopicGap, void> {
    try {
      for (let item; (item = await this.receive());) yield item;
    } finally {
      await this.close();
    }
  }

  async close(): Promise<void> {
    this.#leaveClient();
    this.#end();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #end(reason?: unknown): void {
    this.#ended.abort(reason);
    this.#setUnread(undefined);
  }

  #setUnread(event: pb.SubscribeResponse | undefined): void {
    this.#unread = event;
    this.#changed.resolve();
    this.#changed = Promise.withResolvers();
  }

  /** Passes messages and gaps on, and subscribes again whenever a stream ends. */
  async #follow(stream: Stream | undefined): Promise<void> {
    for (; stream; stream = await this.#resume()) {
      try {
        await this.#pass(stream.first);
        for await (const event of stream.rest) await this.#pass(event);
      } catch {
        // If the cause lasts, the next attempt to subscribe reports it.
      }
    }
  }

  async #pass(event: pb.SubscribeResponse): Promise<void> {
    this.#ended.signal.throwIfAborted();
    const { epoch, sequence } = event.position!;
    this.#seen.delete(epoch);
    this.#seen.set(epoch, sequence);
    if (this.#seen.size > MAX_SEEN) this.#seen.delete(this.#seen.keys().next().value!);
    // A heartbeat is a change too, which frees what aborted calls of `receive` have left on the promise.
    this.#setUnread(event.value || event.gap ? event : undefined);
    while (this.#unread) await this.#changed.promise;
  }

  /** Returns undefined if the subscription has ended. */
  async #resume(): Promise<Stream | undefined> {
    const { signal } = this.#ended;
    for (let round = 1; !signal.aborted; round++) {
      try {
        await sleep(backoff(round, MAX_PAUSE_MS), signal);
        return await this.#subscribe({});
      } catch (error) {
        if (signal.aborted || isOutage(error)) continue;
        this.#failure = error;
        await this.close();
      }
    }
    return undefined;
  }

  /** A random node spreads the work, because the topic's primary sends each message once to each node. */
  #subscribe({ trace }: Scope): Promise<Stream> {
    return this.#core.router.unary(randomUUID(), Effect.None, { trace, signal: this.#ended.signal }, this.#attempt);
  }

  /** The deadline holds only for the first response. */
  readonly #attempt: Invoke<Stream> = (stub, metadata, { deadline }, done) => {
    const { signal } = this.#ended;
    const request = { topic: this.topic, seen: Array.from(this.#seen, ([epoch, sequence]) => ({ epoch, sequence })) };
    const call = this.#core.router.cluster.stub(pb.TopicServiceClient, stub).subscribe(request, metadata);
    const timer = setTimeout(() => call.cancel(), deadline - Date.now());
    const unsubscribe = onAbort(signal, () => call.cancel());
    call.on("status", unsubscribe).on("error", () => {});
    const rest = call[Symbol.asyncIterator]();
    // The node is not to blame for a cancellation.
    const fail = (error: unknown) => done(signal.aborted ? null : (error as ServiceError), undefined!);
    rest
      .next()
      .finally(() => clearTimeout(timer))
      .then(({ value: first }) => (first ? done(null, { first, rest }) : fail(ENDED)), fail);
  };
}
