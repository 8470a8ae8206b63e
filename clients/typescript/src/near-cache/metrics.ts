import type { MeterProvider } from "@opentelemetry/api";

/** The state of a client's near cache. */
export interface NearCacheStats {
  /** The reads that copies have served. */
  hits: number;
  copies: number;
  /** What the copies count towards their limit. */
  bytes: number;
}

/** The sums over the near caches that report to one provider, since an instrument takes one value at a time. */
class Totals {
  readonly sources = new Set<() => NearCacheStats>();
  /** Those of closed clients, so that the counter never falls. */
  pastHits = 0;

  constructor(provider: MeterProvider) {
    const meter = provider.getMeter("cacheservice");
    const hits = { unit: "{key}", description: "Keys served from near caches." };
    const size = { unit: "By", description: "Memory that the copies in near caches take." };
    meter
      .createObservableCounter("cacheservice.client.near_cache.hits", hits)
      .addCallback((result) => result.observe(this.pastHits + this.#sum("hits")));
    meter
      .createObservableUpDownCounter("cacheservice.client.near_cache.size", size)
      .addCallback((result) => result.observe(this.#sum("bytes")));
  }

  #sum(name: keyof NearCacheStats): number {
    return [...this.sources].reduce((sum, stats) => sum + stats()[name], 0);
  }
}

const byProvider = new WeakMap<MeterProvider, Totals>();

/** Reports a near cache through OpenTelemetry, until the returned function is called. */
export function observe(provider: MeterProvider, stats: () => NearCacheStats): () => void {
  const totals = byProvider.get(provider) ?? new Totals(provider);
  byProvider.set(provider, totals);
  totals.sources.add(stats);
  return () => {
    if (totals.sources.delete(stats)) totals.pastHits += stats().hits;
  };
}
