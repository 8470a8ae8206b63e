// Tells what a loader's error means, by docs/guides/caching-functions.md#when-a-loader-fails. It knows the errors of
// common libraries without importing them. An error in doubt is no outage, or a revoked page might be served.

import { status as Code } from "@grpc/grpc-js";
import { invalid } from "./checks.js";
import { CacheError, LoadFailedError } from "./errors.js";
import { ErrorKind } from "./generated/cacheservice/v1/cache.js";
import { isOutage } from "./status.js";

const { OUTAGE, ANSWER, OTHER } = ErrorKind;
const MAX_ERRORS = 1000;

/** Anything may be thrown, and any field may have any type. */
type Thrown = Record<string, any>;

function kinds(outages: unknown[], answers: unknown[]): Map<unknown, ErrorKind> {
  return new Map([
    ...outages.map((each) => [each, OUTAGE] as const),
    ...answers.map((each) => [each, ANSWER] as const),
  ]);
}

const BY_GRPC_CODE = kinds(
  [Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED],
  [
    ...[Code.INVALID_ARGUMENT, Code.NOT_FOUND, Code.ALREADY_EXISTS, Code.PERMISSION_DENIED],
    ...[Code.FAILED_PRECONDITION, Code.OUT_OF_RANGE, Code.UNIMPLEMENTED, Code.UNAUTHENTICATED],
  ],
);

const BY_CODE = kinds(
  [
    // Node.js and undici. Axios reports its timeout as ECONNABORTED.
    ...["ECONNREFUSED", "ECONNRESET", "ECONNABORTED", "EPIPE", "ETIMEDOUT", "ENOTFOUND", "EAI_AGAIN", "ETIMEOUT"],
    ...["EHOSTUNREACH", "EHOSTDOWN", "ENETUNREACH", "ENETDOWN", "ENETRESET", "ERR_SOCKET_CONNECTION_TIMEOUT"],
    ...["UND_ERR_CONNECT_TIMEOUT", "UND_ERR_HEADERS_TIMEOUT", "UND_ERR_BODY_TIMEOUT", "UND_ERR_SOCKET"],
    // mysql2 and Postgres.js
    ...[
      "PROTOCOL_CONNECTION_LOST",
      "PROTOCOL_SEQUENCE_TIMEOUT",
      "POOL_CONNLIMIT",
      "CONNECTION_CLOSED",
      "CONNECT_TIMEOUT",
    ],
    // Prisma
    ...["P1001", "P1002", "P1008", "P1017", "P2024", "P2034", "P2037"],
    ...["DatabaseNotReachable", "ConnectionClosed", "SocketTimeout", "TooManyConnections"],
  ],
  // Prisma and tRPC
  ["P2001", "P2025", "UNAUTHORIZED", "FORBIDDEN", "NOT_FOUND"],
);

const BY_NAME = kinds(
  [
    ...["TimeoutError", "KnexTimeoutError", "SequelizeTimeoutError", "SequelizeConnectionAcquireTimeoutError"],
    ...["MongoNetworkError", "MongoNetworkTimeoutError", "MongoServerSelectionError", "MongooseServerSelectionError"],
    ...["MongoOperationTimeoutError", "MongoWaitQueueTimeoutError", "MongoPoolClearedError"],
    "MaxRetriesPerRequestError", // ioredis
  ],
  ["SequelizeEmptyResultError", "EntityNotFoundError", "DocumentNotFoundError", "NotFoundError"],
);

/** Nothing but their whole text identifies these errors of node-postgres, mysql2, Axios, Kysely and pg-promise. */
const BY_MESSAGE = kinds(
  [
    "Connection terminated unexpectedly",
    "Connection terminated due to connection timeout",
    "Client has encountered a connection error and is not queryable",
    "timeout exceeded when trying to connect",
    "timeout expired",
    "Query read timeout",
    "Queue limit reached.",
    "Can't add new command when connection is in closed state",
    "stream has been aborted",
  ],
  ["no result", "No data returned from the query."],
);

/** The `digest` of what `notFound`, `forbidden`, `unauthorized` and `redirect` throw in Next.js. */
const NEXT_ANSWERS = /^NEXT_(HTTP_ERROR_FALLBACK|NOT_FOUND|REDIRECT)/;

/** PostgreSQL's classes and codes for connections, deadlocks, resources, timeouts, shutdowns and disks. */
const OUTAGE_SQL_STATES = /^(08|40|53|55P03|57|58)/;
/** MySQL's and MariaDB's numbers for the same. */
const OUTAGE_MYSQL_NUMBERS = [1040, 1041, 1053, 1203, 1205, 1213, 1226, 1317, 1927, 1969, 2006, 2013, 3024, 4031];
/** MongoDB's for timeouts, shutdowns and elections. */
const OUTAGE_MONGO_CODES = [6, 7, 50, 89, 91, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436];

export type Predicate = (error: unknown) => boolean | undefined;

/**
 * Returns the kind of the outermost error that is known. In a group, one answer decides, but only all outages do.
 * Throws if the application's predicate or a getter does.
 */
export function kindOf(thrown: unknown, predicate?: Predicate): ErrorKind {
  let left = MAX_ERRORS; // Causes may form a cycle.
  const visit = (error: unknown): ErrorKind => {
    if (left-- <= 0) return OTHER;
    const stated: unknown = predicate?.(error);
    if (typeof stated === "boolean") return stated ? OUTAGE : ANSWER;
    if (stated instanceof Promise) stated.catch(() => {}); // Or else its rejection would end the process.
    if (stated !== undefined && stated !== null) throw invalid("its result", "a boolean or undefined", typeof stated);
    if (typeof error !== "object" || !error) return OTHER;
    return ownKind(error) ?? combine(wrappedBy(error).map(visit));
  };
  return visit(thrown);
}

function combine(members: ErrorKind[]): ErrorKind {
  return members.includes(ANSWER) ? ANSWER : outageIf(members.length > 0 && !members.includes(OTHER));
}

function wrappedBy(error: Thrown): unknown[] {
  const isGroup = error.name === "AggregateError" || error instanceof AggregateError;
  return isGroup && Array.isArray(error.errors) ? error.errors : [causeOf(error)].filter(Boolean);
}

function causeOf({ name, code, cause, parent, config, driverError, nativeError, meta }: Thrown): unknown {
  if (cause) return cause;
  if (/^Sequelize/.test(name)) return parent;
  if (code === "ERR_CANCELED") return config?.signal?.reason; // Axios
  return driverError ?? nativeError ?? meta?.driverAdapterError; // TypeORM, Objection, Prisma
}

/** Ignores the errors that this one wraps. */
function ownKind(error: Thrown): ErrorKind | undefined {
  const { name, code } = error;
  // It is from a nested call. That the cache denies it is not the origin's answer.
  if (error instanceof CacheError) {
    return outageIf(error instanceof LoadFailedError ? error.metadata.error_kind !== "OTHER" : isOutage(error));
  }
  const status = httpStatus(error);
  if (status) return status === 408 || status === 429 || status >= 500 ? OUTAGE : ANSWER;
  const isGrpc = name === "ConnectError" || (typeof code === "number" && typeof error.details === "string");
  if (isGrpc) return BY_GRPC_CODE.get(code) ?? OTHER;
  if (typeof error.severity === "string" && typeof code === "string") return sqlKind(code);
  if (typeof error.sqlState === "string" && error.errno > 0)
    return error.sqlState === "02000" ? ANSWER : outageIf(OUTAGE_MYSQL_NUMBERS.includes(error.errno));
  if (typeof error.digest === "string" && NEXT_ANSWERS.test(error.digest)) return ANSWER;
  if (code === "ENOENT" && error.syscall === "connect") return OUTAGE; // A server that stops removes its Unix socket.
  if (name === "MongoServerError") return outageIf(OUTAGE_MONGO_CODES.includes(code));
  if (code === "P2010" && typeof error.meta?.code === "string") return sqlKind(error.meta.code); // A raw query in Prisma 6.
  const text = typeof error.message === "string" && error.message.split(" - ").at(-1); // Knex puts the query before it.
  return BY_CODE.get(code ?? error.errorCode ?? error.kind) ?? BY_NAME.get(name) ?? BY_MESSAGE.get(text);
}

/** Returns the error's status if it is 400 to 599. */
function httpStatus({ status, statusCode, response, output, $metadata }: Thrown): number | undefined {
  // Those of http-errors, NestJS and a thrown Response; of axios and ky; of got; of Boom; of AWS.
  const all = [
    status,
    statusCode,
    response?.status,
    response?.statusCode,
    output?.statusCode,
    $metadata?.httpStatusCode,
  ];
  return all.find((each) => Number.isInteger(each) && each >= 400 && each < 600);
}

function sqlKind(state: string): ErrorKind {
  return state === "02000" || state === "P0002" ? ANSWER : outageIf(OUTAGE_SQL_STATES.test(state));
}

function outageIf(holds: boolean): ErrorKind {
  return holds ? OUTAGE : OTHER;
}
