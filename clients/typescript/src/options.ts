import type { ChannelOptions } from "@grpc/grpc-js";
import type { MeterProvider, TracerProvider } from "@opentelemetry/api";
import type { CacheError } from "./errors.js";

export interface ClientOptions {
  /** The time for each call, including failover: 1 ms to an hour, by default 2,000. It does not limit loads. */
  timeoutMs?: number;
  /** Turns on TLS. With `{}`, the client trusts the certificate authorities of Node.js. */
  tls?: TlsOptions;
  /** A bearer token, or a function that returns the current one. Requires `tls`. */
  token?: string | (() => string);
  /** Values of more bytes are compressed with zlib; by default none. Compressed values are always readable. */
  compressAbove?: number;
  /** The nodes' setting max_value_bytes; by default 8 MiB. */
  maxValueBytes?: number;
  /** The memory for calls in progress, by default 256 MiB. Further calls fail with the reason OVERLOADED. */
  maxPendingBytes?: number;
  /**
   * Gets the errors that reach no caller: a load without the cache, a failed refresh, a replaced or stale value,
   * or popped elements that could not be pushed back (ELEMENTS_LOST).
   * It also gets a warning with the reason UNCACHED if the calls of a namespace keep running without the cache, and
   * one with PATTERN_AS_PREFIX if a prefix in these options looks like a pattern.
   * By default, those and one error of each other reason per minute become process warnings.
   */
  onError?: (error: CacheError) => void;
  /**
   * Overrides what a loader's error means. True makes it an outage, which may get an old value. False makes it the
   * application's answer, which never does. With undefined, the client decides; if it does not know the error, it asks
   * again about the cause. It must not be async.
   */
  isOutage?: (error: unknown) => boolean | undefined;
  /** The source of spans; by default OpenTelemetry's global provider. */
  tracerProvider?: TracerProvider;
  /** Gets the count of uncached calls, and the near cache's hits and size; by default OpenTelemetry's global provider. */
  meterProvider?: MeterProvider;
  /** By default, the client keeps copies of popular keys in namespaces with `near_cache = true`. False declines them. */
  nearCache?: NearCacheOptions | false;
  /** Gives each tenant keys and tags of its own. */
  tenants?: TenantOptions;
  /** Overrides options of the grpc-js channels. */
  channelOptions?: ChannelOptions;
}

/** A string of up to 128 bytes, or an integer, which is the same tenant as its digits. */
export type Tenant = string | number | bigint;

/**
 * Without a tenant, a read misses, a load runs uncached, and a write or an invalidation rejects with an
 * InvalidArgumentError, unless its name is shared. Locks are always shared.
 */
export interface TenantOptions {
  /** An AsyncLocalStorage, or a function that each call runs first. Undefined, null and "" mean that there is none. */
  current: { getStore(): Tenant | null | undefined } | (() => Tenant | null | undefined);
  /** Keys and tags with these prefixes belong to no tenant. A shared entry can have only shared tags. */
  shared?: readonly string[];
}

export interface NearCacheOptions {
  /**
   * Keeps copies of the keys with these prefixes too: at most 100, and "" for all keys. The client sees its own changes
   * at once, and those of others within two seconds. No writer waits for such a copy.
   */
  prefixes?: readonly string[];
  /** The memory for this client's copies. Without it, they share 32 MiB with those of the thread's other clients. */
  maxBytes?: number;
}

/** Certificates and keys are PEM contents, not paths. */
export interface TlsOptions {
  /** The authority that has signed the nodes' certificates. */
  ca?: string | Buffer;
  /** The client's certificate for mutual TLS. Requires `key`. */
  cert?: string | Buffer;
  key?: string | Buffer;
  /** A name in every node's certificate, to check instead of the node's address. */
  serverName?: string;
}

export interface CallOptions {
  /** Rejects the call with the signal's reason. A write may still happen, but not after a later write of its key. */
  signal?: AbortSignal;
}

export interface InvalidateOptions extends CallOptions {
  /**
   * Spreads the misses over a second to an hour, to spare the database. The call does not wait for them, and counts
   * only the strict and journaled entries, which go at once. A cluster takes 64 such tags and prefixes, each until ten
   * minutes after its end.
   */
  overMs?: number;
}

/** Durations are 0 to ten years. */
export interface WriteOptions extends CallOptions {
  /** How long the entry is fresh; above 0. Null or absent means the namespace's default, or else no expiry. */
  ttlMs?: number | null;
  /** How long the entry is still served after `ttlMs`, while one caller of `getOrLoad` refreshes it. */
  staleMs?: number;
  /** Labels for `invalidateTag`: at most 16, each of 1 to 128 bytes. */
  tags?: readonly string[];
}

/** At most one condition may be given. */
export interface SetOptions extends WriteOptions {
  ifAbsent?: boolean;
  ifPresent?: boolean;
  /** Stores only if the entry has this version (compare and swap). */
  ifVersion?: bigint;
}

export interface DeleteOptions extends CallOptions {
  /** Deletes only if the entry has this version. */
  ifVersion?: bigint;
}

export interface IncrementOptions extends CallOptions {
  /** The value of a new counter before the addition; by default 0. */
  initial?: number | bigint;
  /** The time to live of a counter that has none yet. */
  ttlMs?: number | null;
}

export interface LoadOptions extends WriteOptions {
  /** How long after `ttlMs` the entry is returned during an outage. */
  staleIfErrorMs?: number;
  /** How long to remember that the origin has no value; by default the namespace's absent_ttl_seconds. */
  absentTtlMs?: number;
  /** The time after which this caller's loader counts as failed: 1 ms to a day, by default five minutes. */
  loadTimeoutMs?: number;
  /** How long to wait for other callers' loads: up to a day. By default a minute, or 10 s if the load is queued. */
  waitMs?: number;
  /**
   * Lets the loader outlive this call. No caller then waits for a refresh, and a load goes on if `signal` aborts,
   * unless it cannot be stored and no other caller waits for it.
   * The loader must use nothing that belongs to the request, such as its transaction.
   */
  background?: boolean;
}

export interface ScanOptions extends CallOptions {
  /** Reads the values too. */
  values?: boolean;
}

export interface LockOptions extends CallOptions {
  /** How long the lock outlives a holder that has died: 100 ms to a day, by default 30 seconds. */
  ttlMs?: number;
}

export interface RateLimitOptions extends CallOptions {
  /** The tokens per period, at least 1. */
  limit: number;
  periodMs: number;
  /** The size of the bucket; by default `limit`. */
  burst?: number;
  /** The tokens to take, at most `burst`; by default 1. */
  cost?: number;
}

function names<T>(...given: (keyof T & string)[]): readonly string[] {
  return given;
}

const WRITE = ["signal", "ttlMs", "staleMs", "tags"] as const;
const LOAD = [...WRITE, "staleIfErrorMs", "absentTtlMs", "loadTimeoutMs", "waitMs"] as const;

/** The fields of each interface above. Others are refused. */
export const FIELDS = {
  client: names<ClientOptions>(
    "timeoutMs",
    "tls",
    "token",
    "compressAbove",
    "maxValueBytes",
    "maxPendingBytes",
    "onError",
    "isOutage",
    "tracerProvider",
    "meterProvider",
    "nearCache",
    "tenants",
    "channelOptions",
  ),
  nearCache: names<NearCacheOptions>("prefixes", "maxBytes"),
  tenants: names<TenantOptions>("current", "shared"),
  tls: names<TlsOptions>("ca", "cert", "key", "serverName"),
  call: names<CallOptions>("signal"),
  invalidate: names<InvalidateOptions>("signal", "overMs"),
  write: names<WriteOptions>(...WRITE),
  set: names<SetOptions>(...WRITE, "ifAbsent", "ifPresent", "ifVersion"),
  delete: names<DeleteOptions>("signal", "ifVersion"),
  increment: names<IncrementOptions>("signal", "initial", "ttlMs"),
  load: names<LoadOptions>(...LOAD, "background"),
  loadMany: names<LoadOptions>(...LOAD),
  scan: names<ScanOptions>("signal", "values"),
  lock: names<LockOptions>("signal", "ttlMs"),
  rateLimit: names<RateLimitOptions>("signal", "limit", "periodMs", "burst", "cost"),
};
