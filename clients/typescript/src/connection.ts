import { performance } from "node:perf_hooks";
import type * as grpc from "@grpc/grpc-js";
import { Metadata } from "@grpc/grpc-js";
import { backoff } from "./abort.js";
import { Batch } from "./batch.js";
import { Effect, type Call, type Invoke } from "./call.js";
import { NodeClock } from "./clock.js";
import { DeadlineExceededError, UnauthenticatedError, UnavailableError, type CacheError } from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import { CUT_OFF, fromCall, fromStatus, INCONCLUSIVE, isTransient } from "./status.js";
import { clearTimeout, setImmediate, setTimeout } from "./timers.js";
import { decodeResponse, encodeRequest } from "./wire.js";
import type { Pacer } from "./pacer.js";

const MAX_MESSAGE_CALLS = 1000;
const MAX_MESSAGE_BYTES = 1024 * 1024;
/** A node stops reading at this many batches without a response. */
const MAX_BATCHES_IN_FLIGHT = 64;
const MAX_BYTES_IN_FLIGHT = 4 * 1024 * 1024;
/** The number of nodes behind one address whose clocks are remembered. */
const MAX_CLOCKS = 64;
const MAX_RECONNECT_PAUSE_MS = 1000;
/** One refusal says little, because a load balancer may lead to another node the next time. */
const FAILURES_UNTIL_DOWN = 4;
const PENALTY_MS = 1000;
const NO_FIELDS = driver.ExchangeRequest.create();

/** How a connection reports to its router. */
export interface Listener {
  /** The stream has opened or ended. */
  onStateChange(connection: Connection): void;
  onResponse(connection: Connection, ringEpoch: bigint, now: number): void;
  onResult(call: Call, result: unknown): void;
  onFailure(call: Call, connection: Connection, error: CacheError): void;
  /** Whether the call must wait for an abandoned write. */
  isHeldBack(call: Call): boolean;
  /** The call was not sent, and needs routing again. */
  onReturned(call: Call): void;
  /** A lease was granted that no caller receives. */
  onUnwantedLease(key: string, token: Buffer): void;
  onClose(connection: Connection): void;
}

/**
 * The channel to one address, with an Exchange stream that reopens by itself.
 * All calls of one turn of the event loop are sent together.
 */
export class Connection {
  /** Why the last stream ended. */
  error?: CacheError;
  #stub?: driver.DriverServiceClient;
  #stream?: grpc.ClientDuplexStream<driver.ExchangeRequest, driver.ExchangeResponse>;
  /** The clock of the stream's node. The stream counts as open once it is known. */
  #clock?: NodeClock;
  /** The clocks for unary calls by their ids, since a load balancer may pass each call to another node. */
  readonly #unaryClocks = new Map<string, NodeClock>();
  readonly #unaryCalls = new Set<{ rpc?: grpc.ClientUnaryCall | void }>();
  #queue: Call[] = [];
  /** Writes of exact keys that wait until fewer of them are in flight. */
  readonly #deferred: Call[] = [];
  /** No queued or deferred call has an earlier deadline. */
  #firstDeadline = Infinity;
  readonly #inFlight = new Map<number, Batch>();
  #bytesInFlight = 0;
  #lastBatchId = 0;
  #flushing?: NodeJS.Immediate;
  #reopening?: NodeJS.Timeout;
  #failures = 0;
  /** Whether a batch has expired since the last response. A node that wakes up answers it, so it needs no probe. */
  #isSilent = false;
  #penalizedUntil = 0;

  constructor(
    readonly address: string,
    private readonly dial: () => driver.DriverServiceClient,
    private readonly listener: Listener,
    private readonly pacer: Pacer,
  ) {}

  get stub(): driver.DriverServiceClient {
    return (this.#stub ??= this.dial());
  }

  /** Opens the stream, unless that was done before. */
  start(): void {
    if (!this.#stream && !this.#reopening) this.pacer.run(this.#open);
  }

  get isOpen(): boolean {
    return this.#clock !== undefined;
  }

  get isResponsive(): boolean {
    return this.isOpen && !this.#isSilent;
  }

  /** Whether the node is up, but has no room for the stream. */
  get isRefused(): boolean {
    return !this.isOpen && this.error?.reason === "OVERLOADED";
  }

  get isDown(): boolean {
    return !this.isOpen && !this.isRefused && this.#failures >= FAILURES_UNTIL_DOWN;
  }

  get isIdle(): boolean {
    if (this.#unaryCalls.size || this.#queue.length || this.#deferred.length) return false;
    return [...this.#inFlight.values()].every((batch) => batch.isExpired);
  }

  get #isFull(): boolean {
    return this.#inFlight.size >= MAX_BATCHES_IN_FLIGHT || this.#bytesInFlight >= MAX_BYTES_IN_FLIGHT;
  }

  /** Writes of exact keys may wait for near caches, so they leave half of the room in flight to other calls. */
  get #defersExactWrites(): boolean {
    let [batches, bytes] = [0, 0];
    for (const batch of this.#inFlight.values()) {
      if (batch.calls[0].exactNamespace === undefined) continue;
      batches++;
      bytes += batch.bytes;
    }
    return batches >= MAX_BATCHES_IN_FLIGHT / 2 || bytes >= MAX_BYTES_IN_FLIGHT / 2;
  }

  isHealthy(now: number): boolean {
    return this.isResponsive && now >= this.#penalizedUntil;
  }

  /** Makes one attempt at the call. The connection must be open. */
  send(call: Call): void {
    if (call.request.kind === "unary") return this.#sendUnary(call, call.request.invoke);
    this.#queue.push(call);
    this.#firstDeadline = Math.min(this.#firstDeadline, call.deadline);
    this.#flushing ??= setImmediate(this.#flush);
  }

  /**
   * Fails the attempts that have expired, and returns the calls that cannot be sent.
   * `hasAborts` is whether any call was aborted since the last time.
   */
  expire(now: number, hasAborts: boolean): void {
    for (const batch of this.#inFlight.values()) {
      if (batch.isExpired || now < batch.expiresAt) continue;
      batch.isExpired = this.#isSilent = true;
      this.#fail(batch.calls, new DeadlineExceededError(`${this.address} did not respond in time`), true);
    }
    if (!this.#isFull) return this.#resume();
    // To search or route a long queue at each check would take quadratic time.
    const isAborted = hasAborts && [this.#queue, this.#deferred].some((calls) => calls.some((call) => call.isSettled));
    if (isAborted || now >= this.#firstDeadline || !this.isHealthy(now)) this.#returnQueue();
  }

  /** Closes the channel. No caller may be waiting for it. */
  close(): void {
    this.listener.onClose(this);
    clearTimeout(this.#reopening);
    this.#cancelStream();
    for (const { rpc } of this.#unaryCalls) if (rpc) rpc.cancel();
    this.pacer.cancel(this.#open);
    this.#stub?.close();
  }

  readonly #open = (): void => {
    const { path } = driver.DriverServiceService.exchange;
    const stream = (this.#stream = this.stub.makeBidiStreamRequest(path, encodeRequest, decodeResponse));
    stream.on("metadata", (headers: Metadata) => {
      const reading = Number(headers.get("cacheservice-clock-ms")[0]);
      if (stream !== this.#stream || !Number.isSafeInteger(reading)) return;
      this.#clock = new NodeClock(reading, performance.now());
      this.#isSilent = false;
      this.listener.onStateChange(this);
    });
    stream.on("data", (response: driver.ExchangeResponse) => {
      if (stream === this.#stream) this.#receive(response);
    });
    stream.on("error", (status: grpc.ServiceError) => {
      if (stream === this.#stream) this.#reopen(fromCall(this.address, status), true);
    });
    stream.on("end", () => {
      if (stream === this.#stream) this.#reopen(new UnavailableError(`${this.address} is stopping`), false);
    });
  };

  #cancelStream(): void {
    const stream = this.#stream;
    this.#stream = this.#clock = undefined;
    stream?.cancel();
  }

  #reopen(error: CacheError, maybeExecuted: boolean): void {
    this.error = error;
    this.#failures = this.isOpen ? 1 : this.#failures + 1;
    this.#cancelStream();
    this.#reopening = setTimeout(() => this.pacer.run(this.#open), backoff(this.#failures, MAX_RECONNECT_PAUSE_MS));
    const calls = [...this.#inFlight.values()].flatMap((batch) => (batch.isExpired ? [] : batch.calls));
    this.#inFlight.clear();
    this.#bytesInFlight = 0;
    if (maybeExecuted) for (const call of calls) call.lostUntil = Math.max(call.lostUntil, call.inFlightUntil);
    // The next stream presents the current token.
    const failure = error instanceof UnauthenticatedError ? new UnavailableError(error.message) : error;
    this.#fail(calls, failure, maybeExecuted);
    this.#returnQueue();
    this.listener.onStateChange(this);
  }

  #returnQueue(): void {
    this.#firstDeadline = Infinity;
    for (const call of [...this.#deferred.splice(0), ...this.#queue.splice(0)]) this.listener.onReturned(call);
  }

  #resume(): void {
    if (this.#deferred.length) this.#queue = this.#deferred.splice(0).concat(this.#queue);
    if (this.#queue.length) this.#flushing ??= setImmediate(this.#flush);
  }

  readonly #flush = (): void => {
    this.#flushing = undefined;
    while (this.#stream && this.#clock && this.#queue.length && !this.#isFull) {
      const now = performance.now();
      const requests = [];
      const batches = Batch.group(this.#takeMessage(now), now);
      for (const batch of batches) {
        this.#inFlight.set(++this.#lastBatchId, batch);
        this.#bytesInFlight += batch.bytes;
        const [batchId, deadlineMs] = [BigInt(this.#lastBatchId), this.#clock.deadline(batch.expiresAt)];
        const flat = batches.length === 1 && batch.flatRequest(batchId, deadlineMs);
        requests.push(flat ? { ...NO_FIELDS, flat } : batch.request(batchId, deadlineMs));
      }
      if (requests.length) this.#stream.write(Object.assign(requests[0], { more: requests.slice(1) }));
    }
  };

  /** Removes the calls for one message from the queue. */
  #takeMessage(now: number): Call[] {
    const limit = Math.min(MAX_MESSAGE_CALLS, this.#queue.length);
    let count = 1;
    let bytes = this.#queue[0].bytes;
    while (count < limit && (bytes += this.#queue[count].bytes) <= MAX_MESSAGE_BYTES) count++;
    const calls = [];
    let defers: boolean | undefined;
    for (const call of this.#queue.splice(0, count)) {
      // An abort may have been reported since the call was queued, even one that happened before.
      if (call.isSettled || now >= call.deadline || this.listener.isHeldBack(call)) this.listener.onReturned(call);
      else if (call.exactNamespace !== undefined && (defers ??= this.#defersExactWrites)) this.#deferred.push(call);
      else calls.push(call);
    }
    return calls;
  }

  #receive(response: driver.ExchangeResponse): void {
    const now = performance.now();
    this.#isSilent = false;
    this.#clock?.observe(Number(response.clockMs), now);
    const batch = this.#inFlight.get(Number(response.batchId));
    if (!batch) return;
    let refusal, results, errors;
    try {
      refusal = response.refused && fromStatus(response.refused);
      results = refusal ? [] : batch.results(response);
      errors = new Map(response.errors.map(({ index, status }) => [index, fromStatus(status!)]));
    } catch (cause) {
      return this.#reopen(new UnavailableError(`${this.address} sent a malformed response`, { cause }), true);
    }
    if (refusal instanceof UnauthenticatedError) return this.#reopen(refusal, true);
    this.#inFlight.delete(Number(response.batchId));
    this.#bytesInFlight -= batch.bytes;
    this.#resume();
    this.listener.onResponse(this, response.ringEpoch, now);
    for (const { index, token } of batch.leases(response)) {
      const call = batch.calls[index];
      if (call && (batch.isExpired || call.isSettled || errors.has(index)))
        this.listener.onUnwantedLease(call.key, token);
    }
    if (batch.isExpired) return;
    if (refusal) return this.#fail(batch.calls, refusal, false);
    batch.calls.forEach((call, index) => {
      const error = errors.size ? errors.get(batch.rowOf(index)) : undefined;
      if (error) this.#fail([call], error, INCONCLUSIVE.has(error.reason));
      else this.#succeed(call, results[index]);
    });
  }

  #sendUnary(call: Call, invoke: Invoke<unknown>): void {
    const now = performance.now();
    const expiresAt = (call.inFlightUntil = call.attemptExpiry(now));
    const metadata = new Metadata();
    if (call.trace) metadata.set("traceparent", call.trace.parent);
    if (call.trace?.state) metadata.set("tracestate", call.trace.state);
    const clocks = call.isDryRun ? [] : [...this.#unaryClocks];
    if (call.effect !== Effect.None) {
      const deadlines = clocks.map(([id, clock]) => `${id}=${clock.deadline(expiresAt)}`);
      metadata.set("cacheservice-deadline", deadlines.join() || "unknown");
    }
    const mayInvalidate = call.effect === Effect.Invalidation && clocks.length > 0;
    const options = { deadline: Date.now() + Math.ceil(expiresAt - now) };
    const attempt: { rpc?: grpc.ClientUnaryCall | void } = {};
    this.#unaryCalls.add(attempt);
    attempt.rpc = invoke(this.stub, metadata, options, (status, response) => {
      this.#unaryCalls.delete(attempt);
      if (!status) return this.#succeed(call, response);
      const error = fromCall(this.address, status);
      const outcome = error.metadata.invalidation;
      const mayHaveBegun = isTransient(error) || error.reason === "INTERNAL";
      if (mayInvalidate && mayHaveBegun && outcome !== "refused") call.mayBePartial = outcome !== "applied";
      const maybeExecuted = INCONCLUSIVE.has(error.reason);
      // An old reading shortens every deadline, so it may be the cause of a timeout.
      if (maybeExecuted || this.#unaryClocks.size >= MAX_CLOCKS) this.#unaryClocks.clear();
      const { clock_id: id, clock_ms: reading } = error.metadata;
      if (id) this.#unaryClocks.set(encodeURIComponent(id), new NodeClock(Number(reading), performance.now()));
      if (maybeExecuted) this.#penalizedUntil = performance.now() + PENALTY_MS;
      // No node publishes a message that has no deadline on its clock.
      const isLost = maybeExecuted && (call.effect !== Effect.Once || clocks.length > 0);
      if (isLost) call.lostUntil = Math.max(call.lostUntil, expiresAt);
      this.#fail([call], error, isLost);
    });
  }

  #succeed(call: Call, result: unknown): void {
    call.inFlightUntil = 0;
    call.mayBePartial = false;
    this.listener.onResult(call, result);
  }

  #fail(calls: Call[], error: CacheError, maybeExecuted: boolean): void {
    if (CUT_OFF.has(error.reason) && !error.metadata.resend) this.#penalizedUntil = performance.now() + PENALTY_MS;
    for (const call of calls) {
      call.inFlightUntil = 0;
      call.maybeExecuted ||= maybeExecuted;
      this.listener.onFailure(call, this, error);
    }
  }
}
