package cacheservice;

import cacheservice.CacheServiceException.InvalidArgument;
import cacheservice.driver.v1.GetRequest;
import cacheservice.driver.v1.SetRequest;
import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;
import java.util.function.LongFunction;
import java.util.function.Predicate;

/**
 * How a value is stored and loaded. Each method returns a changed copy. Times are rounded up to milliseconds. One that
 * is zero or not given stands for the setting of the key's namespace, and a negative one is refused.
 */
public final class EntryOptions<T> implements Cloneable {
  final ValueCodec<T> codec;
  double ttl, stale, staleIfError, absentTtl, lease, maxWait;
  private boolean hasTtl, isLoaded;
  List<String> tags = List.of();
  Predicate<? super T> unless = value -> false;
  LongFunction<? extends T> ifReserved;
  boolean isUnshared, isInBackground, isCollection;
  Uncached whyUnshared;

  private EntryOptions(ValueCodec<T> codec) { this.codec = Objects.requireNonNull(codec); }

  public static <T> EntryOptions<T> of(ValueCodec<T> codec) { return new EntryOptions<>(codec); }

  static <T> EntryOptions<T> ofCollection(CacheCollection.Contents<T> contents) { return of(contents).with(copy -> copy.isCollection = true); }

  public ValueCodec<T> codec() { return codec; }

  /**
   * How long the value is fresh. If the namespace has no default, zero means for ever, and a loaded value for which this
   * is not called gets about a day.
   */
  public EntryOptions<T> ttl(Duration time) {
    return with(copy -> {
      copy.ttl = seconds("ttl", time);
      copy.hasTtl = true;
    });
  }

  /** Says that the value of a plain write is a copy of the origin's, so that it expires by default like a loaded one. */
  public EntryOptions<T> loaded() { return with(copy -> copy.isLoaded = true); }

  /** How long after that it is still served while one caller refreshes it. */
  public EntryOptions<T> stale(Duration time) { return with(copy -> copy.stale = seconds("stale", time)); }

  /** How long after its time to live it replaces a loader's error, if that is an outage such as a timeout. */
  public EntryOptions<T> staleIfError(Duration time) { return with(copy -> copy.staleIfError = seconds("staleIfError", time)); }

  /** How long null is cached. */
  public EntryOptions<T> absentTtl(Duration time) { return with(copy -> copy.absentTtl = seconds("absentTtl", time)); }

  /** After how long a load is overdue, so that one more caller loads; from 0.1 seconds to an hour. The first value is stored. */
  public EntryOptions<T> lease(Duration time) { return with(copy -> copy.lease = seconds("lease", time)); }

  /** Replaces the client's limit on the wait for other callers' loads. The caller then also waits so long for a permit. */
  public EntryOptions<T> maxWait(Duration time) { return with(copy -> copy.maxWait = seconds("maxWait", time)); }

  /**
   * Runs the loader in a virtual thread of the client's, so that no caller waits for a refresh, and a load outlasts a caller that
   * leaves. The loader must not use the caller's transaction. If a function names the tenant, this option has no effect.
   */
  public EntryOptions<T> inBackground() { return with(copy -> copy.isInBackground = true); }

  EntryOptions<T> inCallersThread() { return with(copy -> copy.isInBackground = false); }

  /** Up to 16 tags of up to 128 bytes each. */
  public EntryOptions<T> tags(Collection<String> tags) { return with(copy -> copy.tags = List.copyOf(tags)); }

  public EntryOptions<T> tags(String... tags) { return tags(List.of(tags)); }

  /** A loaded value for which this holds is returned, but neither cached nor shared. It also gets null. */
  public EntryOptions<T> unless(Predicate<? super T> predicate) { return with(copy -> copy.unless = predicate); }

  /**
   * A load replaces the placeholder of a {@link Reservation}. With this, it spares one that is under ten seconds old, and
   * returns what the function makes of its version. Otherwise callers that only ever reserve would replace each other's.
   */
  public EntryOptions<T> ifReserved(LongFunction<? extends T> value) { return with(copy -> copy.ifReserved = value); }

  /**
   * Has a load neither read nor write its key, although it needs a permit like any other.
   *
   * @param reason how the call is counted, or null if it is not, as in an outage
   */
  public EntryOptions<T> unshared(Uncached reason) {
    return with(copy -> {
      copy.isUnshared = true;
      copy.whyUnshared = reason;
    });
  }

  SetRequest.Builder request(String key, T value, int compressAbove) {
    var request = SetRequest.newBuilder().setKey(Nodes.checked(key)).addAllTags(tags);
    if (value == null) return request.setAbsent(true).setTtlSeconds(absentTtl);
    request.setValue(Values.encode(key, value, codec, isCollection ? Integer.MAX_VALUE : compressAbove));
    if (ttl == 0 && (hasTtl || isLoaded)) request.setExpiresByDefault(!hasTtl);
    return request.setTtlSeconds(ttl).setStaleSeconds(stale).setStaleIfErrorSeconds(staleIfError);
  }

  GetRequest.Builder leasedRead(String key) {
    var read = GetRequest.newBuilder().setKey(key).setLeaseSeconds(lease);
    return isCollection ? read.setLease(Operation.USUAL_LEASE.toBuilder().setVerifies(false)) : read.setLease(Operation.USUAL_LEASE);
  }

  long maxWait(StoredClient client) { return maxWait > 0 ? (long) (maxWait * Nodes.SECOND) : client.maxWait; }

  static Duration duration(double seconds) { return Duration.ofMillis(Flat.ms(seconds)); }

  static double seconds(String name, Duration time) {
    if (time.isNegative() || time.toDays() > 3_650) throw new InvalidArgument(name + " must be from 0 to ten years, got " + time);
    return time.plusNanos(999_999).toMillis() / 1e3;
  }

  @SuppressWarnings("unchecked")
  private EntryOptions<T> with(Consumer<EntryOptions<T>> change) {
    try {
      var copy = (EntryOptions<T>) clone();
      change.accept(copy);
      return copy;
    } catch (CloneNotSupportedException impossible) {
      throw new AssertionError(impossible);
    }
  }
}
