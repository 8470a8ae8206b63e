package cacheservice;

import static java.util.concurrent.CompletableFuture.completedFuture;

import cacheservice.driver.v1.*;
import cacheservice.v1.SetOutcome;
import com.google.protobuf.ByteString;
import java.util.concurrent.CompletableFuture;

/**
 * The right to store a value later, such as after a commit, if its key has not changed by then. Unlike a lease, it makes
 * nobody wait and holds no permit. It is the version of the key's entry. A key without one gets a placeholder, because a
 * deletion would otherwise leave no trace. This client reads a placeholder as a miss, and others as an undecodable value.
 *
 * <p>The futures never fail. After an error the reservation is lost, and stores nothing.
 */
public final class Reservation {
  public static final Reservation LOST = new Reservation(null, null, null, 0, false);
  static final ByteString PLACEHOLDER = ByteString.fromHex("C143533F").concat(ByteString.copyFromUtf8("reserved"));
  /** For so long, {@link EntryOptions#ifReserved} spares a placeholder. Its writer may have ended. */
  static final double SPARED_SECONDS = 10;
  private static final double TTL_SECONDS = 600;

  private final StoredClient client;
  private final Scope scope;
  private final String key;
  private final long version;
  private final boolean isVacant;
  private volatile Uncached whyNotStored;

  Reservation(StoredClient client, Scope scope, String key, long version, boolean isVacant) {
    this.client = client;
    this.scope = scope;
    this.key = key;
    this.version = version;
    this.isVacant = isVacant;
  }

  /** @param since null if the value will be read from now on */
  static CompletableFuture<Reservation> take(StoredClient client, Scope scope, String key, ReadTime since) {
    return completedFuture(key).thenCompose(_ -> client.readEntry(key, client.nodes.executor)).thenCompose(entry -> switch (entry.getOutcome()) {
      case GET_OUTCOME_HIT, GET_OUTCOME_STALE -> completedFuture(since != null && !isOlder(entry, since)
          ? LOST : new Reservation(client, scope, key, entry.getVersion(), entry.getValue().equals(PLACEHOLDER)));
      default -> since != null ? placeIfUnchanged(client, scope, key, since)
          : client.set(placeholder(key).setIfAbsent(true), client.nodes.executor).thenApply(response -> of(client, scope, key, response));
    }).exceptionally(error -> lost(key, error));
  }

  private static boolean isOlder(GetResponse entry, ReadTime time) {
    return entry.getAgeSeconds() * Nodes.SECOND - Nodes.MS > System.nanoTime() - time.nanos();
  }

  /** Only a write with a lease can have an age. This lease makes nobody wait, and so needs no release. */
  private static CompletableFuture<Reservation> placeIfUnchanged(StoredClient client, Scope scope, String key, ReadTime since) {
    var watch = LeaseOptions.newBuilder().setWatches(true).setUnbraked(true).setJoinsQuery(true);
    var read = GetRequest.newBuilder().setKey(key).setLease(watch).setTicket(1).build(); // No second miss is counted.
    return client.nodes.call(Operation.of(read)).thenApply(KeyResult::getGet).thenCompose(granted -> {
      if (granted.getLeaseToken().isEmpty()) return completedFuture(LOST);
      var request = placeholder(key).setLeaseToken(since.appendAge(granted.getLeaseToken(), System.nanoTime())).build();
      return client.nodes.call(Operation.of(request), client.nodes.timeout, client.nodes.executor).thenApply(result -> of(client, scope, key, result.getSet()));
    });
  }

  static SetRequest.Builder placeholder(String key) { return SetRequest.newBuilder().setKey(key).setValue(PLACEHOLDER).setTtlSeconds(TTL_SECONDS); }

  static Reservation of(StoredClient client, Scope scope, String key, SetResponse placed) {
    return placed.getOutcome() == SetOutcome.SET_OUTCOME_STORED ? new Reservation(client, scope, key, placed.getVersion(), true) : LOST;
  }

  /** The version that the entry must keep, or 0 if the reservation is known to be lost. */
  public long version() { return version; }

  /** Whether the entry is a placeholder. */
  public boolean isVacant() { return isVacant; }

  /** Replaces the entry by a placeholder, so that nobody reads the old value. Use the result instead of this reservation. */
  public CompletableFuture<Reservation> vacate() { return this == LOST ? completedFuture(LOST) : replace(placeholder(key)); }

  /** The result says whether the value is known to be stored. */
  public <T> CompletableFuture<Boolean> store(T value, EntryOptions<T> options) {
    if (this == LOST) return completedFuture(false);
    return completedFuture(value).thenCompose(same -> replace(scope.options(key, options).request(key, value, client.compressAbove)))
        .exceptionally(this::failed).thenApply(result -> result != LOST);
  }

  /** After a {@link #store} that has failed. Null if no node has responded, or the reservation was lost before. */
  public Uncached whyNotStored() { return whyNotStored; }

  /** Removes the placeholder, if there is one and it has not been replaced. */
  public CompletableFuture<Void> cancel() {
    if (!isVacant || !client.isAvailable()) return completedFuture(null);
    return client.discard(key, version, DeleteCause.DELETE_CAUSE_UNSPECIFIED, client.nodes.timeout).handle((response, error) -> null);
  }

  private CompletableFuture<Reservation> replace(SetRequest.Builder entry) {
    if (!client.isAvailable()) return completedFuture(LOST);
    return client.set(entry.setIfVersion(version), client.nodes.executor)
        .handle((response, error) -> {
          if (error != null) return failed(error);
          whyNotStored = Uncached.LOST_LEASE;
          return of(client, scope, key, response);
        });
  }

  private Reservation failed(Throwable thrown) {
    var error = Nodes.unwrapped(thrown);
    whyNotStored = Nodes.isTransient(error) || error instanceof CacheServiceException.OutcomeUnknown ? null : Uncached.UNSTORABLE;
    return lost(key, error);
  }

  private static Reservation lost(String key, Throwable thrown) {
    var error = Nodes.unwrapped(thrown);
    if (!Nodes.isTransient(error)) Log.warn("refused", Log.quoted(key) + " is not cached: " + error.getMessage());
    return LOST;
  }
}
