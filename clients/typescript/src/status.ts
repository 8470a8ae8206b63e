// Converts gRPC statuses to errors, and classifies them.

import { status as Code, type StatusObject } from "@grpc/grpc-js";
import * as errors from "./errors.js";
import { Status } from "./generated/google/rpc/status.js";
import { field } from "./wire.js";

const CLASSES: Record<number, typeof errors.CacheError> = {
  [Code.INVALID_ARGUMENT]: errors.InvalidArgumentError,
  [Code.UNAUTHENTICATED]: errors.UnauthenticatedError,
  [Code.PERMISSION_DENIED]: errors.PermissionDeniedError,
  [Code.FAILED_PRECONDITION]: errors.FailedPreconditionError,
  [Code.RESOURCE_EXHAUSTED]: errors.ResourceExhaustedError,
  [Code.UNAVAILABLE]: errors.UnavailableError,
  [Code.DEADLINE_EXCEEDED]: errors.DeadlineExceededError,
};

/** If an overloaded node names no pause. */
const RETRY_AFTER_MS = 100;

/** The reasons after which an attempt may have been executed. */
export const INCONCLUSIVE = new Set(["UNAVAILABLE", "DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN"]);
/** The reasons of a node that may be cut off from its cluster. */
export const CUT_OFF = new Set(["NOT_READY", "NO_OWNER_REACHABLE"]);
/** The reasons after which another node may succeed. */
export const RETRYABLE = new Set([...INCONCLUSIVE, ...CUT_OFF, "WRONG_OWNER"]);

/** Whether the same request may succeed later. */
export function isTransient(error: errors.CacheError): boolean {
  return error instanceof errors.UnavailableError || ["DEADLINE_EXCEEDED", "OVERLOADED"].includes(error.reason);
}

/** Whether the error lies with the cluster's present state, and not with the request. */
export function isOutage(error: unknown): error is errors.CacheError {
  return (
    error instanceof errors.UnavailableError ||
    error instanceof errors.DeadlineExceededError ||
    error instanceof errors.ResourceExhaustedError
  );
}

/** Whether a write was refused for its size. gRPC gives no more specific reason when it refuses a message. */
export function isTooLarge(error: unknown): boolean {
  if (!(error instanceof errors.CacheError)) return false;
  return error.metadata.field === "value" || ["RESOURCE_EXHAUSTED", "ENTRY_TOO_LARGE"].includes(error.reason);
}

export function isCollectionTooLarge(error: unknown): boolean {
  return error instanceof errors.CacheError && error.reason === "COLLECTION_TOO_LARGE";
}

/** Returns the pause before an overloaded node is asked again, with jitter. */
export function overloadPauseMs({ metadata }: errors.CacheError): number {
  return (Number(metadata.retry_after_ms) || RETRY_AFTER_MS) * (1 + Math.random() / 2);
}

export function fromStatus({ code, message, details }: Status): errors.CacheError {
  const info = details.find((detail) => detail.typeUrl.endsWith("/google.rpc.ErrorInfo"))?.value;
  const reason = field(info, 1).join("");
  const metadata = Object.fromEntries(field(info, 3).map((pair) => [field(pair, 1).join(""), field(pair, 2).join("")]));
  const Class = reason === "OUTCOME_UNKNOWN" ? errors.OutcomeUnknownError : (CLASSES[code] ?? errors.CacheError);
  return new Class(message, { reason, metadata });
}

/** Converts the status of a call. grpc-js and proxies report broken connections with many different codes. */
export function fromCall(address: string, { code, details, metadata }: StatusObject): errors.CacheError {
  try {
    const [status] = metadata.get("grpc-status-details-bin");
    if (status) return fromStatus(Status.decode(status as Buffer));
  } catch {
    // With malformed details, the code decides.
  }
  return new (CLASSES[code] ?? errors.UnavailableError)(`${address}: ${details}`);
}

/** Whether a request has failed because no node has served it, and not because one has refused it. */
export function isLost(error: unknown): boolean {
  return error instanceof errors.UnavailableError || error instanceof errors.DeadlineExceededError;
}
