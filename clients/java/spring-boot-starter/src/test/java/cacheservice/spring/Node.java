package cacheservice.spring;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.List;
import java.util.Objects;

/** A real node, which ends with this process. Its leases never expire during a test. */
final class Node {
  static final Node SHARED =
      new Node(
          """
          {"lease_seconds": 3600, "stale_if_error_seconds": 3600, "slow_failure_seconds": 600,
           "namespaces": {"failing": {"slow_failure_seconds": 0.000001, "retry_seconds": 600},
                          "limited": {"max_concurrent_loads": 1, "origin": "limited"},
                          "near/products": {"near_cache": true}, "tenants/products": {"near_cache": true}}}""");

  final String address;
  private final Process process;

  Node(String settings) {
    try {
      process = python("node.py", settings);
      address = Objects.requireNonNull(process.inputReader().readLine(), "the node has not started");
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  static Process python(String script, String... arguments) throws IOException {
    var builder = new ProcessBuilder(System.getProperty("python", "../../../.venv/bin/python"), "src/test/resources/" + script);
    builder.command().addAll(List.of(arguments));
    return builder.redirectError(ProcessBuilder.Redirect.INHERIT).start();
  }

  void command(String word) throws IOException {
    process.outputWriter().append(word + "\n").flush();
    Objects.requireNonNull(process.inputReader().readLine());
  }
}
