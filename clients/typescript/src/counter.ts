import { FailedPreconditionError } from "./errors.js";

/** Returns a counter as a number, unless that would round it. */
export function exactNumber(value: bigint): number {
  if (Number.isSafeInteger(Number(value))) return Number(value);
  const message = `the counter is now ${value}, which a number would round: pass a bigint as delta`;
  throw new FailedPreconditionError(message, { reason: "COUNTER_OVERFLOW" });
}
