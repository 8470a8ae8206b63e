package cacheservice;

import static cacheservice.Nodes.SECOND;

import cacheservice.CacheServiceException.DeadlineExceeded;
import java.util.Comparator;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;

/** The clocks that nodes have told, for "Writes that arrive late" in the client protocol. */
final class NodeClocks {
  /** A write with this deadline is not executed, and its error has a reading. */
  static final String UNKNOWN = "unknown";

  private final Map<String, ClockReading> readings = new ConcurrentHashMap<>();

  /** Takes the error of a write, and returns whether it has only told a clock. */
  boolean learn(CacheServiceException error) {
    var id = error.metadata().get("clock_id");
    if (id != null) {
      readings.put(
          id,
          new ClockReading(Long.parseLong(error.metadata().get("clock_ms")), System.nanoTime()));
    } else if (error instanceof DeadlineExceeded) {
      readings.clear(); // A reading that came late shortens every attempt.
    }
    return id != null;
  }

  /** The deadline on each clock. */
  String deadlines(long deadline) {
    long now = System.nanoTime();
    readings.values().removeIf(reading -> now - reading.receivedAt() > 240 * SECOND);
    var known =
        readings.entrySet().stream()
            .sorted(Comparator.comparingLong(each -> now - each.getValue().receivedAt()))
            .limit(100)
            .map(each -> each.getKey() + "=" + each.getValue().at(deadline))
            .collect(Collectors.joining(","));
    return known.isEmpty() ? UNKNOWN : known;
  }
}
