// Converts calls to the batches of an Exchange stream, and responses to results.

import { randomBytes } from "node:crypto";
import { Effect, hasValue, leasedRead, type Call, type Request } from "./call.js";
import { flatLease, flatten, unflatten } from "./flat.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import * as pb from "./generated/cacheservice/v1/cache.js";

const MAX_TRACES = 16;

/** Request ids count up from a random start, so that processes do not collide. */
let nextRequestId = (randomBytes(8).readBigUInt64BE() >> 3n) + 1n;

/** Returns the first of so many unused ids. */
export function newRequestIds(count: number): bigint {
  const first = nextRequestId;
  nextRequestId += BigInt(count);
  return first;
}

/** Calls of one kind that travel together: either all first attempts, or all retries. */
export class Batch {
  readonly expiresAt: number = Infinity;
  readonly bytes: number = 0;
  /** Whether the calls have gone on without the response. */
  isExpired = false;
  /** The kind of the flat request, if the batch was sent as one. */
  #flatKind?: driver.FlatKind;
  /** The row of each call, if equal reads were sent as one. */
  #rows?: number[];

  constructor(
    readonly calls: Call[],
    private readonly sentAt: number,
  ) {
    for (const call of calls) {
      this.expiresAt = Math.min(this.expiresAt, call.attemptExpiry(sentAt));
      this.bytes += call.bytes;
      call.isAlone = calls.length === 1;
    }
    for (const call of calls) call.inFlightUntil = this.expiresAt;
  }

  /**
   * Groups calls into batches. Retries stay apart, because they have less time left. So do the writes of each
   * namespace with exact copies, because they may wait for their holders.
   * A call joins the first batch of its kind in which it passes no call of its key, except that reads may pass reads.
   */
  static group(calls: Call[], now: number): Batch[] {
    if (calls.length && calls.every((call) => areAlike(call, calls[0]))) return [new Batch(calls, now)];
    const groups: Call[][] = [];
    // For each key that is written, the last groups that write it and that use it at all.
    const positions = new Map<string, { written: number; used: number }>();
    for (const { key, effect } of calls) if (effect !== Effect.None) positions.set(key, { written: 0, used: 0 });
    for (const call of calls) {
      const [last, isWrite] = [positions.get(call.key), call.effect !== Effect.None];
      let position = (isWrite ? last?.used : last?.written) ?? 0;
      while (position < groups.length && !areAlike(groups[position][0], call)) position++;
      (groups[position] ??= []).push(call);
      if (!last) continue;
      last.used = Math.max(last.used, position);
      if (isWrite) last.written = position;
    }
    return groups.map((group) => new Batch(group, now));
  }

  /** Like `request`, but flat. Returns undefined unless the batch is one first attempt that has a flat form. */
  flatRequest(batchId: bigint, deadlineMs: number): driver.FlatRequest | undefined {
    const [call] = this.calls;
    if (this.calls.length > 1 || call.error || call.firstBatch || call.trace || call.inLoader || call.queryId)
      return undefined;
    const flat = flatten(call);
    if (!flat) return undefined;
    this.#flatKind = flat.kind;
    flat.batchId = batchId;
    flat.timeoutMs = this.#timeoutMs;
    if (call.request.kind === "get" || call.request.kind === "lease" || (call.part && !call.writesKey)) return flat;
    this.#identify();
    flat.requestId = call.firstBatch!.requestId;
    flat.deadlineMs = BigInt(deadlineMs);
    return flat;
  }

  /** Builds the request, and gives new writes their request ids. `deadlineMs` is the expiry on the node's clock. */
  request(batchId: bigint, deadlineMs: number): driver.ExchangeRequest {
    const { calls } = this;
    const { kind } = calls[0].request;
    let keys = calls.map((call) => call.key);
    const timeoutMs = this.#timeoutMs;
    const traces = new Map<string, string>();
    for (const { trace } of calls) if (trace && traces.size < MAX_TRACES) traces.set(trace.parent, trace.state);
    const request = driver.ExchangeRequest.create({ batchId, timeoutMs, traceparents: [...traces.keys()] });
    if ([...traces.values()].some(Boolean)) request.tracestates = [...traces.values()];
    if (kind === "get" || kind === "lease") {
      const { inLoader, needsPermit, queryId } = calls[0];
      const lease =
        kind === "lease"
          ? driver.LeaseOptions.create({ shortFirst: true, verifies: true, needsPermit, queryId })
          : undefined;
      if (kind === "get" && !inLoader) keys = this.#shareRows(keys);
      request.get = { keys, lease, inLoader, valuesOnly: true, readPreference: pb.ReadPreference.UNSPECIFIED };
      return request;
    }
    if (kind === "set" && !calls[0].error) {
      const sets = calls.map((call) => call.request as Request & { kind: "set" });
      const [ttlMs, staleMs] = [column(sets.map((set) => set.ttlMs)), column(sets.map((set) => set.staleMs))];
      request.set = { keys, values: sets.map((set) => set.value), ttlMs, staleMs };
    } else if (kind === "delete" && calls.every((call) => !call.firstBatch)) {
      request.delete = { keys };
    } else {
      request.operations = { operations: calls.map((call) => this.#operation(call, timeoutMs)) };
    }
    request.attempt = { requestId: this.#identify(), retryWindowSeconds: 0, timeoutSeconds: timeoutMs / 1000 };
    request.deadlineMs = BigInt(deadlineMs);
    return request;
  }

  /** Returns the distinct keys, and notes each call's row among them. */
  #shareRows(keys: string[]): string[] {
    const distinct = new Set(keys);
    if (distinct.size === keys.length) return keys;
    const rows = new Map<string, number>();
    for (const key of distinct) rows.set(key, rows.size);
    this.#rows = keys.map((key) => rows.get(key)!);
    return [...distinct];
  }

  /** Returns the row that the call at `index` has in the request and the response. */
  rowOf(index: number): number {
    return this.#rows?.[index] ?? index;
  }

  get #timeoutMs(): number {
    return Math.max(1, Math.floor(this.expiresAt - this.sentAt));
  }

  /** Gives new calls their request ids. Returns that of the first row. */
  #identify(): bigint {
    const { calls, sentAt } = this;
    const first = { requestId: newRequestIds(calls.length), sentAt };
    calls.forEach((call, row) => {
      if (call.firstBatch) return;
      const requestId = call.part?.requestId;
      call.firstBatch = requestId ? { requestId, sentAt } : first;
      call.firstRow = requestId ? 0 : row;
    });
    return first.requestId;
  }

  /** Returns the call as an operation. A retry carries its own attempt, which overrides the batch's. */
  #operation(
    { key, request, firstBatch, firstRow, maybeExecuted, part }: Call,
    timeoutMs: number,
  ): driver.KeyOperation {
    let operation: driver.KeyOperation = {};
    if (request.kind === "operation") operation = request.operation;
    else if (request.kind === "delete") operation.delete = driver.DeleteRequest.create({ key });
    else if (request.kind === "set") {
      const { value, ttlMs, staleMs } = request;
      operation.set = driver.SetRequest.create({ key, value, ttlSeconds: ttlMs / 1000, staleSeconds: staleMs / 1000 });
    } else throw new RangeError(`a call of kind ${request.kind} is no operation`);
    const { set, delete: deletion, touch, increment, rateLimit } = operation;
    const write = part?.options ?? set ?? deletion ?? touch ?? increment ?? rateLimit;
    const requestId = firstBatch ? firstBatch.requestId + BigInt(firstRow) : part?.requestId;
    if (write && requestId) {
      const retryWindowMs = firstBatch && maybeExecuted ? Math.ceil(this.expiresAt - firstBatch.sentAt) + 1 : 0;
      write.attempt = { requestId, retryWindowSeconds: retryWindowMs / 1000, timeoutSeconds: timeoutMs / 1000 };
    }
    return operation;
  }

  /** Returns each call's result, which is meaningless where the response lists an error. */
  results({ flat, get, set, delete: deletions, operations }: driver.ExchangeResponse): unknown[] {
    if (flat) return [unflatten(this.calls[0], this.#flatKind, flat)];
    const { kind } = this.calls[0].request;
    let results: unknown[] | undefined;
    // Retries of plain writes are sent as operations.
    if (kind === "set") results = set?.versions ?? operations?.results.map((result) => result.set?.version);
    else if (kind === "delete")
      results = deletions?.outcomes ?? operations?.results.map((result) => result.delete?.outcome);
    else if (kind === "operation") results = operations?.results;
    else if (kind === "get") results = get && this.#values(get);
    else if (kind === "lease" && get) {
      const reads = (results = get.values.map((value, row) => leasedRead(get.outcomes[row], value)));
      for (const lease of get.leases) reads[lease.index].lease = lease;
      for (const { index, failure } of get.loadFailures) reads[index].failure = failure;
      for (const { index, ticket } of get.tickets) reads[index].ticket = ticket;
    }
    if (results?.length !== this.calls.length) throw new RangeError("the results do not match the batch");
    return results;
  }

  /** Returns the leases that the response grants, with the indexes of their calls. */
  leases({ flat, get }: driver.ExchangeResponse): { index: number; token: Buffer }[] {
    const lease = flat && this.#flatKind === driver.FlatKind.GET_OR_LEASE && flatLease(flat);
    return lease ? [{ index: 0, token: lease.token }] : (get?.leases ?? []);
  }

  /** Returns each call's value. The calls of one row get the same buffer, and each decodes its own object. */
  #values({ values, outcomes }: driver.GetResultColumns): (Buffer | undefined)[] | undefined {
    const found = values.map((value, row) => (hasValue(outcomes[row]) ? value : undefined));
    if (!this.#rows) return found;
    return this.#rows.every((row) => row < found.length) ? this.#rows.map((row) => found[row]) : undefined;
  }
}

/** Whether two calls may share a batch. */
function areAlike(one: Call, other: Call): boolean {
  return (
    one.request.kind === other.request.kind &&
    one.inLoader === other.inLoader &&
    one.needsPermit === other.needsPermit &&
    one.queryId === other.queryId &&
    !one.error === !other.error &&
    one.exactNamespace === other.exactNamespace
  );
}

/** A column of equal elements needs only one of them, and a column of zeros none. */
function column(values: number[]): bigint[] {
  if (values.some((value) => value !== values[0])) return values.map(BigInt);
  return values[0] ? [BigInt(values[0])] : [];
}
