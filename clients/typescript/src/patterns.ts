// Questions a pattern or a placeholder where a prefix is taken literally. Keys may have any character, so it is no error.

import { CacheError } from "./errors.js";

/** Of a regular expression, of Redis and the shell, and of SQL's LIKE. */
const WILDCARD = /\.\*|\*|%$/;
/** Plain braces are none, because they enclose hash tags. */
const PLACEHOLDER =
  /[$#%]\{\w+ *\}|%\(\w+\)[sd]|%[sv]|%d(?![\dA-Fa-f])|\$\d\b|\$[a-z_]\w*|<\w+>|(?<=[:/]):([a-z]+_)?id\b|(?<=:)\?(?=:|$)/;

/** Takes the prefixes of each option, and returns one warning about all that look like patterns. */
export function patternWarning(options: Record<string, readonly string[] | undefined>): CacheError | undefined {
  const doubts = Object.entries(options).flatMap(([option, prefixes = []]) =>
    prefixes.flatMap((prefix) => doubtOf(option, prefix) ?? []),
  );
  return doubts.length ? new CacheError(doubts.join(" "), { reason: "PATTERN_AS_PREFIX" }) : undefined;
}

function doubtOf(option: string, prefix: string): string | undefined {
  const found = WILDCARD.exec(prefix) ?? PLACEHOLDER.exec(prefix);
  if (!found) return undefined;
  const start = prefix.slice(0, found.index).replace(/^\^/, "");
  const remedy = start ? `write ${JSON.stringify(start)} for all keys that begin so` : "write how the keys begin";
  return `In ${option}, ${JSON.stringify(prefix)} is a prefix, not a pattern, so ${found[0]} matches only itself: ${remedy}.`;
}
