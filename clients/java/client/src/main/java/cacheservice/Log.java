package cacheservice;

import java.util.Collection;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.logging.Level;
import java.util.logging.Logger;
import java.util.regex.Pattern;

/** Warnings that every call could cause. Integrations with a log of their own can use its escaping. */
public final class Log {
  static final Logger LOGGER = Logger.getLogger("cacheservice");
  private static final int SHOWN_CHARACTERS = 200;
  private static final Pattern UNPRINTABLE = Pattern.compile("[\\p{Cc}\\p{Cf}\\p{Cs}\\p{Zl}\\p{Zp}]");
  private static final Map<String, Long> MINUTES = new ConcurrentHashMap<>();

  private Log() {}

  /** Logs at most once a minute for each topic. */
  static void warn(String topic, String message) { log(Level.WARNING, topic, message); }

  static void error(String topic, String message) { log(Level.SEVERE, topic, message); }

  private static void log(Level level, String topic, String message) {
    Long minute = System.nanoTime() / 60_000_000_000L;
    if (!minute.equals(MINUTES.put(topic, minute))) LOGGER.log(level, printable(message));
  }

  /** Questions the prefixes of an option that look like patterns. They stay valid, since a key may contain an asterisk. */
  static void warnOfPatterns(String option, Collection<String> prefixes) {
    for (var prefix : prefixes) {
      if (prefix.contains("*")) LOGGER.warning(option + " takes prefixes and no patterns, so the * in " + quoted(prefix) + " matches only itself");
    }
  }

  /** Returns a key for a message. Keys contain users' input, which must not forge lines or steer a terminal. */
  public static String quoted(String key) {
    var shown = key.length() <= SHOWN_CHARACTERS ? key : key.substring(0, SHOWN_CHARACTERS) + "...";
    return '"' + printable(shown.replace("\\", "\\\\").replace("\"", "\\\"")) + '"';
  }

  /** The texts of loaders' and codecs' errors may repeat a key. */
  public static String printable(String text) {
    return UNPRINTABLE.matcher(text).replaceAll(found -> String.format("\\\\u%04x", found.group().codePointAt(0)));
  }
}
