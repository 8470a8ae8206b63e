// Tells what a loader's error means, by docs/guides/caching-functions.md#when-a-loader-fails. It knows the errors of
// common libraries without importing them. An error in doubt is no outage, or a revoked page might be served.

import { status as Code } from "@grpc/grpc-js";
import { invalid } from "./checks.js";
import { CacheError, LoadFailedError } from "./errors.js";
import { ErrorKind } from "./generated/cacheservice/v1/cache.js";
import { sqlKind } from "./sql-state.js";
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
    // MariaDB
    ...["ER_GET_CONNECTION_TIMEOUT", "ER_CONNECTION_TIMEOUT", "ER_SOCKET_UNEXPECTED_CLOSE", "ER_SOCKET_TIMEOUT"],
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

/** The codes with which AWS reports an overload under the status 400. */
const AWS_OUTAGES = /Throttl|Throughput|RequestLimitExceeded|RequestTimeout|TooManyRequests/;
/** MongoDB's codes for timeouts, shutdowns and elections. */
const OUTAGE_MONGO_CODES = [6, 7, 50, 89, 91, 189, 262, 9001, 10107, 11600, 11602, 13435, 13436];

export type Predicate = (error: unknown) => boolean | undefined;

interface Finding {
  kind: ErrorKind;
  /** Whether it is from the predicate or a database's code, and so outranks the errors that wrap it. */
  isFirm?: boolean;
}

/** Follows docs/guides/caching-functions.md#which-error-decides. Throws if the application's predicate or a getter does. */
export function kindOf(thrown: unknown, predicate?: Predicate): ErrorKind {
  let left = MAX_ERRORS; // Causes may form a cycle.
  const find = (error: unknown): Finding => {
    if (left-- <= 0) return { kind: OTHER };
    const stated: unknown = predicate?.(error);
    if (typeof stated === "boolean") return { kind: stated ? OUTAGE : ANSWER, isFirm: true };
    if (stated instanceof Promise) stated.catch(() => {}); // Or else its rejection would end the process.
    if (stated !== undefined && stated !== null) throw invalid("its result", "a boolean or undefined", typeof stated);
    if (typeof error !== "object" || !error) return { kind: OTHER };
    const [own, coded] = [ownKind(error), codedKind(error)];
    if (own === ANSWER) return { kind: own };
    if (coded === OUTAGE || coded === ANSWER) return { kind: coded, isFirm: true };
    const inner = combine(wrappedBy(error).map(find));
    if (inner.isFirm) return inner;
    return coded ? { kind: coded, isFirm: true } : { kind: own ?? inner.kind };
  };
  return find(thrown).kind;
}

/** One answer decides, but only all outages do. */
function combine(members: Finding[]): Finding {
  const kinds = members.map((each) => each.kind);
  const kind = kinds.includes(ANSWER) ? ANSWER : outageIf(kinds.length > 0 && !kinds.includes(OTHER));
  return { kind, isFirm: members.some((each) => each.kind === kind && each.isFirm) };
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

/** Returns the kind of the error's SQLSTATE, if it has one. */
function codedKind({ code, severity, sqlState, errno, meta }: Thrown): ErrorKind | undefined {
  if (typeof severity === "string" && typeof code === "string") return sqlKind(code);
  // The MariaDB connector numbers its own errors from 45001, and gives most of them no telling state.
  if (typeof sqlState === "string") return sqlKind(sqlState, errno > 45_000 ? 0 : errno);
  return code === "P2010" && typeof meta?.code === "string" ? sqlKind(meta.code) : undefined; // A raw query in Prisma 6.
}

/** Ignores an SQLSTATE, and the errors that this one wraps. */
function ownKind(error: Thrown): ErrorKind | undefined {
  const { name, code } = error;
  // It is from a nested call. That the cache denies it is not the origin's answer.
  if (error instanceof CacheError) {
    return outageIf(error instanceof LoadFailedError ? error.metadata.error_kind !== "OTHER" : isOutage(error));
  }
  const status = httpStatus(error);
  if (status && AWS_OUTAGES.test(error.$metadata ? name : error.retryable ? code : "")) return OUTAGE; // SDK 3 and 2
  if (status) return status === 408 || status === 429 || status >= 500 ? OUTAGE : ANSWER;
  const isGrpc = name === "ConnectError" || (typeof code === "number" && typeof error.details === "string");
  if (isGrpc) return BY_GRPC_CODE.get(code) ?? OTHER;
  if (typeof error.digest === "string" && NEXT_ANSWERS.test(error.digest)) return ANSWER;
  if (code === "ENOENT" && error.syscall === "connect") return OUTAGE; // A server that stops removes its Unix socket.
  if (name === "MongoServerError") return outageIf(OUTAGE_MONGO_CODES.includes(code));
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

function outageIf(holds: boolean): ErrorKind {
  return holds ? OUTAGE : OTHER;
}
