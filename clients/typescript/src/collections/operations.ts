// The requests and responses of collections.

import type { Request } from "../call.js";
import * as driver from "../generated/cacheservice/driver/v1/driver.js";
import * as pb from "../generated/cacheservice/v1/collections.js";
import type { Encoder } from "../wire.js";

export type Name = keyof driver.CollectionOperation;
export type RequestOf<N extends Name> = NonNullable<driver.CollectionOperation[N]>;
export type ResponseOf<N extends Name> = NonNullable<driver.CollectionResult[N]>;
export type WriteName = { [N in Name]: ResponseOf<N> extends { state: unknown } ? N : never }[Name];
export type ReadName = Exclude<Name, WriteName>;
/** The fields of a request that a method gives. */
export type Fields<N extends Name> = { [F in keyof RequestOf<N>]?: Partially<RequestOf<N>[F]> };
type Partially<T> = T extends unknown[] | Buffer ? T : T extends object ? Partial<T> : T;

type Form<N extends Name> = [
  field: bigint,
  request: { create(fields?: any): RequestOf<N> } & Encoder<RequestOf<N>>,
  response: { create(): ResponseOf<N>; decode(data: Buffer): ResponseOf<N> },
];

/** For each operation, its field in CollectionOperation, and its types. */
export const FORMS: { [N in Name]: Form<N> } = {
  sortedSetAdd: [1n, pb.SortedSetAddRequest, pb.SortedSetAddResponse],
  sortedSetIncrement: [2n, pb.SortedSetIncrementRequest, pb.SortedSetIncrementResponse],
  sortedSetRemove: [3n, pb.SortedSetRemoveRequest, pb.SortedSetRemoveResponse],
  sortedSetRange: [4n, driver.SortedSetRangeRequest, driver.SortedSetRangeResponse],
  sortedSetScores: [5n, driver.SortedSetScoresRequest, driver.SortedSetScoresResponse],
  hashSet: [6n, pb.HashSetRequest, pb.HashSetResponse],
  hashGet: [7n, driver.HashGetRequest, driver.HashGetResponse],
  hashRemove: [8n, pb.HashRemoveRequest, pb.HashRemoveResponse],
  hashIncrement: [9n, pb.HashIncrementRequest, pb.HashIncrementResponse],
  listPush: [10n, pb.ListPushRequest, pb.ListPushResponse],
  listPop: [11n, driver.ListPopRequest, driver.ListPopResponse],
  listRange: [12n, driver.ListRangeRequest, driver.ListRangeResponse],
  setAdd: [13n, pb.SetAddRequest, pb.SetAddResponse],
  setRemove: [14n, pb.SetRemoveRequest, pb.SetRemoveResponse],
  setContains: [15n, driver.SetContainsRequest, driver.SetContainsResponse],
  setMembers: [16n, driver.SetMembersRequest, driver.SetMembersResponse],
  setCombine: [17n, pb.SetCombineRequest, pb.SetCombineResponse],
};

/** An estimate of what a name, a member or an element takes in a request beside its own bytes. */
const ITEM_BYTES = 24;

/** What the router needs to know of an operation on a collection. */
export interface CollectionPart {
  name: Name;
  /** Present in a write. */
  options?: pb.CollectionOptions;
  bytes: number;
  /** Set if the write's result may be fetched later. Other writes get their id from their first batch. */
  requestId?: bigint;
}

export type CollectionRequest = Request & { kind: "operation"; part: CollectionPart };

/** Completes `fields`, and returns them as a request for the router. */
export function requestOf<N extends Name>(name: N, fields: Fields<N>, requestId?: bigint): CollectionRequest {
  const request = FORMS[name][1].create(fields);
  const collection: driver.CollectionOperation = {};
  collection[name] = request;
  const { options } = request as { options?: pb.CollectionOptions };
  return { kind: "operation", operation: { collection }, part: { name, options, bytes: sizeOf(request), requestId } };
}

function sizeOf({ elements, fields, members, names, keys }: any): number {
  let bytes = 0;
  for (const item of elements ?? fields ?? members?.names ?? members ?? names ?? keys ?? []) {
    const text = item.member ?? item.name ?? item;
    bytes += ITEM_BYTES + Buffer.byteLength(text) + (item.value?.length ?? 0);
  }
  return bytes;
}
