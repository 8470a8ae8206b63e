import { readFileSync } from "node:fs";
import { beforeAll, expect, test } from "vitest";
import { Brake, type Place } from "../src/brake.js";
import { MemberPhase, MemberState, Topology } from "../src/generated/cacheservice/v1/cluster.js";
import { position, prepareHash, Ring } from "../src/ring.js";
import { compress, decompress, json } from "../src/values.js";

const read = (name: string): Record<string, Record<string, any>[]> =>
  JSON.parse(readFileSync(`${__dirname}/../../conformance/vectors/${name}.json`, "utf8"));
const hex = (digits: string) => Buffer.from(digits, "hex");
const ring = read("ring");
const values = read("values");

beforeAll(async () => expect(await prepareHash()).toBe(true));

test.each(ring.positions)("position of $key", (vector) => {
  expect(position(vector.key)).toBe(BigInt(vector.position));
});

test.each(ring.rings)("primaries: $name", ({ topology, owners }) => {
  const members = topology.members.map((member: any) => ({
    ...member,
    state: MemberState[member.state.replace("MEMBER_STATE_", "")],
    phase: MemberPhase[member.phase.replace("MEMBER_PHASE_", "")],
  }));
  const built = new Ring(Topology.create({ virtualNodes: topology.virtualNodes, members }));
  for (const key of Object.keys(owners)) expect(built.primary(key)?.nodeId, key).toBe(owners[key][0]);
});

test.each(values.compression)("compression: $name", ({ plain, stored, exact }) => {
  expect(decompress(hex(stored))).toEqual(hex(plain));
  expect(decompress(compress(hex(plain), 64))).toEqual(hex(plain));
  if (exact) expect(compress(hex(plain), 64)).toEqual(hex(stored));
});

test.each(values.undecodable)("undecodable: $name", ({ stored }) => {
  expect(() => decompress(hex(stored))).toThrow();
});

test.each(values.json)("JSON: $stored", ({ value, stored }) => {
  expect(json().decode(hex(stored))).toEqual(value);
});

test.each(read("brake").stories)("brake: $name", ({ steps }) => {
  const [brake, places] = [new Brake(0), new Map<number, Place>()];
  for (const step of steps) {
    const [now, before] = [step.at * 1000, places.size];
    for (let load = step.first; load <= step.last; load++) {
      const place = step.do === "begin" && brake.begin(now);
      if (place) places.set(load, place);
      else if (places.has(load)) brake.end(places.get(load)!, now, 0, step.do === "return");
    }
    expect([places.size - before, brake.limit(now)]).toEqual([step.admitted, step.limit ?? Infinity]);
  }
});
