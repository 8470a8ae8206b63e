package cacheservice;

import static cacheservice.Nodes.MS;
import static cacheservice.Nodes.SECOND;
import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.CacheServiceException.LockLost;
import cacheservice.CacheServiceException.LockUnavailable;
import cacheservice.CacheServiceException.OutcomeUnknown;
import cacheservice.CacheServiceException.ResourceExhausted;
import cacheservice.driver.v1.DeleteRequest;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.SetRequest;
import cacheservice.v1.LockKind;
import cacheservice.v1.SetOutcome;
import com.google.protobuf.ByteString;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * A lock that is held, and renews itself until it is closed. It is neither fair nor reentrant. Only
 * a strict namespace excludes a second holder under all faults.
 *
 * {@snippet :
 * try (var lock = cache.lock("lock:report", Duration.ofSeconds(30))) {
 *   save(report, lock.token());
 * }
 * }
 */
public final class DistributedLock implements AutoCloseable {
  /** After that, a waiting caller gets the error of a cluster that keeps failing. */
  private static final long MAX_OUTAGE = 15 * SECOND;

  /** In a row, while earlier writes of unknown outcome change the version. */
  private static final int MAX_WRITES = 3;

  private static final SecureRandom RANDOM = new SecureRandom();

  private final StoredClient client;
  private final Nodes nodes;
  private final String key;
  private final long ttl;

  /** The entry's value. After a write of unknown outcome, it shows whose entry that is. */
  private final ByteString holder;

  /** Says whether the lock was lost, or else released. */
  private final CompletableFuture<Boolean> ended = new CompletableFuture<>();

  private volatile long validUntil;
  private long token;

  /** The latest one. It is set before the lock is checked, so that a release can wait for it. */
  private volatile CompletableFuture<Void> renewal = completedFuture(null);

  /** The acquisition, the renewals and the release use these, each after the other. */
  private long version;

  private boolean isInDoubt;
  private Boolean wasHeld;

  private DistributedLock(StoredClient client, String key, long ttl) {
    this.client = client;
    this.key = key;
    this.ttl = ttl;
    nodes = client.nodes;
    var id = new byte[16];
    RANDOM.nextBytes(id);
    holder = ByteString.copyFromUtf8(HexFormat.of().formatHex(id));
  }

  /** Is empty if the lock is still busy after the wait. */
  static Optional<DistributedLock> acquire(
      StoredClient client, String key, Duration ttl, long wait) {
    double seconds = EntryOptions.seconds("ttl", ttl);
    if (seconds < 0.1) {
      throw new InvalidArgument("ttl must be at least 100 ms, got " + ttl);
    }
    var lock = new DistributedLock(client, key, Flat.ms(seconds) * MS);
    return lock.acquire(wait) ? Optional.of(lock) : Optional.empty();
  }

  private synchronized boolean acquire(long wait) {
    try {
      if (awaitTurn(wait)) {
        Blocking.requireCaller();
        token = version;
        client.locks.add(this);
        scheduleRenewal();
      }
      return token != 0;
    } finally {
      if (token == 0 && (isInDoubt || version != 0)) {
        remove();
      }
    }
  }

  private boolean awaitTurn(long wait) {
    long start = System.nanoTime();
    long respondedAt = start;
    for (int round = 0; ; round++) {
      Blocking.requireCaller();
      CacheServiceException failure = null;
      try {
        if (Blocking.join(write(Call.Kind.WRITE, nodes.timeout, MAX_WRITES))) {
          return true;
        }
        respondedAt = System.nanoTime();
      } catch (CacheServiceException error) {
        failure = error;
        // With that field, it is refused only until an unknown holder's time is up.
        if (error instanceof LockUnavailable && error.metadata().containsKey("retry_after_ms")) {
          respondedAt = System.nanoTime();
        } else if (!mayRepeat(error) || System.nanoTime() - respondedAt > MAX_OUTAGE) {
          throw error;
        }
      }
      long left = wait - (System.nanoTime() - start);
      if (left <= 0 && failure != null) {
        throw failure;
      }
      if (left <= 0) {
        return false;
      }
      Blocking.pause(nodes, Math.min(left, Nodes.backoff(round, 200 * MS)));
    }
  }

  /** Returns the fencing token, which is higher than that of every earlier holder. */
  public long token() {
    return token;
  }

  /** Returns false once the lock is released, lost, or may have expired. */
  public boolean isHeld() {
    return !ended.isDone() && validUntil - System.nanoTime() > 0;
  }

  /** Runs the task in one of the client's threads if the lock is lost, or has been. */
  public DistributedLock onLost(Runnable task) {
    ended.thenAcceptAsync(
        isLost -> {
          if (isLost) {
            task.run();
          }
        },
        nodes.executor);
    return this;
  }

  /**
   * Releases the lock, even in a thread that is interrupted, and returns whether it was held until
   * now. If the cluster fails, the release is repeated in the background until the lock has
   * expired.
   */
  public boolean release() {
    boolean isHeld = isHeld() && ended.complete(false);
    ended.complete(true);
    renewal.join();
    synchronized (this) {
      if (wasHeld == null) {
        wasHeld = nodes.tracing.trace("unlock", this::remove) && isHeld;
      }
      client.locks.remove(this);
      return wasHeld;
    }
  }

  /**
   * Releases the lock, unless that has been done.
   *
   * @throws LockLost if it was not held until now, so that another holder may have worked too
   */
  @Override
  public void close() {
    boolean isReleased = ended.isDone() && !ended.join();
    if (!release() && !isReleased) {
      throw new LockLost("the lock " + Log.quoted(key) + " was lost");
    }
  }

  /** The client is being closed. Its holder may still be working, so the entry has to expire. */
  void lose() {
    ended.complete(true);
  }

  /** A third into the time to live, or soon after a failure. */
  private void scheduleRenewal() {
    long left = validUntil - System.nanoTime();
    nodes.schedule(
        ended,
        Math.max(left - ttl * 2 / 3, Math.min(left, Math.min(ttl / 10, 200 * MS))),
        this::renew);
  }

  /** It needs no virtual thread, since the holder's own work may keep all their carriers busy. */
  private void renew() {
    var done = renewal = new CompletableFuture<>();
    long left = validUntil - System.nanoTime();
    nodes.schedule(done, left, this::expire);
    var write =
        isHeld()
            ? write(Call.Kind.RENEWAL, Math.min(nodes.timeout, left), MAX_WRITES)
            : completedFuture(false);
    write.whenComplete((isRenewed, error) -> {
      if (error != null) {
        var why = Nodes.unwrapped(error).getMessage();
        Log.warn("lock", "the lock " + Log.quoted(key) + " was not renewed: " + why);
      } else if (!isRenewed) {
        expire();
      }
      done.complete(null);
      scheduleRenewal();
    });
  }

  private void expire() {
    lose();
    client.locks.remove(this);
  }

  /**
   * Creates or renews the entry. Only an acknowledged write extends the lock, from before it was
   * sent.
   */
  private CompletableFuture<Boolean> write(Call.Kind kind, long limit, int writesLeft) {
    if (writesLeft == 0) {
      return CompletableFuture.failedFuture(keepsChanging());
    }
    var set =
        SetRequest.newBuilder()
            .setKey(key)
            .setValue(holder)
            .setTtlSeconds(ttl / 1e9)
            .setExactTtl(true)
            .setLock(LockKind.LOCK_KIND_EXCLUSIVE);
    var write =
        Operation.of((version == 0 ? set.setIfAbsent(true) : set.setIfVersion(version)).build())
            .as(kind);
    long end = System.nanoTime() + ttl - ttl / 50; // The node's clock may run faster.
    return nodes
        .call(write, limit, Call.DIRECT)
        .whenComplete((_, error) -> isInDoubt |= error instanceof OutcomeUnknown)
        .thenCompose(result -> {
          if (result.getSet().getOutcome() == SetOutcome.SET_OUTCOME_STORED) {
            version = result.getSet().getVersion();
            if (end - System.nanoTime() <= 0) {
              throw new DeadlineExceeded("the lock's write has taken longer than its ttl");
            }
            validUntil = end;
            return completedFuture(true);
          }
          if (!isInDoubt && version == 0) {
            return completedFuture(false);
          }
          return readVersion()
              .thenCompose(_ ->
                  version == 0 || ended.isDone()
                      ? completedFuture(false)
                      : write(kind, limit, writesLeft - 1));
        });
  }

  /** Returns false if the entry is known to be another holder's, or gone. */
  private boolean remove() {
    try {
      return delete();
    } catch (CacheServiceException error) {
      if (mayRepeat(error) && client.releases.tryAcquire()) {
        nodes.executor.execute(() -> repeatRelease(error));
      } else {
        reportUnreleased(error);
      }
      return true;
    }
  }

  private void repeatRelease(CacheServiceException first) {
    var error = first;
    try {
      for (long expiry = System.nanoTime() + ttl; mayRepeat(error) && nodes.sleep(500 * MS); ) {
        try {
          if (expiry - System.nanoTime() > 0) {
            delete();
          }
          return;
        } catch (CacheServiceException next) {
          error = next;
        }
      }
      reportUnreleased(error);
    } finally {
      client.releases.release();
    }
  }

  private synchronized boolean delete() {
    for (int writes = 0; writes < MAX_WRITES; writes++) {
      var request = DeleteRequest.newBuilder().setKey(key).setIfVersion(version).build();
      if (version != 0
          && StoredClient.isDeleted(Blocking.join(nodes.call(Operation.of(request))))) {
        return true;
      }
      Blocking.join(readVersion());
      if (version == 0) {
        return false;
      }
    }
    throw keepsChanging();
  }

  private CompletableFuture<Void> readVersion() {
    return nodes
        .call(Operation.of(GetRequest.newBuilder().setKey(key).build()))
        .thenAccept(result -> {
          var entry = result.getGet();
          version = entry.getValue().equals(holder) ? entry.getVersion() : 0;
          isInDoubt = false;
        });
  }

  private OutcomeUnknown keepsChanging() {
    return new OutcomeUnknown("the entry of the lock " + Log.quoted(key) + " keeps changing");
  }

  private boolean mayRepeat(CacheServiceException error) {
    return (Nodes.isTransient(error) || error instanceof ResourceExhausted) && !nodes.isClosed();
  }

  private void reportUnreleased(CacheServiceException error) {
    Log.error(
        "unlock",
        "the lock "
            + Log.quoted(key)
            + " was not released, and may stay until it expires: "
            + error.getMessage());
  }
}
