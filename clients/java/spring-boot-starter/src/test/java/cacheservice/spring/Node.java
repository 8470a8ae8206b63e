package cacheservice.spring;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Objects;

/** A real node, which ends with this process. Its leases never expire during a test. */
final class Node {
  static final Node SHARED =
      new Node(
          """
          {"lease_seconds": 3600, "stale_if_error_seconds": 3600, "slow_failure_seconds": 600,
           "namespaces": {"failing": {"slow_failure_seconds": 0.000001, "retry_seconds": 600}}}""");

  final String address;
  private final Process process;

  Node(String settings) {
    try {
      process =
          new ProcessBuilder(System.getProperty("python", "../../../.venv/bin/python"), "src/test/resources/node.py", settings)
              .redirectError(ProcessBuilder.Redirect.INHERIT)
              .start();
      address = Objects.requireNonNull(process.inputReader().readLine(), "the node has not started");
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  void command(String word) throws IOException {
    process.outputWriter().append(word + "\n").flush();
    Objects.requireNonNull(process.inputReader().readLine());
  }
}
