// JSON that fails where JSON.stringify and JSON.parse would silently change a value.

/** A double holds every integer with fewer digits. */
const LONG_NUMBER = /\d{16}/;

/** Throws a TypeError unless `parse` would return an equal value. One with `toJSON` counts as what that returns. */
export function stringify(value: unknown): string {
  return JSON.stringify({ value }, refuseChanges).slice('{"value":'.length, -1) || fail("undefined", "value", "null");
}

/** Throws a TypeError for an integer that a number cannot hold, such as another language's 64-bit id. */
export function parse(text: string): unknown {
  return LONG_NUMBER.test(text) ? JSON.parse(text, refuseRounding) : JSON.parse(text);
}

function refuseRounding(_: string, value: unknown, { source = "" }: { source?: string } = {}): unknown {
  if (typeof value !== "number" || !/^-?\d{16,}$/.test(source) || String(value) === source) return value;
  throw new TypeError("it has an integer beyond 2^53, which JavaScript would round: write it as a string");
}

function refuseChanges(this: unknown, name: string, value: unknown): unknown {
  switch (typeof value) {
    case "number":
      return Number.isFinite(value) ? value : fail(`${value}`, name, "null or a string");
    case "undefined":
      return Array.isArray(this) ? fail("undefined", name, "null") : value;
    case "bigint":
      return fail("a bigint", name, "a string");
    case "function":
    case "symbol":
      return fail(`a ${typeof value}`, name, "plain data");
    case "object":
      if (Array.isArray(value)) {
        return Object.keys(value).length > value.length ? fail("an array's properties", name, "an object") : value;
      }
      if (value === null || isPlain(value)) return value;
      return fail(`a ${value.constructor?.name ?? "class instance"}`, name, "an array, a plain object, or toJSON");
    default:
      return value;
  }
}

/** Also true for the objects of another realm, such as Jest's. */
export function isPlain(value: object): boolean {
  const prototype: object | null = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

function fail(what: string, name: string, instead: string): never {
  throw new TypeError(`JSON does not keep ${what} (in "${name.slice(0, 40)}"): use ${instead}`);
}
