import type * as grpc from "@grpc/grpc-js";
import type { CollectionPart } from "./collections/operations.js";
import type { CacheError } from "./errors.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import * as pb from "./generated/cacheservice/v1/cache.js";
import { CollectionOutcome, type CollectionState } from "./generated/cacheservice/v1/collections.js";

/** An estimate of the memory that a call takes beside its key and value. */
const OVERHEAD_BYTES = 400;

/** The W3C headers `traceparent` and `tracestate` of a span. The second may be empty. */
export interface TraceContext {
  parent: string;
  state: string;
}

/** The cancellation and the trace context of a caller. */
export interface Scope {
  signal?: AbortSignal;
  trace?: TraceContext;
  /** The call continues an earlier one, as the renewal of a lock does, so nothing holds it back. */
  isRenewal?: boolean;
  /** Time that the call gets beyond the client's timeout. Only for reads. */
  extraMs?: number;
}

/** The result of a read that asks for the key's lease. */
export interface LeasedRead {
  /** Whether there is a value or a cached absence to return. */
  found: boolean;
  data?: Buffer;
  isStale?: boolean;
  lease?: Lease;
  failure?: driver.LoadFailure;
  ticket?: bigint;
  awaited?: driver.AwaitedLoad;
  /** The serialized operation that writes the awaited collection. */
  collection?: Buffer;
}

/** The right to load a key's value. It lasts at most a second at first, and `leaseMs` from each renewal. */
export interface Lease {
  token: Buffer;
  leaseMs: number;
  recentlyChanged: boolean;
  /** Whether the loaded value is to be compared with the cached one, and not stored. */
  verify?: boolean;
}

/** Starts one attempt of a unary rpc. `deadline` is by `Date.now()`. */
export type Invoke<T> = (
  stub: driver.DriverServiceClient,
  metadata: grpc.Metadata,
  options: { deadline: number },
  callback: (error: grpc.ServiceError | null, response: T) => void,
) => grpc.ClientUnaryCall | void;

type Read = { kind: "get" | "lease"; inLoader?: boolean; needsPermit?: boolean; queryId?: number };

export type Request =
  | Read
  | { kind: "set"; value: Buffer; ttlMs: number; staleMs: number }
  | { kind: "delete" }
  | { kind: "operation"; operation: driver.KeyOperation; part?: CollectionPart }
  /** Invalidations with the same `name` remove the same entries. With `Effect.Once`, no attempt is repeated. */
  | { kind: "unary"; invoke: Invoke<unknown>; name?: string; bytes?: number };

export enum Effect {
  /** Changes no entry. */
  None,
  /** Writes the key, and does no harm if repeated. */
  Idempotent,
  /** Writes the key, and must not be executed twice. */
  Once,
  /** May remove any key that starts with the call's key. */
  Invalidation,
}

/** One request across all its attempts. Times are by `performance.now()`. */
export class Call {
  readonly bytes: number;
  isSettled = false;
  unsubscribe?: () => void;
  /** The error of the last attempt. */
  error?: CacheError;
  /** The last error that a node gave as its reason. A later timeout says less. */
  refusal?: CacheError;
  /** The addresses that have failed the call in this round. */
  tried?: Set<string>;
  rounds = 0;
  pausedUntil = 0;
  /** Whether the next attempt must leave time for another node. */
  canFailOver = false;
  /** The call's first batch and its position there, which together give its request id. */
  firstBatch?: { requestId: bigint; sentAt: number };
  firstRow = 0;
  /** Whether its last attempt had a batch of its own. */
  isAlone = false;
  maybeExecuted = false;
  /** When the attempt in flight expires; 0 if there is none. */
  inFlightUntil = 0;
  /** When all attempts whose connection broke have expired. */
  lostUntil = 0;
  /** Whether an attempt to invalidate may have left a range tombstone on only some nodes. */
  mayBePartial = false;
  awaitsRepeat = false;
  /** Whether attempts only check the right to invalidate. A client without it could not complete a repeat. */
  isDryRun = false;
  /** For a write that may wait for near caches, its namespace. */
  exactNamespace?: string;

  constructor(
    readonly key: string,
    readonly request: Request,
    readonly effect: Effect,
    readonly deadline: number,
    readonly trace: TraceContext | undefined,
    readonly resolve: (result: unknown) => void,
    readonly reject: (error: unknown) => void,
    readonly isRenewal = false,
  ) {
    const set = request.kind === "operation" ? request.operation.set : undefined;
    const payload = request.kind === "set" ? request.value.length : set ? set.value.length + set.tags.join().length : 0;
    const sized = request.kind === "unary" ? request : this.part;
    this.bytes = OVERHEAD_BYTES + key.length + payload + (sized?.bytes ?? 0);
  }

  get part(): CollectionPart | undefined {
    return this.request.kind === "operation" ? this.request.part : undefined;
  }

  get queryId(): number {
    return (this.request as Read).queryId ?? 0;
  }

  get inLoader(): boolean {
    return (this.request as Read).inLoader === true;
  }

  get needsPermit(): boolean {
    return (this.request as Read).needsPermit === true;
  }

  get writesKey(): boolean {
    return this.effect === Effect.Idempotent || this.effect === Effect.Once;
  }

  /** Whether it writes a value without a condition or a lease. */
  get isPlainSet(): boolean {
    const { request, effect } = this;
    if (request.kind !== "operation") return request.kind === "set";
    return effect === Effect.Idempotent && request.operation.set?.leaseToken.length === 0;
  }

  /** Whether only a successful retry can tell the caller the outcome. */
  get isInDoubt(): boolean {
    return this.maybeExecuted && this.effect === Effect.Once;
  }

  /** Whether a node may still execute one of the attempts. */
  isLive(now: number): boolean {
    return this.awaitsRepeat || now < this.inFlightUntil || now < this.lostUntil;
  }

  /** Returns when an attempt that starts now expires. Nodes remember a retry for 10 seconds, so none lasts longer. */
  attemptExpiry(now: number): number {
    // No retry stops a lost invalidation or message, so it must leave time for the writes that wait for it.
    const leavesTime = this.canFailOver || (this.request.kind === "unary" && this.effect !== Effect.None);
    return now + Math.min(10_000, (this.deadline - now) / (leavesTime ? 2 : 1));
  }
}

/** Whether the request stores what was loaded under a lease. */
export function isFill(request: Request): boolean {
  return request.kind === "operation" && !!(request.operation.set ?? request.part?.options)?.leaseToken.length;
}

/** Whether the result is that of a write which has stored a value, or changed a collection. */
export function isStored(request: Request, result: unknown): boolean {
  if (request.kind !== "operation") return request.kind === "set";
  const { set, collection } = result as driver.KeyResult;
  if (!request.part) return set?.outcome === pb.SetOutcome.STORED;
  return (collection?.[request.part.name] as { state?: CollectionState })?.state?.outcome === CollectionOutcome.DONE;
}

export function hasValue(outcome: pb.GetOutcome): boolean {
  return outcome === pb.GetOutcome.HIT || outcome === pb.GetOutcome.STALE;
}

export function leasedRead(outcome: pb.GetOutcome, value: Buffer): LeasedRead {
  const data = hasValue(outcome) ? value : undefined;
  return {
    found: data !== undefined || outcome === pb.GetOutcome.ABSENT,
    data,
    isStale: outcome === pb.GetOutcome.STALE,
  };
}
