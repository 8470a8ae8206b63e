import { readFileSync } from "node:fs";
import { beforeAll, expect, test } from "vitest";
import { InvalidArgumentError } from "../src/errors.js";
import { ErrorKind } from "../src/generated/cacheservice/v1/cache.js";
import { MemberPhase, MemberState, Topology } from "../src/generated/cacheservice/v1/cluster.js";
import { Origin, type Permit } from "../src/origin.js";
import { position, prepareHash, Ring, STEP_TOKENS } from "../src/ring.js";
import { sqlKind } from "../src/sql-state.js";
import { TenantNames, type Pattern } from "../src/tenants.js";
import { compress, decompress, json } from "../src/values.js";

const read = (name: string): Record<string, Record<string, any>[]> =>
  JSON.parse(readFileSync(`${__dirname}/../../conformance/vectors/${name}.json`, "utf8"));
const hex = (digits: string) => Buffer.from(digits, "hex");
const ring = read("ring");
const values = read("values");

function build(topology: Topology, earlier?: Ring): { built: Ring; steps: number } {
  const building = Ring.build(topology, earlier);
  for (let steps = 1; ; steps++) {
    const step = building.next();
    if (step.done) return { built: step.value, steps };
  }
}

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
  const { built } = build(Topology.create({ virtualNodes: topology.virtualNodes, members }));
  for (const key of Object.keys(owners)) expect(built.primary(key)?.nodeId, key).toBe(owners[key][0]);
});

test("a ring is built in steps, and a change of few members takes one", () => {
  const serving = { state: MemberState.ALIVE, phase: MemberPhase.SERVING, weight: 1 };
  const all = Array.from({ length: 41 }, (_, index) => ({ ...serving, nodeId: `n${index}` }));
  const first = build(Topology.create({ virtualNodes: 256, members: all.slice(1) }));
  const changed = Topology.create({ virtualNodes: 256, members: [...all.slice(0, 30), { ...all[35], weight: 2 }] });
  const [updated, fresh] = [build(changed, first.built), build(changed)];
  expect([first.steps, updated.steps]).toEqual([(40 * 256) / STEP_TOKENS, 1]);
  const primaries = (built: Ring) => Array.from({ length: 5000 }, (_, key) => built.primary(`${key}`)?.nodeId);
  expect(primaries(updated.built)).toEqual(primaries(fresh.built));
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

test.each(read("origin").stories)("origin: $name", ({ steps, ...story }) => {
  const [origin, permits] = [new Origin(), new Map<number, Permit>()];
  origin.configure(story.max_concurrent_loads, story.loading_clients);
  for (const step of steps) {
    const [now, before] = [step.at * 1000, permits.size];
    for (let load = step.first; load <= step.last; load++) {
      const permit = step.do === "begin" && origin.begin(now);
      if (permit) permits.set(load, permit);
      else if (permits.has(load)) origin.free(permits.get(load)!, now);
    }
    expect(permits.size - before).toBe(step.admitted);
    expect(origin.share).toBeCloseTo(step.limit ?? Infinity, 6);
  }
});

test.each(Object.values(read("errors")).flat())("$state $number is $kind", ({ state, number, kind }) => {
  expect(sqlKind(state, number)).toBe(ErrorKind[kind as keyof typeof ErrorKind]);
});

const joined = ({ prefix, filter }: Pattern) => prefix + filter;

function expectName(stored: () => string, expected: string | null): void {
  if (expected === null) expect(stored).toThrow(InvalidArgumentError);
  else expect(stored()).toBe(expected);
}

test.each(read("tenants").names)("$name of $tenant", ({ shared, tenant, name, key, tag, pattern }) => {
  const names = () => new TenantNames(tenant, shared);
  expectName(() => names().key(name), key);
  expectName(() => names().tag(name), tag);
  expectName(() => joined(names().pattern(name)), pattern);
});

test.each(read("tenants").tenants)("all keys of $tenant", ({ tenant, pattern }) => {
  expectName(() => joined(new TenantNames(tenant).inNamespaces("")), pattern);
});
