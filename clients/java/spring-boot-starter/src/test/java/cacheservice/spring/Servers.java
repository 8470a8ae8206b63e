package cacheservice.spring;

import static org.junit.jupiter.api.Assumptions.assumeTrue;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.HashMap;
import java.util.Map;

/** Real databases, each of which starts when it is first needed, and ends with this process. */
final class Servers {
  /** A server ends when its input is closed, which collecting its process would do. */
  private record Server(Process process, String port) {}

  private static final Map<String, Server> STARTED = new HashMap<>();

  private Servers() {}

  static synchronized String portOf(String script) {
    String port = STARTED.computeIfAbsent(script, Servers::start).port();
    assumeTrue(port != null || System.getenv("CI") != null, script + " has not started");
    return port;
  }

  private static Server start(String script) {
    try {
      Process process = Node.python(script);
      return new Server(process, process.inputReader().readLine());
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
