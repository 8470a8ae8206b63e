package cacheservice;

import cacheservice.CacheServiceException.InvalidArgument;
import io.grpc.Context;
import java.util.Collection;
import java.util.List;

/**
 * Which copies of entries a client keeps in its own process. See docs/guides/near-cache.md.
 *
 * <p>Keys of namespaces with {@code near_cache = true} are kept unless the near cache is {@link #OFF}, and are never old.
 */
public final class NearCache {
  /** Keeps only the copies that namespaces ask for. It is the default. */
  public static final NearCache EXACT_ONLY = new NearCache(true, List.of(), 0);
  /** Declines all copies. */
  public static final NearCache OFF = new NearCache(false, List.of(), 0);
  static final Context.Key<Boolean> IS_BYPASSED = Context.keyWithDefault("cacheservice-near-cache-bypassed", false);
  private static final int MAX_PREFIXES = 100;

  /**
   * @param hits the reads that copies have served, other than the one that has fetched each
   * @param bytes what the copies count towards the limit
   */
  public record Stats(long hits, long copies, long bytes) {}

  private final boolean isOn;
  private final List<String> prefixes;
  private final long maxBytes;

  private NearCache(boolean isOn, List<String> prefixes, long maxBytes) {
    this.isOn = isOn;
    this.prefixes = prefixes;
    this.maxBytes = maxBytes;
  }

  /**
   * Also keeps the keys with any of up to 100 prefixes; the empty one stands for all. No writer waits for these copies, so
   * they may be served for up to two seconds after another client's change.
   */
  public static NearCache of(String... prefixes) { return of(List.of(prefixes)); }

  public static NearCache of(Collection<String> prefixes) {
    if (prefixes.size() > MAX_PREFIXES) throw new InvalidArgument("a near cache takes at most " + MAX_PREFIXES + " prefixes, got " + prefixes.size());
    Log.warnOfPatterns("NearCache.of", prefixes);
    return new NearCache(true, List.copyOf(prefixes), 0);
  }

  /** Gives the client's copies a limit of their own. Without one, those of all clients in the process share 32 MiB. */
  public NearCache maxBytes(long limit) {
    if (limit < 1) throw new InvalidArgument("a near cache's maxBytes must be above 0, got " + limit);
    return new NearCache(isOn, prefixes, limit);
  }

  /** Returns a context like this one, in which no read uses a copy. It is for a load that runs without a {@link Claim}. */
  public static Context bypassedIn(Context context) { return IS_BYPASSED.get(context) ? context : context.withValue(IS_BYPASSED, true); }

  public boolean isOn() { return isOn; }

  public List<String> prefixes() { return prefixes; }

  /** Is 0 if the client has no limit of its own. */
  public long maxBytes() { return maxBytes; }
}
