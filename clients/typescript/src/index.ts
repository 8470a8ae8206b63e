export { Client, type Cache, type Entry, type RateLimitResult } from "./client.js";
export type { Pairs } from "./checks.js";
export type {
  CollectionLoadOptions,
  CollectionWrite,
  CollectionWriteOptions,
  Incremented,
  MembersWrite,
} from "./collections/collection.js";
export type { Hash, HashIncrementOptions, HashSetOptions } from "./collections/hash.js";
export type { List, ListRangeOptions, PopOptions, Popped, PushOptions } from "./collections/list.js";
export type {
  AddOptions,
  OrderOptions,
  RankRangeOptions,
  ScoreBounds,
  Scored,
  ScoreRangeOptions,
  SortedSet,
  TrimOptions,
} from "./collections/sorted-set.js";
export type { UnsortedSet } from "./collections/unsorted-set.js";
export * from "./errors.js";
export type { ManyLoader } from "./load-many.js";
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
  ScanOptions,
  SetOptions,
  Tenant,
  TenantOptions,
  TlsOptions,
  WriteOptions,
} from "./options.js";
export type { EntryInfo } from "./scan.js";
export type { Subscription, TopicGap, TopicMessage } from "./topics.js";
export { bytes, json, protobuf, text, type Codec, type MessageType } from "./values.js";
