package cacheservice.near;

/** Limits the copies that are asked for: each hit pays for one, and so do {@link ReadCounts#ORDINARY_READS} that want one. */
final class Allowance {
  private static final int FIRST = 1_000, MAX = 10_000;

  private double copies = FIRST;
  private long hits;

  /** Returns whether a read may ask for a copy. It gets the total of the hits so far. */
  synchronized boolean take(long totalHits) {
    copies = Math.min(MAX, copies + Math.max(0, totalHits - hits) + 1.0 / ReadCounts.ORDINARY_READS);
    hits = Math.max(hits, totalHits);
    if (copies < 1) return false;
    copies--;
    return true;
  }
}
