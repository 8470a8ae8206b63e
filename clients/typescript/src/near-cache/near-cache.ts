// Copies of entries in the client's own process, as clients/conformance/PROTOCOL.md#near-caches describes.

import { metrics, type MeterProvider } from "@opentelemetry/api";
import { abortable } from "../abort.js";
import type { Cluster } from "../cluster.js";
import type { Connection } from "../connection.js";
import type { HoldResponse } from "../generated/cacheservice/driver/v1/driver.js";
import type { NearCacheOptions } from "../options.js";
import { callerKey } from "../tenants.js";
import { Copies, type Copy } from "./copies.js";
import { observe, type NearCacheStats } from "./metrics.js";
import { Allowance, ReadCounts } from "./popularity.js";
import { HoldStream, type Holder } from "./stream.js";
import { clearTimeout, setTimeout } from "../timers.js";
import { REAL_CLOCKS, TimeSlice } from "./time.js";

const MAX_WAIT_MS = 50;
/** The time for which a node is not asked after its stream has failed. */
const RETRY_MS = 1000;
/** The time that a node has to take a release. Without one, writes wait until the lease has ended. */
const RELEASE_MS = 150;

export interface NearCacheSettings {
  nearCache: NearCacheOptions | false;
  timeoutMs: number;
  meterProvider?: MeterProvider;
}

interface Opened {
  stream: HoldStream;
  /** When another stream may replace it. */
  retryAt: number;
  release(): Promise<void>;
}

/** Serves copies, decides which to ask for, and keeps a stream to each node that it has asked. */
export class NearCache implements Holder {
  readonly copies: Copies;
  readonly counts = new ReadCounts();
  readonly patienceMs: number;
  readonly #allowance = new Allowance();
  readonly #prefixes: string[];
  readonly #streams = new Map<Connection, Opened>();
  readonly #slice = new TimeSlice();
  #isOn: boolean;
  #hits = 0;
  #stopObserving?: () => void;

  constructor(
    private readonly cluster: Pick<Cluster, "isExact" | "primary">,
    private readonly settings: NearCacheSettings,
    readonly clocks = REAL_CLOCKS,
  ) {
    const { prefixes = [], maxBytes } = settings.nearCache || {};
    this.copies = new Copies(maxBytes);
    this.patienceMs = Math.min(MAX_WAIT_MS, settings.timeoutMs / 10);
    this.#prefixes = [...prefixes];
    this.#isOn = settings.nearCache !== false;
  }

  readonly stats = (): NearCacheStats => ({ hits: this.#hits, copies: this.copies.size, bytes: this.copies.bytes });

  /** Adds a prefix to those of the option. */
  askFor(prefix: string): void {
    if (!this.#prefixes.includes(prefix)) this.#prefixes.push(prefix);
  }

  covers(key: string): boolean {
    return this.#isOn && (this.isAskedFor(key) || this.cluster.isExact(key));
  }

  isAskedFor(key: string): boolean {
    if (!this.#prefixes.length) return false;
    const named = callerKey(key);
    for (const prefix of this.#prefixes) if (named.startsWith(prefix) || key.startsWith(prefix)) return true;
    return false;
  }

  /**
   * Returns the key's copy, at once or after a short wait, or undefined if the read must take the ordinary way.
   * Only the signal's reason is ever thrown.
   */
  read(key: string, mayLoad: boolean, signal?: AbortSignal): Copy | Promise<Copy | undefined> | undefined {
    const copy = this.copies.find(key);
    if (!copy && !this.covers(key)) return undefined;
    if (signal?.aborted || (mayLoad && copy?.use.missing)) return undefined;
    const now = this.clocks.now();
    let wait;
    if (copy && this.#mayServe(copy, now)) {
      wait = this.#slice.take(now);
      if (!wait) return this.#serve(copy, now);
    } else wait = copy?.owner ? copy.lease.stream.renew(now) : this.#fetch(key, mayLoad, now);
    return wait && this.#readAfter(wait, key, mayLoad, signal);
  }

  /** Must be called when a write begins, and when it has ended in any way. */
  written(key: string): void {
    if (!this.#streams.size) return;
    this.copies.remove(key);
    for (const { stream } of this.#streams.values()) stream.overtake(key);
  }

  /** Must be called when an invalidation has ended. The next leases come behind its recalls. */
  invalidated(): void {
    if (this.#prefixes.length) for (const { stream } of this.#streams.values()) stream.discardLeases();
  }

  /** Drops the copies from a node at once, and closes its stream. */
  async release(connection: Connection): Promise<void> {
    const opened = this.#streams.get(connection);
    this.#streams.delete(connection);
    await opened?.release();
  }

  async close(): Promise<void> {
    this.#isOn = false;
    this.#stopObserving?.();
    await Promise.all([...this.#streams.keys()].map((connection) => this.release(connection)));
  }

  async #readAfter(wait: Promise<void>, key: string, mayLoad: boolean, signal?: AbortSignal) {
    await abortable(wait, signal);
    const [copy, now] = [this.copies.find(key), this.clocks.now()];
    return copy && !(mayLoad && copy.use.missing) && this.#mayServe(copy, now) ? this.#serve(copy, now) : undefined;
  }

  /** Drops the copy if it has ended. */
  #mayServe(copy: Copy, now: number): boolean {
    const wall = this.clocks.wall();
    if (now < copy.until && wall < copy.wallUntil) return now < copy.lease.until && wall < copy.lease.wallUntil;
    this.copies.remove(copy.use.key);
    return false;
  }

  #serve(copy: Copy, now: number): Copy {
    const { lease } = copy;
    this.copies.touch(copy);
    // The node has counted the read that has fetched the copy.
    if (copy.reads++) {
      this.#hits++;
      lease.stream.count(copy.use);
    }
    if (now >= lease.renewAt && lease.stream.renew(now)) lease.renewAt = Infinity;
    return copy;
  }

  #fetch(key: string, mayLoad: boolean, now: number): Promise<void> | undefined {
    const connection = this.counts.isRepeated(key) ? this.cluster.primary(key) : undefined;
    if (!connection?.isHealthy(now) || !this.#allowance.take(this.#hits)) return undefined;
    const opened = this.#streams.get(connection);
    if (opened && now < opened.retryAt) return opened.stream.fetch(key, mayLoad, now);
    this.#streams.set(connection, this.#open(connection));
    // By now, the application has set up its global provider.
    this.#stopObserving ??= observe(this.settings.meterProvider ?? metrics.getMeterProvider(), this.stats);
    return undefined;
  }

  #open(connection: Connection): Opened {
    const call = connection.stub.hold();
    const stream = new HoldStream(this, (message) => call.write(message));
    const { promise: ended, resolve } = Promise.withResolvers<void>();
    const end = () => {
      if (opened.retryAt < Infinity) return;
      opened.retryAt = this.clocks.now() + RETRY_MS;
      stream.end();
      resolve();
    };
    call.on("data", (response: HoldResponse) => stream.receive(response));
    call.on("error", end).on("end", end);
    const release = async () => {
      stream.release();
      call.end();
      const timer = setTimeout(() => call.cancel(), RELEASE_MS);
      await ended;
      clearTimeout(timer);
    };
    const opened = { stream, retryAt: Infinity, release };
    return opened;
  }
}
