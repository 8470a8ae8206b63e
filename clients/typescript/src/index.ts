export { Client, type Cache, type Entry, type RateLimitResult } from "./client.js";
export * from "./errors.js";
export type { LoadContext, Loader } from "./loads.js";
export type { Lock } from "./lock.js";
export type * from "./options.js";
export { bytes, json, text, type Codec } from "./values.js";
