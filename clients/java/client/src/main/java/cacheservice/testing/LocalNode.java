package cacheservice.testing;

import static java.util.concurrent.TimeUnit.SECONDS;

import cacheservice.CacheClient;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.regex.Pattern;

/**
 * A real node for tests, on a free port of this machine. It takes about a second to start, so let
 * tests share one. It keeps nothing on disk, and ends with the JVM if it is not closed.
 *
 * <p>It runs the command {@code cacheservice} from the PATH, or the file that the system property
 * {@code cacheservice.command} names.
 *
 * {@snippet :
 * try (var node = LocalNode.start(); var cache = node.client()) {
 *   cache.incr("visits", 1);
 * }
 * }
 */
public final class LocalNode implements AutoCloseable {
  private static final Pattern READY = Pattern.compile("ready node=\\S+ address=(\\S+) ");
  private static final int START_SECONDS = 120;
  private static final int KEPT_LINES = 20;

  private final Process process;
  private final Thread stopAtExit;
  private final CompletableFuture<String> address = new CompletableFuture<>();

  private LocalNode(Process process) {
    this.process = process;
    stopAtExit = new Thread(this::stop);
    Runtime.getRuntime().addShutdownHook(stopAtExit);
    Thread.ofPlatform().name("local-node").daemon().start(this::readLog);
  }

  /**
   * Starts a node, and waits until it serves.
   *
   * @param flags further ones for {@code cacheservice serve}, such as {@code --lease-seconds=1}
   * @throws IllegalStateException with the end of the node's log, if it does not start
   */
  public static LocalNode start(String... flags) {
    var command =
        new ArrayList<>(
            List.of(
                System.getProperty("cacheservice.command", "cacheservice"),
                "serve",
                "--listen=127.0.0.1:0"));
    command.addAll(List.of(flags));
    var builder = new ProcessBuilder(command).redirectErrorStream(true);
    // They could name the seeds or the files of a real cluster.
    builder.environment().keySet().removeIf(name -> name.startsWith("CACHESERVICE_"));
    LocalNode node;
    try {
      node = new LocalNode(builder.start());
    } catch (IOException error) {
      throw new IllegalStateException(
          "install cacheservice, or name its file in the system property cacheservice.command: "
              + error.getMessage(),
          error);
    }
    try {
      node.address.orTimeout(START_SECONDS, SECONDS).join();
      return node;
    } catch (CompletionException error) {
      node.close();
      throw new IllegalStateException(
          "the node has not started: " + error.getCause(), error.getCause());
    }
  }

  /** Returns its {@code host:port}. */
  public String address() {
    return address.join();
  }

  /** Returns a new client, with a timeout that suits a busy machine. */
  public CacheClient client() {
    return CacheClient.builder(address()).timeout(Duration.ofSeconds(30)).build();
  }

  /** Kills the node, so that its clients have an outage. */
  @Override
  public void close() {
    stop();
    try {
      Runtime.getRuntime().removeShutdownHook(stopAtExit);
    } catch (IllegalStateException expected) {
      // The JVM is ending.
    }
  }

  private void stop() {
    process.descendants().forEach(ProcessHandle::destroyForcibly);
    process.destroyForcibly().onExit().join();
  }

  private void readLog() {
    var last = new ArrayDeque<String>();
    try (var log = process.inputReader()) {
      for (String line; (line = log.readLine()) != null; ) {
        var ready = READY.matcher(line);
        if (ready.find()) {
          address.complete(ready.group(1));
        }
        last.add(line);
        if (last.size() > KEPT_LINES) {
          last.remove();
        }
      }
    } catch (IOException error) {
      last.add(error.toString());
    }
    address.completeExceptionally(new IOException(String.join("\n", last)));
  }
}
