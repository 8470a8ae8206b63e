import * as check from "../checks.js";
import { findKey, readValue } from "../core.js";
import { UndecodableValueError } from "../errors.js";
import type { SortedSetRangeResponse } from "../generated/cacheservice/driver/v1/driver.js";
import { ScoreRule, type ScoredMember } from "../generated/cacheservice/v1/collections.js";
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
  writeOf,
  type Access,
  type CollectionLoadOptions,
  type CollectionWriteOptions,
  type Incremented,
  type MembersWrite,
} from "./collection.js";
import { readOrLoad } from "./loading.js";
import type { Fields } from "./operations.js";

export type Scored = [member: string, score: number];

export interface TrimOptions extends CollectionWriteOptions {
  /** Then trims the set to so many members with the highest scores. */
  keepHighest?: number;
  keepLowest?: number;
}

export interface AddOptions extends TrimOptions {
  /** "absent" only adds members, and "present" only updates them. The others add, and only raise or lower scores. */
  onlyIf?: "absent" | "present" | "greater" | "less";
}

export interface OrderOptions extends CallOptions {
  /** Orders and ranks the members from the highest score. */
  highestFirst?: boolean;
}

export interface RankRangeOptions extends OrderOptions {
  /** The first rank; by default 0. */
  first?: number;
  /** 1 to 10,000; by default all. Beyond 100,000 that rejects with COLLECTION_TOO_LARGE; iterate instead. */
  count?: number;
}

/** Both bounds are included, and by default there is none. */
export interface ScoreBounds {
  low?: number;
  high?: number;
}

export interface ScoreRangeOptions extends ScoreBounds, Omit<RankRangeOptions, "first"> {
  /** The members of the range to skip. */
  offset?: number;
}

const TRIM = [...WRITE, "keepHighest", "keepLowest"];
const ADD = [...TRIM, "onlyIf"];
const REMOVE_RANKS = [...WRITE, "highestFirst"];
const REMOVE_SCORES = [...WRITE, "low", "high"];
const ORDER = ["signal", "highestFirst"];
const RANKS = [...ORDER, "first", "count"];
const LOAD_RANKS = [...new Set([...LOAD, ...RANKS])];
const BOUNDS = ["signal", "low", "high"];
const SCORES = [...BOUNDS, "highestFirst", "offset", "count"];
const RULES = new Map([
  [undefined, ScoreRule.UNSPECIFIED],
  ["absent", ScoreRule.IF_ABSENT],
  ["present", ScoreRule.IF_PRESENT],
  ["greater", ScoreRule.IF_GREATER],
  ["less", ScoreRule.IF_LESS],
]);
const FEED_ENTRIES = 20;

/**
 * Members in the order of their scores, such as a leaderboard or a feed. Members are strings of 1 to 3,072 bytes, and
 * those with equal scores are ordered by their UTF-8. `T` is the type of the values that `entries` reads.
 */
export class SortedSet<T> extends Collection<T, Scored> {
  /** Adds members or changes their scores, from an object or from pairs such as a Map. */
  add(scores: check.Pairs<number>, options: AddOptions = {}): Promise<MembersWrite> {
    return this.call("sorted_set_add", ADD, options, (access) => {
      const rule = RULES.get(options.onlyIf);
      if (rule === undefined) throw check.invalid("onlyIf", "absent, present, greater or less", options.onlyIf);
      const request = Object.assign(trimOf(options), { members: scoredMembers(check.pairs("scores", scores)), rule });
      return access.write("sortedSetAdd", request, options).then(membersWriteOf);
    });
  }

  /** Adds to the score of a member. A new one starts at 0. */
  increment(member: string, delta = 1, options: TrimOptions = {}): Promise<Incremented<number>> {
    return this.call("sorted_set_increment", TRIM, options, async (access) => {
      const request = { member: check.text("member", member), delta: check.score("delta", delta), ...trimOf(options) };
      const response = await access.write("sortedSetIncrement", request, options);
      return Object.assign(writeOf(response), { value: response.score });
    });
  }

  remove(members: Iterable<string>, options: CollectionWriteOptions = {}): Promise<MembersWrite> {
    return this.call("sorted_set_remove", WRITE, options, (access) => {
      const names = check.texts("members", members);
      return access.write("sortedSetRemove", { members: { names } }, options).then(membersWriteOf);
    });
  }

  /** Removes `count` members, which may be Infinity, from the rank `first` on. A long range goes as in `removeScores`. */
  removeRanks(
    first: number,
    count: number,
    options: OrderOptions & CollectionWriteOptions = {},
  ): Promise<MembersWrite> {
    return this.call("sorted_set_remove", REMOVE_RANKS, options, (access) => {
      check.uint32("first", first);
      if (count !== Infinity) check.integer("count", count, 1, 2 ** 32 - 1);
      const highestFirst = check.flag("highestFirst", options.highestFirst);
      const rest = (left: number) => ({ ranks: { first, count: left === Infinity ? 0 : left }, highestFirst });
      return removeRange(access, options, count, rest);
    });
  }

  /**
   * Removes the members with scores from `low` to `high`. More than 10,000 may take several writes, of which an error
   * leaves the earlier ones done. With `ifVersion` or `idempotencyKey`, such a range is COLLECTION_TOO_LARGE.
   */
  removeScores(options: ScoreBounds & CollectionWriteOptions): Promise<MembersWrite> {
    return this.call("sorted_set_remove", REMOVE_SCORES, options, (access) =>
      removeRange(access, options, Infinity, () => ({ scores: boundsOf(options) })),
    );
  }

  /** Returns members with their scores, by rank. */
  range(options: RankRangeOptions = {}): Promise<Scored[]> {
    return this.call("sorted_set_range", RANKS, options, (access) =>
      access.read("sortedSetRange", ranksOf(options)).then(pairsOf),
    );
  }

  rangeByScore(options: ScoreRangeOptions = {}): Promise<Scored[]> {
    return this.call("sorted_set_range", SCORES, options, (access) => {
      const offset = check.uint32("offset", options.offset ?? 0);
      const request = Object.assign(ranksOf(options), { scores: boundsOf(options), offset });
      return access.read("sortedSetRange", request).then(pairsOf);
    });
  }

  /**
   * Returns members, each with the value at the key `prefix + member`: a feed with its posts. By default, those are the
   * 20 with the highest scores. A value that is missing or cannot be decoded is undefined.
   *
   * The node collects the values in the same call. With tenants, or if the near cache covers them, they take another.
   */
  entries(prefix: string, options: RankRangeOptions = {}): Promise<[member: string, value: T | undefined][]> {
    return this.call("sorted_set_range", RANKS, options, async (access) => {
      const { first, count = FEED_ENTRIES, highestFirst = true } = options;
      const { hasTenants, router } = this.core;
      if (prefix !== "") check.text("prefix", prefix);
      const valuesUnder = hasTenants || router.nearCache.covers(prefix) ? undefined : prefix;
      const request = Object.assign(ranksOf({ first, count, highestFirst }), { withoutScores: true, valuesUnder });
      const found = await access.read("sortedSetRange", request);
      const data: (Buffer | undefined)[] = found.values;
      const unread = valuesUnder === undefined ? [...found.members.keys()] : found.errors.map(({ index }) => index);
      for (const row of [...found.missing, ...unread]) data[row] = undefined;
      const entries = found.members.map((member, row): [string, T | undefined] => {
        return [member, this.values.tryDecode(data[row])];
      });
      const read = async (entry: (typeof entries)[0]) => (entry[1] = await this.#value(access, prefix + entry[0]));
      if (unread.length) await Promise.all(unread.map((row) => read(entries[row])));
      return entries;
    });
  }

  /** Like `range`. On a miss, one caller in all processes loads the whole set, of up to 10,000 members. */
  getOrLoad(
    loader: Loader<check.Pairs<number>>,
    options: RankRangeOptions & CollectionLoadOptions = {},
  ): Promise<Scored[]> {
    return this.call("get_or_load", LOAD_RANKS, options, (access) =>
      readOrLoad(access, loader, options, {
        write: "sortedSetAdd",
        read: () =>
          access.read("sortedSetRange", ranksOf(options)).then((page) => (page.size ? pairsOf(page) : undefined)),
        itemsOf: (contents) => check.pairs("the loader's result", contents, Infinity),
        encode: (pairs) => ({ members: scoredMembers(pairs) }),
        decode: ({ members }) => members.map(({ member, score }): Scored => [member, score]),
        narrow: (pairs) => ranked(pairs, options.highestFirst).slice(options.first).slice(0, options.count),
      }),
    );
  }

  /** Returns the scores of those of up to 10,000 members that are in the set. */
  scores(members: Iterable<string>, options: CallOptions = {}): Promise<Map<string, number>> {
    return this.call("sorted_set_scores", FIELDS.call, options, async (access) => {
      const [wanted, scores] = [check.texts("members", members), new Map<string, number>()];
      const response = await access.read("sortedSetScores", { members: wanted });
      response.scores.forEach(({ found, score }, row) => found && scores.set(wanted[row], score));
      return scores;
    });
  }

  /** Returns how many members are before this one; undefined if it is not in the set. */
  rank(member: string, options: OrderOptions = {}): Promise<number | undefined> {
    return this.call("sorted_set_scores", ORDER, options, async (access) => {
      const highestFirst = check.flag("highestFirst", options.highestFirst);
      const { scores, size } = await access.read("sortedSetScores", { members: [check.text("member", member)] });
      if (!scores[0]?.found) return undefined;
      return highestFirst ? size - 1 - scores[0].rank : scores[0].rank;
    });
  }

  /** Returns how many members have scores from `low` to `high`. */
  count(options: ScoreBounds & CallOptions = {}): Promise<number> {
    return this.call("sorted_set_range", BOUNDS, options, async (access) => {
      return (await access.read("sortedSetRange", { scores: boundsOf(options), limit: 1 })).matching;
    });
  }

  size(options: CallOptions = {}): Promise<number> {
    return this.call("sorted_set_range", FIELDS.call, options, async (access) => {
      return (await access.read("sortedSetRange", { limit: 1 })).size;
    });
  }

  /** @internal */
  protected async page(access: Access, after = ""): Promise<[Scored[], unknown]> {
    const page = await access.read("sortedSetRange", { after, limit: PAGE_SIZE });
    return [pairsOf(page), nextAfter(page)];
  }

  async #value({ core, names, scope }: Access, key: string): Promise<T | undefined> {
    if (Buffer.byteLength(key) > check.MAX_KEY_BYTES) return undefined;
    try {
      return await readValue(core, this.values, findKey(core, names, key), scope);
    } catch (error) {
      if (!(error instanceof UndecodableValueError)) throw error;
      return void core.settings.onError(error);
    }
  }
}

function trimOf({ keepHighest = 0, keepLowest = 0 }: TrimOptions) {
  return { keepHighest: check.uint32("keepHighest", keepHighest), keepLowest: check.uint32("keepLowest", keepLowest) };
}

function boundsOf({ low = -Infinity, high = Infinity }: ScoreBounds) {
  return { min: check.score("low", low), max: check.score("high", high) };
}

function ranksOf({ first = 0, count, highestFirst }: RankRangeOptions): Fields<"sortedSetRange"> {
  return {
    ranks: check.uint32("first", first) ? { first } : undefined,
    limit: check.count(count),
    highestFirst: check.flag("highestFirst", highestFirst),
    unlimited: true,
  };
}

function scoredMembers(pairs: Scored[]): ScoredMember[] {
  return pairs.map(([member, score]) => ({ member: check.text("member", member), score: check.score("score", score) }));
}

function pairsOf({ members, scores }: SortedSetRangeResponse): Scored[] {
  return members.map((member, row) => [member, scores[row]]);
}

/** Orders members as a node does. The last score of each counts. */
function ranked(pairs: Scored[], highestFirst = false): Scored[] {
  const byText = (one: string, other: string) => Buffer.from(`${one}`).compare(Buffer.from(`${other}`));
  const sorted = [...new Map(pairs)].sort((one, other) => one[1] - other[1] || byText(one[0], other[0]));
  return highestFirst ? sorted.reverse() : sorted;
}

/** Removes up to `count` members with one write if the node accepts that, and otherwise in slices. */
async function removeRange(
  access: Access,
  options: CollectionWriteOptions,
  count: number,
  rest: (left: number) => Fields<"sortedSetRemove">,
): Promise<MembersWrite> {
  try {
    return membersWriteOf(await access.write("sortedSetRemove", rest(count), options));
  } catch (error) {
    const isConditional = options.ifVersion !== undefined || options.idempotencyKey !== undefined;
    if (isConditional || !isCollectionTooLarge(error)) throw error;
  }
  for (let removed = 0; ;) {
    const slice = await access.write("sortedSetRemove", { ...rest(count - removed), limit: PAGE_SIZE }, options);
    removed += slice.removed;
    if (slice.removed === PAGE_SIZE && removed < count) continue;
    const last = membersWriteOf(slice);
    return { ...last, removed, done: last.done || removed > 0 }; // An earlier slice may have emptied the set.
  }
}
