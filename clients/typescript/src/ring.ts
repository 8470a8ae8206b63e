import { createXXHash3, type IHasher } from "hash-wasm";
import { MemberPhase, MemberState, type Member, type Topology } from "./generated/cacheservice/v1/cluster.js";

const STATES = [MemberState.ALIVE, MemberState.WARMING, MemberState.SUSPECT];
const PHASES = [MemberPhase.WARMING, MemberPhase.SERVING];
/** Stands for all keys of Redis's database 0 among the colocated namespaces. */
const DATABASE_0 = "@db0";
/** About how many tokens one step of `Ring.build` hashes and sorts. */
export const STEP_TOKENS = 2048;

let hasher: IHasher | undefined;

/** Resolves to whether a ring can be built. Without WebAssembly it cannot, and the nodes forward the calls. */
export async function prepareHash(): Promise<boolean> {
  return (hasher ??= await createXXHash3().catch(() => undefined)) !== undefined;
}

/** XXH3-64. Needs `prepareHash`. */
export function hash(data: string | Buffer): bigint {
  return BigInt(`0x${hasher!.init().update(data).digest()}`);
}

/** Returns the key's position on the ring: the hash of its first non-empty {tag}, or else of the whole key. */
export function position(key: string): bigint {
  const opening = key.indexOf("{");
  const closing = opening < 0 ? -1 : key.indexOf("}", opening);
  return hash(closing > opening + 1 ? key.slice(opening + 1, closing) : key);
}

interface Point {
  token: bigint;
  owner: number;
}

/** Consistent hashing with virtual nodes (Karger et al., STOC 1997), as the nodes compute it. */
export class Ring {
  readonly members: Member[];
  /** The number of tokens of each member. */
  readonly #counts: number[];
  #tokens = new BigUint64Array();
  /** For each token, an index into `members`. */
  #owners = new Uint32Array();
  /** The namespaces whose keys all have the position of the name. */
  readonly #colocated: Set<string>;

  private constructor(topology: Topology) {
    this.members = ringMembers(topology);
    this.#colocated = new Set(this.members.flatMap((member) => member.colocated));
    this.#counts = this.members.map((member) => member.weight * (member.virtualNodes || topology.virtualNodes));
  }

  /** Builds a ring in steps, between which the event loop can run. It reuses the tokens of an earlier ring. */
  static *build(topology: Topology, earlier?: Ring): Generator<void, Ring> {
    const ring = new Ring(topology);
    const kept = new Set(earlier && ring.#copy(earlier));
    let points: Point[] = [];
    for (const [owner, { nodeId }] of ring.members.entries()) {
      for (let index = 0; !kept.has(owner) && index < ring.#counts[owner]; index++) {
        if (points.length === STEP_TOKENS) {
          ring.#insert(points);
          points = [];
          yield;
        }
        points.push({ token: hash(`${nodeId}#${index}`), owner });
      }
    }
    ring.#insert(points);
    return ring;
  }

  /** Takes the tokens of the members that both rings have, and returns their indexes. */
  #copy(earlier: Ring): number[] {
    const byId = new Map(this.members.map(({ nodeId }, index) => [nodeId, index]));
    const indexes = earlier.members.map(({ nodeId }, old) => {
      const index = byId.get(nodeId) ?? -1;
      return this.#counts[index] === earlier.#counts[old] ? index : -1;
    });
    const [tokens, owners] = [earlier.#tokens.slice(), earlier.#owners.slice()];
    let length = 0;
    for (let at = 0; at < tokens.length; at++) {
      if (indexes[owners[at]] < 0) continue;
      tokens[length] = tokens[at];
      owners[length++] = indexes[owners[at]];
    }
    [this.#tokens, this.#owners] = [tokens.subarray(0, length), owners.subarray(0, length)];
    return indexes.filter((index) => index >= 0);
  }

  #insert(points: Point[]): void {
    points.sort((a, b) => (a.token < b.token ? -1 : a.token > b.token ? 1 : 0));
    let end = this.#tokens.length;
    const [tokens, owners] = [new BigUint64Array(end + points.length), new Uint32Array(end + points.length)];
    tokens.set(this.#tokens);
    owners.set(this.#owners);
    for (let index = points.length - 1; index >= 0; index--) {
      const start = this.#after(points[index].token);
      tokens.copyWithin(start + index + 1, start, end)[start + index] = points[index].token;
      owners.copyWithin(start + index + 1, start, end)[start + index] = points[index].owner;
      end = start;
    }
    [this.#tokens, this.#owners] = [tokens, owners];
  }

  /** Returns the member with the first token after the key's position. */
  primary(key: string): Member | undefined {
    if (this.members.length < 2) return this.members[0];
    const wanted = this.#colocated.size ? this.#position(key) : position(key);
    return this.members[this.#owners[this.#after(wanted) % this.#owners.length]];
  }

  /** Returns the index of the first token above the position, or else the number of tokens. */
  #after(wanted: bigint): number {
    let low = 0;
    for (let high = this.#tokens.length; low < high;) {
      const middle = (low + high) >>> 1;
      if (this.#tokens[middle] > wanted) high = middle;
      else low = middle + 1;
    }
    return low;
  }

  #position(key: string): bigint {
    const inDatabase0 = !key.startsWith("@db") || key.startsWith("@db\u{10ff00}");
    if (inDatabase0 && this.#colocated.has(DATABASE_0)) return hash(DATABASE_0);
    const namespace = key.slice(0, Math.max(0, key.indexOf(":")));
    return this.#colocated.has(namespace) ? hash(namespace) : position(key);
  }
}

/** Returns the members that own keys. */
export function ringMembers(topology: Topology): Member[] {
  return topology.members.filter(({ state, phase }) => STATES.includes(state) && PHASES.includes(phase));
}

export function namespaceOf(key: string): string {
  return key.slice(0, Math.max(0, key.indexOf(":")));
}
