package cacheservice;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import org.junit.jupiter.api.Test;

class LogTest {
  @Test void aKeyForgesNoLineAndSteersNoTerminal() {
    var key = "a:\"\\é\n\033[2J\u202e";
    var lines = new ArrayList<String>();
    Log.LOGGER.setFilter(record -> !lines.add(record.getMessage()));
    try {
      Log.warn("test", Log.quoted(key) + " is not cached: bad\rkey");
    } finally {
      Log.LOGGER.setFilter(null);
    }
    assertEquals("\"a:\\\"\\\\é\\u000a\\u001b[2J\\u202e\" is not cached: bad\\u000dkey", lines.get(0));
    assertEquals(205, Log.quoted("k".repeat(3_000)).length());
  }
}
