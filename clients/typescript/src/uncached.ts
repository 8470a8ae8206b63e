// Keeps a cache from being off in silence, as clients/conformance/PROTOCOL.md#uncached-calls describes.

import { metrics, type Counter, type MeterProvider } from "@opentelemetry/api";
import { CacheError } from "./errors.js";
import { ReleaseLeaseRequest, UncachedReason } from "./generated/cacheservice/driver/v1/driver.js";
import { namespaceOf } from "./ring.js";

export { UncachedReason };

/** The `reason` of the warning that `onError` gets. */
export const UNCACHED = "UNCACHED";

/** Calls with one reason, while their namespace stores nothing. */
const WARN_AFTER = 20;
/** Further ones count together, as OTHERS. */
const MAX_NAMESPACES = 1000;
const OTHERS = "*";
/** Calls that would need a further report while others are in flight are not reported. */
const MAX_WAITING_REPORTS = 1000;
const MAX_CALLS_IN_REPORT = 2 ** 32 - 1;

/** A reason without a remedy gets no warning. */
const REMEDIES: Partial<Record<UncachedReason, string>> = {
  [UncachedReason.NO_TENANT]:
    "Make these calls where `tenants.current` has the tenant, or add the prefix of their keys to `tenants.shared`",
  [UncachedReason.UNSTORABLE]:
    "Return values that the codec can encode and read back, within `maxValueBytes` and the nodes' max_value_bytes and quota",
  [UncachedReason.LOST_LEASE]:
    "The keys are written or invalidated during their loads. Do so less often, and never from their own loader",
  [UncachedReason.SET_BECAME_DELETION]:
    "Keep values within `maxValueBytes` and the nodes' max_value_bytes and quota, as with `compressAbove`, " +
    "and give Keyv no negative time to live",
};

export interface UncachedSettings {
  meterProvider?: MeterProvider;
  onError(error: CacheError): void;
}

type Send = (report: ReleaseLeaseRequest) => Promise<unknown>;

/** Counts a client's calls that leave nothing in the cache, warns of them, and reports them to the nodes. */
export class UncachedCalls {
  /** For each namespace that is followed, the reasons that have had their warning. */
  readonly #warned = new Map<string, Set<UncachedReason>>();
  /** The calls since a namespace last stored a value. */
  readonly #streaks = new Map<string, Map<UncachedReason, number>>();
  readonly #reports: Reports;
  #counter?: Counter;

  constructor(
    private readonly settings: UncachedSettings,
    send: Send,
  ) {
    this.#reports = new Reports(send);
  }

  /** Counts one call. The key has been checked. */
  add(key: string, reason: UncachedReason): void {
    const [namespace, name] = [this.#nameOf(key), UncachedReason[reason].toLowerCase()];
    // By now, the application has set up its global provider.
    this.#counter ??= counterOf(this.settings.meterProvider ?? metrics.getMeterProvider());
    this.#counter.add(1, { "cacheservice.namespace": namespace, "cacheservice.reason": name });
    this.#reports.add(key, reason);
    const [warned, remedy] = [this.#warned.getOrInsertComputed(namespace, () => new Set()), REMEDIES[reason]];
    if (!remedy || warned.has(reason) || this.#extendStreak(namespace, reason) < WARN_AFTER) return;
    warned.add(reason);
    const message = `calls in the namespace ${JSON.stringify(namespace)} keep running without the cache (${name})`;
    const metadata = { namespace, reason: name };
    this.settings.onError(new CacheError(`${message}. ${remedy}.`, { reason: UNCACHED, metadata }));
  }

  /** Notes that the client has stored a value under the key. */
  stored(key: string): void {
    if (this.#streaks.size) this.#streaks.delete(this.#nameOf(key));
  }

  #extendStreak(namespace: string, reason: UncachedReason): number {
    const streaks = this.#streaks.getOrInsertComputed(namespace, () => new Map());
    const calls = (streaks.get(reason) ?? 0) + 1;
    streaks.set(reason, calls);
    return calls;
  }

  #nameOf(key: string): string {
    const namespace = namespaceOf(key);
    return this.#warned.has(namespace) || this.#warned.size < MAX_NAMESPACES ? namespace : OTHERS;
  }
}

function counterOf(provider: MeterProvider): Counter {
  const description = "Calls that ran without the cache, or whose results were not stored.";
  return provider
    .getMeter("cacheservice")
    .createCounter("cacheservice.client.uncached", { unit: "{call}", description });
}

/** Sends reports in rounds, and adds up the calls that come during one. */
class Reports {
  readonly #waiting = new Map<string, ReleaseLeaseRequest>();
  #isSending = false;

  constructor(private readonly send: Send) {}

  add(key: string, reason: UncachedReason): void {
    const subject = `${reason} ${key}`;
    if (!this.#waiting.has(subject) && this.#waiting.size >= MAX_WAITING_REPORTS) return;
    const create = () => ReleaseLeaseRequest.create({ key, uncached: { reason } });
    const report = this.#waiting.getOrInsertComputed(subject, create).uncached!;
    report.calls = Math.min(report.calls + 1, MAX_CALLS_IN_REPORT);
    if (!this.#isSending) void this.#sendAll();
  }

  /** Ignores errors, since reports only feed statistics. */
  async #sendAll(): Promise<void> {
    this.#isSending = true;
    while (this.#waiting.size) {
      const round = [...this.#waiting.values()];
      this.#waiting.clear();
      await Promise.allSettled(round.map(this.send));
    }
    this.#isSending = false;
  }
}
