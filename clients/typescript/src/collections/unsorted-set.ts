import * as check from "../checks.js";
import { findKey } from "../core.js";
import { SetCombination } from "../generated/cacheservice/v1/collections.js";
import type { Loader } from "../loads.js";
import { FIELDS, type CallOptions } from "../options.js";
import { isCollectionTooLarge } from "../status.js";
import {
  Collection,
  LOAD,
  membersWriteOf,
  nextAfter,
  PAGE_SIZE,
  WRITE,
  type Access,
  type CollectionLoadOptions,
  type CollectionWriteOptions,
  type MembersWrite,
} from "./collection.js";
import { readOrLoad } from "./loading.js";

/** A set of unique members, such as followers. Members are strings of 1 to 3,072 bytes. */
export class UnsortedSet extends Collection<unknown, string> {
  add(members: Iterable<string>, options: CollectionWriteOptions = {}): Promise<MembersWrite> {
    return this.call("set_add", WRITE, options, (access) =>
      access.write("setAdd", { members: check.texts("members", members) }, options).then(membersWriteOf),
    );
  }

  remove(members: Iterable<string>, options: CollectionWriteOptions = {}): Promise<MembersWrite> {
    return this.call("set_remove", WRITE, options, (access) =>
      access.write("setRemove", { members: check.texts("members", members) }, options).then(membersWriteOf),
    );
  }

  contains(member: string, options: CallOptions = {}): Promise<boolean> {
    return this.call("set_contains", FIELDS.call, options, async (access) => {
      return (await contained(access, [check.text("member", member)])).length > 0;
    });
  }

  /** Returns those of up to 10,000 members that are in the set. */
  containsMany(members: Iterable<string>, options: CallOptions = {}): Promise<Set<string>> {
    return this.call("set_contains", FIELDS.call, options, async (access) => {
      return new Set(await contained(access, check.texts("members", members)));
    });
  }

  /** Returns all members. It reads pages of up to 10,000, so those that come or go meanwhile may be missing or included. */
  members(options: CallOptions = {}): Promise<Set<string>> {
    return this.call("set_members", FIELDS.call, options, async (access) => new Set(await allMembers(access)));
  }

  /** Like `members`. On a miss, one caller in all processes loads up to 10,000 members. */
  getOrLoad(loader: Loader<Iterable<string>>, options: CollectionLoadOptions = {}): Promise<Set<string>> {
    return this.call("get_or_load", LOAD, options, (access) =>
      readOrLoad(access, loader, options, {
        write: "setAdd",
        read: () => allMembers(access).then((members) => (members.length ? new Set(members) : undefined)),
        itemsOf: (contents) => check.elements("the loader's result", contents, Infinity),
        encode: (members) => ({ members: check.texts("members", members) }),
        decode: ({ members }) => members,
        narrow: (members) => new Set(members),
      }),
    );
  }

  /** Returns up to `count` different members, chosen at random. */
  random(count = 1, options: CallOptions = {}): Promise<string[]> {
    return this.call("set_members", FIELDS.call, options, async (access) => {
      return (await access.read("setMembers", { limit: check.count(count), atRandom: true })).members;
    });
  }

  /**
   * Returns the members that are in this set or in any of the sets at the keys. All of the up to 100 keys need the same
   * hash tag, such as `{user:1}:liked` and `{user:1}:read`. Large sets are combined here, and not at one moment.
   */
  union(keys: Iterable<string>, options: CallOptions = {}): Promise<Set<string>> {
    return this.call("set_combine", FIELDS.call, options, (access) => combine(access, keys, SetCombination.ANY));
  }

  /** Returns the members that are in this set and in all the sets at the keys; see `union`. */
  intersection(keys: Iterable<string>, options: CallOptions = {}): Promise<Set<string>> {
    return this.call("set_combine", FIELDS.call, options, (access) => combine(access, keys, SetCombination.ALL));
  }

  size(options: CallOptions = {}): Promise<number> {
    return this.call("set_members", FIELDS.call, options, sizeOf);
  }

  /** @internal */
  protected async page(access: Access, after = ""): Promise<[string[], unknown]> {
    const page = await access.read("setMembers", { after, limit: PAGE_SIZE });
    return [page.members, nextAfter(page)];
  }
}

async function sizeOf(access: Access): Promise<number> {
  return (await access.read("setMembers", { limit: 1 })).size;
}

async function contained(access: Access, members: string[]): Promise<string[]> {
  if (!members.length) return [];
  const { found } = await access.read("setContains", { members });
  return members.filter((_, row) => found[row]);
}

/** Returns the members of all pages, or none if the set disappears meanwhile. */
async function allMembers(access: Access): Promise<string[]> {
  const pages: string[][] = [];
  for (let after: string | undefined = ""; after !== undefined;) {
    const page: { members: string[]; hasMore: boolean; size: number } = await access.read("setMembers", { after });
    if (!page.size) return [];
    pages.push(page.members);
    after = nextAfter(page);
  }
  return pages.length > 1 ? pages.flat() : pages[0];
}

async function combine(access: Access, others: Iterable<string>, combination: SetCombination): Promise<Set<string>> {
  const { core, names } = access;
  const wanted = [access.key, ...check.texts("keys", others)];
  const sets = wanted.filter((key) => findKey(core, names, key)).map((key) => access.at(key));
  if (!sets.length || (sets.length < wanted.length && combination === SetCombination.ALL)) return new Set();
  try {
    const found = await sets[0].read("setCombine", { keys: sets.map(({ key }) => names.key(key)), combination });
    if (!found.hasMore) return new Set(found.members);
  } catch (error) {
    if (!isCollectionTooLarge(error)) throw error;
  }
  if (combination === SetCombination.ALL) return new Set(await intersect(sets));
  const union = new Set<string>();
  for (const set of sets) for (const member of await allMembers(set)) union.add(member);
  return union;
}

/** Reads the smallest set, and looks for its members in the others. */
async function intersect(sets: Access[]): Promise<string[]> {
  const sizes = await Promise.all(sets.map(sizeOf));
  const smallest = sets[sizes.indexOf(Math.min(...sizes))];
  let members = await allMembers(smallest);
  for (const set of sets.filter((each) => each !== smallest)) {
    const kept = [];
    for (let first = 0; first < members.length; first += PAGE_SIZE) {
      kept.push(...(await contained(set, members.slice(first, first + PAGE_SIZE))));
    }
    members = kept;
  }
  return members;
}
