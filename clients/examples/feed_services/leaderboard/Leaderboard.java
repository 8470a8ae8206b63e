package leaderboard;

import cacheservice.CacheClient;
import cacheservice.ValueCodec;
import java.time.Duration;

/** Gives authors a point for each post. */
final class Leaderboard {
  void main() {
    var timeout = Duration.ofSeconds(Long.parseLong(System.getenv("TIMEOUT_SECONDS")));
    var addresses = System.getenv("CACHE").split(",");
    try (var cache = CacheClient.builder(addresses).timeout(timeout).build()) {
      var unscored = cache.list("unscored", ValueCodec.text()).atFront();
      var board = cache.sortedSet("leaderboard");
      IO.println("ready");
      while (true) {
        // A pop and an increment each take effect once, even if a node fails meanwhile.
        for (String author : unscored.pop(100, Duration.ofMinutes(1)).elements()) {
          board.incr(author, 1);
        }
      }
    }
  }
}
