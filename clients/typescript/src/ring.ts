import { xxh3 } from "@node-rs/xxhash";
import { MemberPhase, MemberState, type Member, type Topology } from "./generated/cacheservice/v1/cluster.js";

const STATES = [MemberState.ALIVE, MemberState.WARMING, MemberState.SUSPECT];
const PHASES = [MemberPhase.WARMING, MemberPhase.SERVING];

/** Returns the key's position on the ring: the hash of its first non-empty {tag}, or else of the whole key. */
export function position(key: string): bigint {
  const opening = key.indexOf("{");
  const closing = opening < 0 ? -1 : key.indexOf("}", opening);
  return xxh3.xxh64(closing > opening + 1 ? key.slice(opening + 1, closing) : key);
}

/** Consistent hashing with virtual nodes (Karger et al., STOC 1997), as the nodes compute it. */
export class Ring {
  readonly members: Member[];
  readonly #tokens: BigUint64Array;
  readonly #owners: Member[];

  constructor(topology: Topology) {
    this.members = ringMembers(topology);
    const points = this.members.flatMap((member) =>
      Array.from({ length: member.weight * (member.virtualNodes || topology.virtualNodes) }, (_, index) => ({
        token: xxh3.xxh64(`${member.nodeId}#${index}`),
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
    const hash = position(key);
    let low = 0;
    for (let high = this.#tokens.length; low < high;) {
      const middle = (low + high) >>> 1;
      if (this.#tokens[middle] > hash) high = middle;
      else low = middle + 1;
    }
    return this.#owners[low % this.#owners.length];
  }
}

/** Returns the members that own keys. */
export function ringMembers(topology: Topology): Member[] {
  return topology.members.filter(({ state, phase }) => STATES.includes(state) && PHASES.includes(phase));
}
