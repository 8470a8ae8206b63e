package cacheservice;

/** A node's clock in milliseconds, and when its response arrived by {@link System#nanoTime}. */
record ClockReading(long clockMs, long receivedAt) {
  /** Converts a local time to a time of the node that is no later. It allows for a drift of 0.02 %. */
  long at(long nanos) { return Math.max(1, clockMs + (long) Math.floor((nanos - receivedAt) * 0.9998 / Nodes.MS)); }
}
