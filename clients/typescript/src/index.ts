export { Client, type Cache, type Entry, type RateLimitResult } from "./client.js";
export * from "./errors.js";
export type { LoadContext, Loader } from "./loads.js";
export type { Lock } from "./lock.js";
export type { NearCacheStats } from "./near-cache/metrics.js";
export type {
  CallOptions,
  ClientOptions,
  DeleteOptions,
  IncrementOptions,
  InvalidateOptions,
  LoadOptions,
  LockOptions,
  NearCacheOptions,
  RateLimitOptions,
  SetOptions,
  Tenant,
  TenantOptions,
  TlsOptions,
  WriteOptions,
} from "./options.js";
export { bytes, json, protobuf, text, type Codec, type MessageType } from "./values.js";
