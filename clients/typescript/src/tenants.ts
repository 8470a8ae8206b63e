// How the keys and tags of tenants are stored, as clients/conformance/PROTOCOL.md#tenants describes.

import { createHash, randomUUID } from "node:crypto";
import * as check from "./checks.js";
import { FIELDS, type Tenant, type TenantOptions } from "./options.js";

const MARK = "@t=";
const MAX_TENANT_BYTES = 128;
/** What stays of a tag that is too long with its mark. */
const TAG_START_BYTES = 59;
const BEFORE_FILTER = "\u{10ff00}\0";

/** Checks the names in one call, and returns them as they are stored. Without tenants, they stay as they are. */
export class Names {
  /** Whether both are of the same tenant, or of none. */
  equals(other: Names): boolean {
    return this === other;
  }

  /** Like `key`, but undefined if the key can have no entry. Then a read misses, and a load runs uncached. */
  find(key: string): string | undefined {
    return this.key(key);
  }

  key(key: string): string {
    return check.text("key", key);
  }

  /** Like `key`, for one that belongs to no tenant whatever it begins with. */
  sharedKey(key: string): string {
    return check.text("key", key);
  }

  tag(tag: string): string {
    return check.tag(tag);
  }

  /** Returns the tags of the entry that its caller calls `key`. */
  tags(tags: readonly string[] | undefined, _key: string): string[] {
    return check.tags(tags, (tag) => this.tag(tag));
  }

  /** Returns what to invalidate for the keys that begin with the prefix. */
  pattern(prefix: string): Pattern {
    return { prefix: check.text("prefix", prefix), filter: "" };
  }

  scan(prefix: string): ScanNames {
    return { prefix: prefix === "" ? prefix : check.text("prefix", prefix), key: (key) => key, tag: (tag) => tag };
  }
}

/** What to scan, and how the caller names what is found. */
export interface ScanNames {
  prefix: string;
  /** Returns undefined for a key that is not the caller's. */
  key(stored: string): string | undefined;
  tag(stored: string): string;
}

/** Nodes take both parts as one prefix. */
export interface Pattern {
  prefix: string;
  filter: string;
}

/** The names of one tenant, or of a caller that has none. */
export class TenantNames extends Names {
  readonly #mark: string;

  constructor(
    tenant: Tenant | null | undefined,
    private readonly shared: readonly string[] = [],
  ) {
    super();
    this.#mark = markOf(tenant ?? "");
  }

  get hasTenant(): boolean {
    return this.#mark !== "";
  }

  override equals(other: Names): boolean {
    return other instanceof TenantNames && other.#mark === this.#mark;
  }

  isShared(name: string): boolean {
    return this.shared.some((prefix) => name.startsWith(prefix));
  }

  override find(key: string): string | undefined {
    return this.hasTenant || this.isShared(super.key(key)) ? this.key(key) : undefined;
  }

  override key(key: string): string {
    return this.isShared(super.key(key)) ? this.sharedKey(key) : this.ownKey(key);
  }

  override sharedKey(key: string): string {
    if (callerKey(super.sharedKey(key)) === key) return key;
    throw check.invalid("key", `without a tenant's mark "${MARK}" if it is shared`, key);
  }

  /** Like `key`, for one that is known not to be shared. An error calls it `named`. */
  ownKey(key: string, named = key): string {
    return super.key(markedKey(key, this.#markFor(named)));
  }

  override tag(tag: string): string {
    if (this.isShared(check.text("tag", tag))) {
      if (tag.includes(MARK)) throw check.invalid("tag", `without "${MARK}" if it is shared`, tag);
      return super.tag(tag);
    }
    const whole = tag + this.#markFor(tag);
    if (Buffer.byteLength(whole) <= check.MAX_TAG_BYTES) return whole;
    return `${check.cut(whole, TAG_START_BYTES)}#${createHash("sha256").update(whole).digest("hex")}`;
  }

  override tags(tags: readonly string[] | undefined, key: string): string[] {
    const stored = super.tags(tags, key);
    // Only the tenant that happened to write the entry could invalidate it.
    const own = this.isShared(key) && tags?.find((tag) => !this.isShared(tag));
    if (own) throw check.invalid("tags", "shared if their entry is", own);
    return stored;
  }

  override pattern(prefix: string): Pattern {
    super.pattern(prefix);
    return prefix.includes(":") || this.isShared(prefix) ? super.pattern(this.key(prefix)) : this.inNamespaces(prefix);
  }

  /** A prefix without a colon is scanned as it is, and so finds the keys of other tenants too. */
  override scan(prefix: string): ScanNames {
    super.scan(prefix);
    const mark = this.isShared(prefix) ? "" : this.#markFor(prefix);
    return {
      prefix: prefix.includes(":") ? this.key(prefix) : prefix,
      key: (stored) => {
        const key = callerKey(stored);
        const isOwn = mark ? key !== stored && markedKey(key, mark) === stored : key === stored;
        return isOwn && key.startsWith(prefix) ? key : undefined;
      },
      tag: (stored) => (mark && stored.endsWith(mark) ? stored.slice(0, -mark.length) : stored),
    };
  }

  /** Returns the pattern for the tenant's keys that begin with a prefix without a colon, which may be empty. */
  inNamespaces(prefix: string): Pattern {
    const mark = this.#markFor(prefix);
    const field = (kind: string, after: string) => [[kind], [], after];
    const shapes = [[field("segment", `:${mark}:`), field("text", "")], [field("segment", mark)]];
    return { prefix, filter: BEFORE_FILTER + JSON.stringify({ shapes }) };
  }

  #markFor(name: string): string {
    if (this.#mark) return this.#mark;
    throw check.invalid("tenant", name ? `set, since "${name.slice(0, 200)}" is not shared` : "given", "none");
  }
}

const PLAIN = new Names();

/** Returns a function that gives the names of its caller's tenant. */
export function namesOf(option: TenantOptions | undefined): () => Names {
  if (option === undefined) return () => PLAIN;
  check.options(option, FIELDS.tenants);
  const { current, shared = [] } = option;
  if (typeof current !== "function" && typeof current?.getStore !== "function") {
    throw check.invalid("current", "an AsyncLocalStorage, or a function that returns the tenant", current);
  }
  // With an @, a prefix could cover the stored keys of tenants.
  if (!Array.isArray(shared) || shared.some((prefix) => check.text("shared", prefix).includes("@"))) {
    throw check.invalid("shared", 'an array of prefixes without "@", such as "plan:"', shared);
  }
  const prefixes = [...shared];
  return () => new TenantNames(typeof current === "function" ? current() : current.getStore(), prefixes);
}

function markOf(tenant: Tenant): string {
  if (tenant === "") return "";
  if (typeof tenant !== "string" && typeof tenant !== "bigint" && !Number.isSafeInteger(tenant)) {
    throw check.invalid("tenant", "a string or an integer", tenant);
  }
  const encoded = encodeURIComponent(check.text("tenant", `${tenant}`, MAX_TENANT_BYTES));
  return MARK + encoded.replace(/[!'()*]/g, (each) => `%${each.charCodeAt(0).toString(16).toUpperCase()}`);
}

function markedKey(key: string, mark: string): string {
  const colon = key.indexOf(":");
  return colon < 0 ? key + mark : `${key.slice(0, colon)}:${mark}${key.slice(colon)}`;
}

/** Returns a stored key as its caller has named it. */
export function callerKey(stored: string): string {
  if (!stored.includes(MARK)) return stored;
  const colon = stored.indexOf(":");
  if (colon < 0) return stored.slice(0, stored.lastIndexOf(MARK));
  if (!stored.startsWith(MARK, colon + 1)) return stored;
  const end = stored.indexOf(":", colon + 1);
  return stored.slice(0, colon) + (end < 0 ? ":" : stored.slice(end));
}

/**
 * Returns a key for a load that stores nothing, but needs a permit. It begins like `key`, so it has the same origin and
 * is within the same rights. Only callers with the same `id` share the load.
 */
export function throwawayKey(key: string, id: string = randomUUID()): string {
  return `${check.cut(key, check.MAX_KEY_BYTES - id.length - 1)}#${id}`;
}
