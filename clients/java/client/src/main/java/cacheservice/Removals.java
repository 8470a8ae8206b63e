package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.PermissionDenied;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.LongAdder;
import java.util.stream.Gatherers;

/**
 * A client's queue of removals that have failed. It repeats them in the background until the
 * cluster confirms them. The integrations use it, so that a change of the database succeeds while
 * the cache is down.
 *
 * <p>All names are as they are stored. The queue is in memory, and holds about 20,000 short names.
 */
public final class Removals {
  /** What a name stands for. */
  public enum Kind {
    KEY,
    TAG,
    PREFIX
  }

  /** The entries to remove. */
  public record Name(Kind kind, String text) {
    private int size() {
      return text.getBytes(UTF_8).length + 160;
    }
  }

  /** A removal makes up only for the failures before it, so each is an object of its own. */
  private static final class Failure {
    final boolean isForWrite;

    Failure(boolean isForWrite) {
      this.isForWrite = isForWrite;
    }
  }

  private static final int MAX_BYTES = 4 << 20;
  private static final int AT_ONCE = 64;
  private static final long PAUSE = 500 * MS;

  /** Bounds the wait at the application's end. */
  private static final long MAX_ROUND = 5 * SECOND;

  private final StoredClient client;
  private final LongAdder dropped = new LongAdder();

  /** Its monitor guards the fields below. That of the queue itself is held for a round. */
  private final Map<Name, Failure> pending = new ConcurrentHashMap<>();

  private long bytes;
  private long bytesForWrites;
  private boolean isRepeating;
  private boolean isClosed;

  Removals(StoredClient client) {
    this.client = client;
  }

  /** Whether repeating a removal would not mend this error. */
  public static boolean isRefusal(Throwable error) {
    return error instanceof InvalidArgument || error instanceof PermissionDenied;
  }

  /** Makes one attempt, and returns whether it has found an entry. It queues nothing. */
  public CompletableFuture<Boolean> attempt(Name name) {
    return switch (name.kind) {
      case KEY -> client.delete(name.text, client.nodes.executor);
      case TAG ->
          client
              .invalidateTags(List.of(name.text), 0, client.nodes.executor)
              .thenApply(removed -> removed > 0);
      case PREFIX ->
          client
              .invalidatePattern(name.text, 0, client.nodes.executor)
              .thenApply(removed -> removed > 0);
    };
  }

  /** Queues a removal. Returns false if the queue is full or closed. */
  public boolean add(Name name) {
    return enqueue(name, false);
  }

  /**
   * Queues the removal of a key whose write has failed. These have as much room again, because in
   * an outage each miss may cause one.
   */
  public boolean addInsteadOfWrite(String key) {
    return enqueue(new Name(Kind.KEY, key), true);
  }

  /**
   * Whether the name still has to be removed, so that its entries must not be served. Ask before
   * the read, which a removal could overtake.
   */
  public boolean contains(Kind kind, String text) {
    return !pending.isEmpty() && pending.containsKey(new Name(kind, text));
  }

  /** Returns the number of names in the queue. */
  public int pending() {
    return pending.size();
  }

  /** Returns how many removals were given up, so that old values may be served. */
  public long dropped() {
    return dropped.sum();
  }

  /** Counts and logs a removal that is given up. */
  public void drop(Name name, String reason) {
    dropped.increment();
    Log.error(
        "dropped",
        "the removal of "
            + Log.quoted(name.text)
            + " is given up, and old values may be served until they expire: "
            + reason);
  }

  /** Goes through the queue in a random order, until a whole batch fails or five seconds pass. */
  public synchronized void flush() {
    var due = new ArrayList<>(Map.copyOf(pending).entrySet());
    Collections.shuffle(due);
    long start = System.nanoTime();
    for (var batch : due.stream().gather(Gatherers.windowFixed(AT_ONCE)).toList()) {
      if (!client.isAvailable() || System.nanoTime() - start > MAX_ROUND) {
        return;
      }
      var results = batch.stream().map(each -> repeat(each.getKey(), each.getValue())).toList();
      if (!results.stream().map(CompletableFuture::join).toList().contains(true)) {
        return;
      }
    }
  }

  /** The result says whether the name has left the queue. */
  private CompletableFuture<Boolean> repeat(Name name, Failure failure) {
    return completedFuture(name)
        .thenCompose(this::attempt)
        .handle((_, thrown) -> {
          var error = Nodes.unwrapped(thrown);
          if (error != null && !isRefusal(error)) {
            return false;
          }
          if (forget(name, failure) && error != null) {
            drop(name, error.getMessage());
          }
          return true;
        });
  }

  private boolean enqueue(Name name, boolean isForWrite) {
    synchronized (pending) {
      var earlier = pending.get(name);
      boolean fits =
          earlier != null || (isForWrite ? bytesForWrites : bytes) + name.size() <= MAX_BYTES;
      if (isClosed || !fits) {
        drop(name, isClosed ? "the client is closed" : "too many are waiting");
        return false;
      }
      pending.put(name, new Failure(earlier == null ? isForWrite : earlier.isForWrite));
      if (earlier == null) {
        count(isForWrite, name.size());
      }
      if (!isRepeating) {
        client.nodes.executor.execute(this::repeatUntilEmpty);
      }
      isRepeating = true;
      return true;
    }
  }

  private boolean forget(Name name, Failure failure) {
    synchronized (pending) {
      boolean isRemoved = pending.remove(name, failure);
      if (isRemoved) {
        count(failure.isForWrite, -name.size());
      }
      return isRemoved;
    }
  }

  private void count(boolean isForWrite, int size) {
    if (isForWrite) {
      bytesForWrites += size;
    } else {
      bytes += size;
    }
  }

  private void repeatUntilEmpty() {
    while (client.nodes.sleep(PAUSE)) {
      flush();
      synchronized (pending) {
        isRepeating = !pending.isEmpty();
        if (!isRepeating) {
          return;
        }
      }
    }
  }

  /** Makes a last attempt, and gives up what is left. */
  void close() {
    synchronized (pending) {
      isClosed = true;
    }
    if (!pending.isEmpty()) {
      flush();
    }
    pending.forEach((name, failure) -> {
      if (forget(name, failure)) {
        drop(name, "the client is closed");
      }
    });
  }
}
