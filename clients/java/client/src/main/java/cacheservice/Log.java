package cacheservice;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.logging.Logger;

/** Warnings that every call could cause. */
final class Log {
  static final Logger LOGGER = Logger.getLogger("cacheservice");
  private static final Map<String, Long> MINUTES = new ConcurrentHashMap<>();

  private Log() {}

  /** Logs at most once a minute for each topic. */
  static void warn(String topic, String message) {
    Long minute = System.nanoTime() / 60_000_000_000L;
    if (!minute.equals(MINUTES.put(topic, minute))) LOGGER.warning(message);
  }
}
