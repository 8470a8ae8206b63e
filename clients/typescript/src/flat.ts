// Converts a call that is alone to a FlatRequest, which costs a node less than a batch, and the response to its result.

import { hasValue, leasedRead, type Call, type Lease, type LeasedRead } from "./call.js";
import { FORMS, type Name } from "./collections/operations.js";
import * as driver from "./generated/cacheservice/driver/v1/driver.js";
import * as pb from "./generated/cacheservice/v1/cache.js";
import { HashSetRequest } from "./generated/cacheservice/v1/collections.js";
import { encode, type Encoder } from "./wire.js";

/** Nodes gain nothing from a larger flat message. */
const MAX_FLAT_BYTES = 32 * 1024;
const EMPTY = Buffer.alloc(0);
/** The numbers of fields in KeyOperation. */
const [GET_FIELD, SET_FIELD, DELETE_FIELD, RELEASE_FIELD] = [1n, 2n, 3n, 6n];

/** Returns the call's flat request, if it has one. Every field is set, or a node would need its protobuf parser. */
export function flatten({ key, request, bytes }: Call): driver.FlatRequest | undefined {
  if (bytes >= MAX_FLAT_BYTES) return undefined;
  let fields: driver.FlatRequest | undefined;
  if (request.kind === "get") fields = { kind: driver.FlatKind.GET };
  else if (request.kind === "lease") fields = { kind: driver.FlatKind.GET_OR_LEASE, first: 1n };
  else if (request.kind === "delete") fields = { kind: driver.FlatKind.DELETE };
  else if (request.kind === "operation" && request.part)
    fields = collectionFields(request.part.name, request.operation.collection!);
  else if (request.kind === "operation") fields = fieldsOf(request.operation);
  else if (request.kind === "set")
    fields = {
      kind: driver.FlatKind.SET,
      value: request.value,
      ttlMs: BigInt(request.ttlMs),
      first: BigInt(request.staleMs),
    };
  if (!fields) return undefined;
  const { kind, ttlMs = 0n, first = 0n, second = 0n, third = 0n, value = EMPTY } = fields;
  return { batchId: 0n, timeoutMs: 0, deadlineMs: 0n, requestId: 0n, kind, ttlMs, first, second, third, key, value };
}

function fieldsOf(operation: driver.KeyOperation): driver.FlatRequest | undefined {
  const { get, set, delete: deletion, touch, increment, rateLimit, release } = operation;
  if (get) return rpc(GET_FIELD, driver.GetRequest, get);
  if (release) return rpc(RELEASE_FIELD, driver.ReleaseLeaseRequest, release);
  if (set) {
    const { key, value, ttlSeconds, staleSeconds, ifAbsent, ...others } = set;
    if (!ifAbsent || !Object.values(others).every(isUnset)) return rpc(SET_FIELD, driver.SetRequest, set);
    return { kind: driver.FlatKind.SET_IF_ABSENT, value, ttlMs: ms(ttlSeconds), first: ms(staleSeconds) };
  }
  if (deletion) return rpc(DELETE_FIELD, driver.DeleteRequest, deletion);
  if (touch) return { kind: driver.FlatKind.TOUCH, ttlMs: ms(touch.ttlSeconds) };
  if (increment) {
    const { delta, initial, ifPresent, ttlSeconds } = increment;
    return {
      kind: driver.FlatKind.INCREMENT,
      ttlMs: ms(ttlSeconds),
      first: delta,
      second: initial,
      third: BigInt(ifPresent),
    };
  }
  if (rateLimit) {
    const { limit, burst = limit, cost = 1, periodSeconds } = rateLimit;
    const [first, second, third] = [limit, burst, cost].map(BigInt);
    return { kind: driver.FlatKind.RATE_LIMIT, ttlMs: ms(periodSeconds), first, second, third };
  }
  return undefined;
}

function collectionFields(name: Name, operation: driver.CollectionOperation): driver.FlatRequest {
  const { hashGet, hashSet } = operation;
  if (hashGet?.names.length === 1 && !hashGet.inLoader) {
    return { kind: driver.FlatKind.HASH_GET, value: Buffer.from(hashGet.names[0]) };
  }
  if (hashSet?.fields.length && hashSet.fields.every(({ value, ttlSeconds }) => value.length && !ttlSeconds)) {
    const { ttlSeconds, renews, ifVersion, ...others } = hashSet.options!;
    if (ifVersion === undefined && Object.values(others).every(isUnset)) {
      const value = encode(HashSetRequest, { key: "", fields: hashSet.fields, ifAbsent: false, options: undefined });
      const [second, third] = [BigInt(hashSet.ifAbsent), BigInt(renews)];
      return { kind: driver.FlatKind.HASH_SET, value, ttlMs: ms(ttlSeconds), second, third };
    }
  }
  const [field, type] = FORMS[name];
  return { kind: driver.FlatKind.COLLECTION_RPC, first: field, value: encode<any>(type, operation[name]) };
}

function rpc<T>(field: bigint, type: Encoder<T>, request: T): driver.FlatRequest {
  return { kind: driver.FlatKind.KEY_RPC, first: field, value: encode(type, request) };
}

function isUnset(field: unknown): boolean {
  return !field || (field as { length?: number }).length === 0;
}

function ms(seconds: number): bigint {
  return BigInt(Math.round(seconds * 1000));
}

/** Returns the result that the call would have in a batch. `kind` is that of its flat request. */
export function unflatten(
  { request }: Call,
  kind: driver.FlatKind | undefined,
  response: driver.FlatResponse,
): unknown {
  const { outcome = 0, version = 0n, value = EMPTY } = response;
  if (kind === driver.FlatKind.GET) return hasValue(outcome) ? value : undefined;
  if (kind === driver.FlatKind.GET_OR_LEASE) return flatLeasedRead(response);
  if (kind === driver.FlatKind.SET) return version;
  if (kind === driver.FlatKind.DELETE) return outcome;
  if (!kind || request.kind !== "operation") throw new RangeError("the request was not flat");
  if (request.part) return { collection: collectionResult(request.part.name, request.operation, kind, response) };
  return kind === driver.FlatKind.KEY_RPC ? rpcResult(request.operation, value) : keyResult(kind, response);
}

/** A miss has the token of its lease as its value. */
export function flatLease({ outcome, value, first, second }: driver.FlatResponse): Lease | undefined {
  if (outcome !== pb.GetOutcome.MISS || !value?.length) return undefined;
  return { token: value, leaseMs: Number(first), recentlyChanged: second === 1n };
}

function flatLeasedRead(response: driver.FlatResponse): LeasedRead {
  const lease = flatLease(response);
  return lease ? { found: false, lease, ticket: response.version } : leasedRead(response.outcome!, response.value!);
}

function rpcResult({ get, set, release, delete: deletion }: driver.KeyOperation, value: Buffer): driver.KeyResult {
  if (get) return { get: driver.GetResponse.decode(value) };
  if (set) return { set: driver.SetResponse.decode(value) };
  if (release) return { release: driver.ReleaseLeaseResponse.decode(value) };
  if (deletion) return { delete: pb.DeleteResponse.decode(value) };
  throw new RangeError("the operation has no flat rpc");
}

function collectionResult(
  name: Name,
  { collection }: driver.KeyOperation,
  kind: driver.FlatKind,
  { outcome = 0, version = 0n, first, second, third, value = EMPTY }: driver.FlatResponse,
): driver.CollectionResult {
  if (kind === driver.FlatKind.COLLECTION_RPC) {
    const result: Record<string, unknown> = {}; // A computed name in a literal is slow.
    result[name] = FORMS[name][2].decode(value);
    return result;
  }
  if (kind === driver.FlatKind.HASH_SET) {
    const state = { outcome, version, replicas: Number(first), size: Number(second) };
    return { hashSet: { state, added: Number(third) } };
  }
  const fields = hasValue(outcome) ? [{ name: collection!.hashGet!.names[0], value, ttlSeconds: 0 }] : [];
  return { hashGet: driver.HashGetResponse.create({ fields }) };
}

function keyResult(kind: driver.FlatKind, response: driver.FlatResponse): driver.KeyResult {
  const { outcome = 0, version = 0n, first = 0n, second, third } = response;
  switch (kind) {
    case driver.FlatKind.SET_IF_ABSENT:
      return { set: driver.SetResponse.create({ outcome, version, replicas: Number(first) }) };
    case driver.FlatKind.TOUCH:
      return { touch: pb.TouchResponse.create({ outcome, version }) };
    case driver.FlatKind.INCREMENT:
      return { increment: pb.IncrementResponse.create({ value: first, version, notFound: !version }) };
    case driver.FlatKind.RATE_LIMIT:
      return {
        rateLimit: pb.RateLimitResponse.create({
          allowed: outcome === 1,
          remaining: Number(first),
          retryAfterSeconds: Number(second) / 1000,
          resetAfterSeconds: Number(third) / 1000,
          version,
        }),
      };
    default:
      throw new RangeError(`no result for flat kind ${kind}`);
  }
}
