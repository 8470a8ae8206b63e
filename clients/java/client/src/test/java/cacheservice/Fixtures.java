package cacheservice;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;

/** The test vectors, and a real node that ends with the JVM. */
public final class Fixtures {
  static final Path ROOT = Path.of("../../..").toAbsolutePath();
  static final String PYTHON = System.getProperty("python", ROOT + "/.venv/bin/python");
  private static Process node;
  private static String address;

  public static List<JsonObject> vectors(String file, String list) throws IOException {
    return objects(JsonParser.parseString(Files.readString(ROOT.resolve("clients/conformance/vectors/" + file))).getAsJsonObject(), list);
  }

  public static List<JsonObject> objects(JsonObject parent, String list) {
    var objects = parent.getAsJsonArray(list).asList().stream().map(each -> each.getAsJsonObject()).toList();
    if (objects.isEmpty()) throw new AssertionError(list + " is empty");
    return objects;
  }

  public static synchronized String address() {
    try {
      if (node == null) address = (node = startNode()).inputReader().readLine();
      return address;
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  /**
   * Starts a node, which prints its address. No lease expires, so one that is not ended stalls its key until the test fails.
   * Thousands of callers can wait.
   */
  static Process startNode() throws IOException {
    var script = """
        import sys
        from cacheservice.testing import LocalCluster
        exact = {"exact": {"near_cache": True}}
        with LocalCluster(1, lease_seconds=3600, slow_failure_seconds=3600, max_in_flight=8000, namespaces=exact) as cluster:
            print(cluster.addresses[0], flush=True)
            sys.stdin.read()
        """;
    return new ProcessBuilder(PYTHON, "-c", script)
        .directory(ROOT.toFile()).redirectError(ProcessBuilder.Redirect.INHERIT).start();
  }

  public static CacheClient.Builder builder() { return CacheClient.builder(address()).timeout(Duration.ofSeconds(30)); }

  public static CacheClient client() { return builder().build(); }

  /** Repeats a read until copies have served it three times in a row, and returns its result. */
  public static <T> T untilLocal(CacheClient client, Callable<T> read) throws Exception {
    for (int inARow = 0; ; ) {
      long before = client.nearCacheStats().hits();
      T result = read.call();
      inARow = client.nearCacheStats().hits() > before ? inARow + 1 : 0;
      if (inARow == 3) return result;
    }
  }
}
