import { hostname } from "node:os";
import * as driver from "../generated/cacheservice/driver/v1/driver.js";
import { GetOutcome } from "../generated/cacheservice/v1/cache.js";
import { Copy, type Copies } from "./copies.js";
import type { ReadCounts } from "./popularity.js";
import { clearTimeout, setImmediate, setTimeout } from "../timers.js";
import type { Clocks } from "./time.js";

/** The share of a lease that is used, because the node's clock may run faster. */
const USABLE = 0.98;
/** The share of a lease after which a hit renews it. */
const RENEW_AFTER = 0.6;
/** The time without requests after the node has refused a lease. */
const PAUSE_MS = 100;
const REPORT_MS = 1000;
/** Of the reads, and of the uses, in one message. */
const MAX_ROWS = 1000;
/** The copies whose hits wait for a report. Those of further ones are not reported. */
const MAX_UNREPORTED = 10 * MAX_ROWS;
/** With so many reads, a copy has saved more messages than its recall costs. */
const PAYING_READS = 3;

/** What the streams of one client share. */
export interface Holder {
  readonly copies: Copies;
  readonly counts: ReadCounts;
  readonly clocks: Clocks;
  /** The longest wait for a response. */
  readonly patienceMs: number;
  /** Whether the application accepts copies of the key that are not exact. */
  isAskedFor(key: string): boolean;
}

/** The right to serve copies, until either clock says that it has ended. */
export class Lease {
  until = -Infinity;
  wallUntil = -Infinity;
  renewAt = Infinity;

  constructor(readonly stream: HoldStream) {}

  extend({ askedAt, wallAskedAt }: Request, ms: number): void {
    if (!ms) return;
    this.until = askedAt + ms * USABLE;
    this.wallUntil = wallAskedAt + ms * USABLE;
    this.renewAt = askedAt + ms * RENEW_AFTER;
  }
}

class Request {
  /** By key, whether its caller could load. */
  readonly reads = new Map<string, boolean>();
  /** The keys among `reads` that the client has written meanwhile. */
  readonly overtaken = new Set<string>();
  /** False if the client has invalidated meanwhile. */
  bringsLeases = true;
  askedAt = Infinity;
  wallAskedAt = Infinity;
  timer?: NodeJS.Timeout;
  /** Resolves when the response is applied, or is not worth waiting for any longer. */
  readonly ended = Promise.withResolvers<void>();
}

/** A near cache's stream to one node, without its I/O: it asks for leases and copies, and applies the responses. */
export class HoldStream {
  readonly #exact = new Lease(this);
  readonly #inexact = new Lease(this);
  /** The requests without a response, in order. The last may be `#next`. */
  readonly #requests: Request[] = [];
  /** The request that leaves at the end of this turn of the event loop. */
  #next?: Request;
  #lastId = 0n;
  /** No caller waits for the first response, which shows that the node has accepted the stream. */
  #pausedUntil = Infinity;
  readonly #unreported: driver.CopyUse[] = [];
  #reporter?: NodeJS.Timeout;

  constructor(
    private readonly holder: Holder,
    private send: ((message: driver.HoldRequest) => void) | undefined,
  ) {
    this.#write({ holder: `${hostname()}/${process.pid}` });
    this.#nextRequest();
  }

  /** Asks for the leases, or joins a request that does. Returns undefined if no response is likely to come in time. */
  renew(now: number): Promise<void> | undefined {
    if (!this.#isReady(now)) return undefined;
    const last = this.#requests.at(-1);
    return (last?.bringsLeases ? last : this.#nextRequest()).ended.promise;
  }

  /** Like `renew`, and asks for a copy too. */
  fetch(key: string, mayLoad: boolean, now: number): Promise<void> | undefined {
    if (!this.#isReady(now)) return undefined;
    const joined = this.#requests.find(({ reads }) => reads.has(key));
    if (joined) return joined.ended.promise;
    const { reads, ended } = this.#nextRequest();
    if (reads.size === MAX_ROWS) return undefined;
    reads.set(key, mayLoad);
    return ended.promise;
  }

  /** Keeps the requests in flight from bringing a copy of the key. */
  overtake(key: string): void {
    for (const { reads, overtaken } of this.#requests) if (reads.has(key)) overtaken.add(key);
  }

  /** Ends the leases, and takes none from the requests in flight. */
  discardLeases(): void {
    this.#endLeases();
    for (const request of this.#requests) request.bringsLeases = request === this.#next;
  }

  /** Counts a hit for the next report. */
  count(use: driver.CopyUse): void {
    if (!use.reads) {
      if (this.#unreported.length === MAX_UNREPORTED) return;
      this.#unreported.push(use);
      this.#reporter ??= setTimeout(this.#report, REPORT_MS).unref();
    }
    use.reads++;
  }

  receive({ requestId, recall, copies, leaseMs, exactLeaseMs }: driver.HoldResponse): void {
    if (recall) this.#recall(recall);
    const request = requestId ? this.#requests.shift() : undefined;
    if (!request) return;
    let row = 0;
    for (const key of request.reads.keys()) if (row < copies.length) this.#keep(request, key, copies[row++]);
    if (request.bringsLeases) {
      this.#inexact.extend(request, leaseMs);
      this.#exact.extend(request, exactLeaseMs);
    }
    this.#pausedUntil = leaseMs && exactLeaseMs ? -Infinity : this.holder.clocks.now() + PAUSE_MS;
    clearTimeout(request.timer);
    request.ended.resolve();
  }

  /** Drops all copies, and then tells the node so. */
  release(): void {
    this.#dropCopies();
    while (this.#unreported.length > MAX_ROWS) this.#write({ uses: this.#takeUses() });
    this.#write({ uses: this.#takeUses(), release: true });
    this.end();
  }

  /** Follows the end of the stream. */
  end(): void {
    this.send = this.#next = undefined;
    this.#pausedUntil = Infinity;
    this.#dropCopies();
    clearTimeout(this.#reporter);
    for (const request of this.#requests.splice(0)) request.ended.resolve();
  }

  #isReady(now: number): boolean {
    return now >= this.#pausedUntil && now < (this.#requests[0]?.askedAt ?? Infinity) + this.holder.patienceMs;
  }

  #nextRequest(): Request {
    if (this.#next) return this.#next;
    this.#requests.push((this.#next = new Request()));
    setImmediate(this.#flush);
    return this.#next;
  }

  readonly #flush = (): void => {
    const [request, { clocks, patienceMs }] = [this.#next, this.holder];
    if (!request) return;
    this.#next = undefined;
    const reads = Array.from(request.reads, ([key, mayLoad]) => ({ get: { key, lease: mayLoad ? {} : undefined } }));
    request.timer = setTimeout(request.ended.resolve, patienceMs).unref();
    request.askedAt = clocks.now();
    request.wallAskedAt = clocks.wall();
    this.#write({ requestId: ++this.#lastId, reads });
  };

  #recall({ number, keys, all, endsLeases }: driver.Recall): void {
    const { copies, counts } = this.holder;
    if (endsLeases) this.#endLeases();
    if (all) this.#dropCopies();
    for (const key of keys) if ((copies.remove(key)?.reads ?? Infinity) < PAYING_READS) counts.backOff(key);
    this.#write({ confirmed: number });
  }

  #keep(request: Request, key: string, { result, exact, keepMs }: driver.Copy): void {
    const { copies, counts } = this.holder;
    if (!result?.get || !(exact || this.holder.isAskedFor(key))) return counts.backOff(key);
    counts.restart(key);
    if (request.overtaken.has(key)) return;
    const { outcome, value } = result.get;
    const use = { key: flat(key), reads: 0, missing: outcome === GetOutcome.MISS };
    const copy = new Copy(use, exact ? this.#exact : this.#inexact, outcome === GetOutcome.HIT ? value : undefined);
    if (keepMs) {
      copy.until = request.askedAt + Number(keepMs) * USABLE;
      copy.wallUntil = request.wallAskedAt + Number(keepMs) * USABLE;
    }
    if (!copies.add(copy)) counts.backOff(key);
  }

  #endLeases(): void {
    this.#exact.until = this.#inexact.until = -Infinity;
  }

  #dropCopies(): void {
    this.holder.copies.removeUnder([this.#exact, this.#inexact]);
  }

  readonly #report = (): void => {
    this.#write({ uses: this.#takeUses() });
    this.#reporter = this.#unreported.length ? setTimeout(this.#report, REPORT_MS).unref() : undefined;
  };

  #takeUses(): driver.CopyUse[] {
    return this.#unreported.splice(0, MAX_ROWS).map((use) => {
      const taken = { ...use, reads: Math.min(use.reads, 2 ** 32 - 1) };
      use.reads = 0;
      return taken;
    });
  }

  #write(fields: Parameters<typeof driver.HoldRequest.create>[0]): void {
    this.send?.(driver.HoldRequest.create(fields));
  }
}

/** Returns an equal string of its own. A slice of a longer one, such as a request's body, keeps that in memory. */
function flat(key: string): string {
  return Buffer.from(key).toString();
}
