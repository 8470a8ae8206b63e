package cacheservice.spring;

import static cacheservice.Log.quoted;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.Unauthenticated;
import cacheservice.CacheServiceException.Unavailable;
import cacheservice.Removals;
import cacheservice.Removals.Kind;
import cacheservice.Removals.Name;
import cacheservice.ValueCodec;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.LinkedHashSet;
import java.util.function.BooleanSupplier;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;

/**
 * Removes entries. What the cluster has not confirmed is left to the client's {@link Removals}, so
 * that the write succeeds. The caller gets the error if it is not sure to be repeated: the nodes
 * refuse, the queue is full, or the process is a script.
 */
final class Evictions {
  private static final Log LOG = LogFactory.getLog(Evictions.class);

  private final CacheClient client;
  private final Removals queue;
  private final ValueCodec<Boolean> isAdded;
  private final BooleanSupplier hasStarted;

  /** {@code hasStarted} says whether the application has started its servers and listeners. */
  Evictions(CacheClient client, ValueFormat format, BooleanSupplier hasStarted) {
    this.client = client;
    this.hasStarted = hasStarted;
    queue = client.removals();
    isAdded = ValueCodec.of(_ -> null, bytes -> JsonFormat.isAdded(bytes) || format.isAdded(bytes));
  }

  /** Whether the key's entry still has to be removed, and so is a miss. */
  boolean covers(String key, String prefix) {
    return queue.contains(Kind.KEY, key) || queue.contains(Kind.PREFIX, prefix);
  }

  /** Returns whether an entry is known to have been removed. */
  boolean delete(String key) {
    return remove(new Name(Kind.KEY, key));
  }

  boolean clear(String prefix) {
    return remove(new Name(Kind.PREFIX, prefix));
  }

  void deleteInsteadOfPut(String key) {
    try {
      send(new Name(Kind.KEY, key));
    } catch (CacheServiceException error) {
      if (isRefusal(error)) {
        throw error;
      }
      queue.addInsteadOfWrite(key);
    }
  }

  /**
   * Repeats a transaction's evictions, all of them even if one throws. What putIfAbsent has stored
   * since may be a lock.
   */
  void repeat(Collection<String> keys, Collection<String> prefixes) {
    var left = new LinkedHashSet<>(keys);
    try {
      if (!left.isEmpty()) {
        client
            .getAll(keys, isAdded)
            .forEach((key, isLock) -> {
              if (isLock) {
                left.remove(key);
              }
            });
        client.deleteAll(left);
        left.clear();
      }
    } catch (CacheServiceException error) {
      LOG.debug("a transaction's evictions are tried one by one", error);
    }
    var names = new ArrayList<Name>();
    left.forEach(key -> names.add(new Name(Kind.KEY, key)));
    prefixes.forEach(prefix -> names.add(new Name(Kind.PREFIX, prefix)));
    CacheServiceException failure = null;
    for (Name name : names) {
      try {
        remove(name);
      } catch (CacheServiceException error) {
        failure = error;
      }
    }
    if (failure != null) {
      throw failure;
    }
  }

  private boolean remove(Name name) {
    try {
      return send(name);
    } catch (CacheServiceException error) {
      if (isRefusal(error)) {
        throw error;
      }
      boolean isQueued = queue.add(name);
      if (isScript()) {
        throw unavailable(name, "this process may end before the cache responds", error);
      }
      if (!isQueued) {
        throw unavailable(name, "too many evictions already wait, or the client is closed", error);
      }
      return false;
    }
  }

  private boolean send(Name name) {
    if (!client.isAvailable()) {
      throw new Unavailable("no node responds");
    }
    try {
      return name.kind() == Kind.KEY
          ? client.delete(name.text())
          : client.invalidatePrefix(name.text()) > 0;
    } catch (CacheServiceException error) {
      if (isRefusal(error)) {
        queue.drop(name, error.getMessage());
      }
      throw error;
    }
  }

  private static boolean isRefusal(CacheServiceException error) {
    return Removals.isRefusal(error) || error instanceof Unauthenticated;
  }

  private static CacheServiceException unavailable(Name name, String reason, Throwable cause) {
    var error = new Unavailable(quoted(name.text()) + " is not evicted, and " + reason);
    error.initCause(cause);
    return error;
  }

  /** Whether only this thread keeps the process alive, and no server, listener or scheduler. */
  private boolean isScript() {
    Thread current = Thread.currentThread();
    if (current.isDaemon() || !hasStarted.getAsBoolean()) {
      return false;
    }
    ThreadGroup all = current.getThreadGroup();
    while (all.getParent() != null) {
      all = all.getParent();
    }
    var threads = new Thread[2 * all.activeCount()];
    return Arrays.stream(threads, 0, all.enumerate(threads))
        .allMatch(thread -> thread == current || thread.isDaemon());
  }
}
