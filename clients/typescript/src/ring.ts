import { createXXHash3, type IHasher } from "hash-wasm";
import { MemberPhase, MemberState, type Member, type Topology } from "./generated/cacheservice/v1/cluster.js";

const STATES = [MemberState.ALIVE, MemberState.WARMING, MemberState.SUSPECT];
const PHASES = [MemberPhase.WARMING, MemberPhase.SERVING];
/** Stands for all keys of Redis's database 0 among the colocated namespaces. */
const DATABASE_0 = "@db0";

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

/** Consistent hashing with virtual nodes (Karger et al., STOC 1997), as the nodes compute it. */
export class Ring {
  readonly members: Member[];
  readonly #tokens: BigUint64Array;
  readonly #owners: Member[];
  /** The namespaces whose keys all have the position of the name. */
  readonly #colocated: Set<string>;

  constructor(topology: Topology) {
    this.members = ringMembers(topology);
    this.#colocated = new Set(this.members.flatMap((member) => member.colocated));
    const points = this.members.flatMap((member) =>
      Array.from({ length: member.weight * (member.virtualNodes || topology.virtualNodes) }, (_, index) => ({
        token: hash(`${member.nodeId}#${index}`),
        member,
      })),
    );
    points.sort((a, b) => Number(a.token - b.token));
    this.#tokens = BigUint64Array.from(points, (point) => point.token);
    this.#owners = points.map((point) => point.member);
  }

  /** Returns the member with the first token after the key's position. */
  primary(key: string): Member | undefined {
    if (this.members.length < 2) return this.members[0];
    const wanted = this.#colocated.size ? this.#position(key) : position(key);
    let low = 0;
    for (let high = this.#tokens.length; low < high;) {
      const middle = (low + high) >>> 1;
      if (this.#tokens[middle] > wanted) high = middle;
      else low = middle + 1;
    }
    return this.#owners[low % this.#owners.length];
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
