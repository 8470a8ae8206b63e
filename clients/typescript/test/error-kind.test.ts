// The libraries' errors have the fields that real ones were seen to have.

import { expect, test } from "vitest";
import { kindOf } from "../src/error-kind.js";
import { ErrorKind } from "../src/generated/cacheservice/v1/cache.js";
import { DeadlineExceededError, OriginBusyError, PermissionDeniedError } from "../src/index.js";

const error = (fields: object) => Object.assign(new Error("text"), fields);
const [timeout, refused] = [new DOMException("late", "TimeoutError"), error({ code: "ECONNREFUSED" })];
const postgres = (code: string) => error({ severity: "ERROR", code });
const grpc = (code: number) => error({ code, details: "" });
const cycle = new AggregateError([]);
cycle.errors.push(cycle, cycle);

const EXAMPLES = {
  OUTAGE: {
    "a timeout": timeout,
    fetch: new TypeError("fetch failed", { cause: new AggregateError([refused, refused]) }),
    "a statement timeout": postgres("57014"),
    "the pool of pg": new Error("timeout exceeded when trying to connect"),
    "a server's missing Unix socket": error({ code: "ENOENT", syscall: "connect" }),
    Knex: new Error("select 2 - 1 - Connection terminated unexpectedly"),
    ioredis: error({ name: "MaxRetriesPerRequestError" }),
    mysql2: error({ errno: 1040, sqlState: "08004" }),
    Prisma: error({ code: "P2039", meta: { driverAdapterError: error({ cause: postgres("57014") }) } }),
    Sequelize: error({ name: "SequelizeConnectionError", parent: postgres("53300") }),
    TypeORM: error({ driverError: refused }),
    MongoDB: error({ name: "MongoServerSelectionError" }),
    "Axios with a timeout's signal": error({ code: "ERR_CANCELED", config: { signal: { reason: timeout } } }),
    "HTTP 408": error({ status: 408 }),
    "HTTP 429": error({ response: { statusCode: 429 } }),
    "HTTP 503": new Response(null, { status: 503 }),
    AWS: error({ name: "ThrottlingException", $metadata: { httpStatusCode: 400 } }),
    "the pool of MariaDB": error({ errno: 45028, sqlState: "HY000", code: "ER_GET_CONNECTION_TIMEOUT" }),
    UNAVAILABLE: grpc(14),
    "a refused load": new OriginBusyError("busy"),
    "a nested call's deadline": new DeadlineExceededError("late"),
  },
  ANSWER: {
    "HTTP 403": error({ response: { status: 403 } }),
    "HTTP 404 for a timeout": error({ statusCode: 404, cause: timeout }),
    Prisma: error({ code: "P2025" }),
    TypeORM: error({ name: "EntityNotFoundError" }),
    Kysely: new Error("no result"),
    "pg-promise": error({ code: 0, message: "No data returned from the query." }),
    "a MySQL procedure without rows": error({ errno: 1643, sqlState: "02000" }),
    "notFound of Next.js": error({ digest: "NEXT_HTTP_ERROR_FALLBACK;404" }),
    "redirect of Next.js": error({ digest: "NEXT_REDIRECT;replace;/login;307;" }),
    tRPC: error({ name: "TRPCError", code: "FORBIDDEN", cause: timeout }),
    AWS: error({ name: "ValidationException", $metadata: { httpStatusCode: 400 } }),
    PERMISSION_DENIED: grpc(7),
    Connect: error({ name: "ConnectError", code: 5 }),
    "a group with one": new AggregateError([timeout, new Error(), grpc(5)]),
  },
  OTHER: {
    "a bug": new TypeError("timeout is not a function"),
    "a string": "ECONNREFUSED",
    null: null,
    "a message that is no string": { message: 1 },
    "an abort": new DOMException("gone", "AbortError"),
    "a missing file": error({ code: "ENOENT" }),
    "a mistake in a query": postgres("42601"),
    "INTERNAL for a timeout": Object.assign(grpc(13), { cause: timeout }),
    "the cache's denial": new PermissionDeniedError("no"),
    "a mixed group": new AggregateError([timeout, new Error()]),
    "an empty group": new AggregateError([]),
    "a cycle": cycle,
  },
};

test.each(["OUTAGE", "ANSWER", "OTHER"] as const)("errors of the kind %s are recognised, also as a cause", (kind) => {
  for (const [name, cause] of Object.entries(EXAMPLES[kind])) {
    expect([kindOf(cause), kindOf(new Error("outer", { cause }))], name).toEqual([ErrorKind[kind], ErrorKind[kind]]);
  }
});

test("the predicate is asked about each error, from the outermost to the first answer", () => {
  const predicate = (each: unknown) => (each === timeout ? false : undefined);
  expect(kindOf(error({ cause: timeout }), predicate)).toBe(ErrorKind.ANSWER);
  expect(kindOf(error({ status: 503, cause: timeout }), predicate)).toBe(ErrorKind.ANSWER);
  expect(kindOf(error({ status: 404, cause: timeout }), (each) => each === timeout || undefined)).toBe(
    ErrorKind.ANSWER,
  );
});
