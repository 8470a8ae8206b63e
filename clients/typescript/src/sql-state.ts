// What the codes of databases mean. All clients have these tables: see clients/conformance/vectors/errors.json.

import { ErrorKind } from "./generated/cacheservice/v1/cache.js";

/** Lost connections, rollbacks, exhausted resources, cancellations, failures of I/O, and timeouts. */
const OUTAGE_STATES = /^(08|40|53|57|58|25P03|25P04|55P03)/;
/** Missing privileges, missing rows, and what a procedure raises. */
const ANSWER_STATES = ["42501", "02000", "P0001", "P0002", "45000"];
/** These two have the same errors in MySQL and MariaDB, which give most of them the state HY000 or 42000. */
const OUTAGE_NUMBERS = [
  ...[1021, 1037, 1038, 1040, 1041, 1047, 1053, 1135, 1203, 1205, 1213, 1226, 1317, 1927, 1969],
  ...[2002, 2003, 2005, 2006, 2013, 2055, 3024, 3032, 3572, 4031, 9001],
];
const ANSWER_NUMBERS = [1044, 1142, 1143, 1227, 1329, 1370, 1643, 1644];

/** Returns undefined for a state that is a driver's own, such as HY000, and may stand for anything. */
export function sqlKind(state: string, mysqlNumber = 0): ErrorKind | undefined {
  if (OUTAGE_STATES.test(state)) return ErrorKind.OUTAGE;
  if (ANSWER_STATES.includes(state) || ANSWER_NUMBERS.includes(mysqlNumber)) return ErrorKind.ANSWER;
  if (OUTAGE_NUMBERS.includes(mysqlNumber)) return ErrorKind.OUTAGE;
  return mysqlNumber > 0 || /^[0-5FPX]/.test(state) ? ErrorKind.OTHER : undefined;
}
