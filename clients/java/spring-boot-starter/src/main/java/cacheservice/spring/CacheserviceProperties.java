package cacheservice.spring;

import cacheservice.NearCache;
import cacheservice.Tenants;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Function;
import java.util.function.Predicate;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.boot.convert.DurationUnit;
import org.springframework.util.Assert;
import org.springframework.util.unit.DataSize;

/**
 * The starter's properties.
 *
 * @param addresses Addresses of one or more nodes, as host:port. The client finds the others.
 * @param prefix Put before the name of each cache, with a slash, so that two services' caches do not mix.
 * @param timeToLive How long an entry is fresh. If the namespace has no default, zero means for ever, and none means about a day for a method's result.
 * @param format How values are stored. Only json can be shared with the clients of other languages.
 * @param lease After how long a running method is overdue, so that one more caller runs it. By default it is the namespace's lease_seconds.
 * @param maxWait How long a caller waits for another's method, by default a minute. If it is set, a caller also waits so long for a permit.
 * @param caches Settings of individual caches, by name.
 * @param allowedPackages Packages whose classes may be cached, besides JPA entities and the application's own package.
 * @param timeout How long a call to the cache may take, with its retries.
 * @param maxLoadsInOutage How many loads this process runs at a time while no node responds.
 * @param token Token that identifies this service in the nodes' access file.
 * @param ssl TLS for the connections to the nodes.
 * @param nearCache Copies of popular entries in this process.
 * @param jdbc How the starter learns whether a transaction has written.
 */
@ConfigurationProperties(prefix = "cacheservice", ignoreUnknownFields = false)
public record CacheserviceProperties(
    List<String> addresses,
    @DefaultValue("") String prefix,
    @DurationUnit(ChronoUnit.SECONDS) Duration timeToLive,
    @DefaultValue("java") Format format,
    @DurationUnit(ChronoUnit.SECONDS) Duration lease,
    @DurationUnit(ChronoUnit.SECONDS) Duration maxWait,
    @DefaultValue Map<String, CacheSettings> caches,
    @DefaultValue List<String> allowedPackages,
    @DefaultValue("2s") @DurationUnit(ChronoUnit.SECONDS) Duration timeout,
    @DefaultValue("16") int maxLoadsInOutage,
    String token,
    @DefaultValue Tls ssl,
    @DefaultValue NearCacheSettings nearCache,
    @DefaultValue JdbcSettings jdbc) {

  public CacheserviceProperties {
    requireValid(timeToLive, lease, maxWait);
  }

  /** How a cache stores its values. */
  public enum Format {
    /** A binary format that keeps classes, and that only this starter reads. */
    JAVA,
    /** JSON by the application's Jackson settings, which is decoded by the method's declared type. */
    JSON
  }

  /**
   * The settings of one cache.
   *
   * @param timeToLive How long an entry of this cache is fresh, in place of cacheservice.time-to-live.
   * @param format How the values of this cache are stored, in place of cacheservice.format.
   * @param lease In place of cacheservice.lease.
   * @param maxWait In place of cacheservice.max-wait.
   * @param nearCache Whether to keep copies even if the namespace does not ask for it. They may be up to two seconds old.
   * @param shared Whether all tenants share the entries of this cache.
   */
  public record CacheSettings(
      @DurationUnit(ChronoUnit.SECONDS) Duration timeToLive,
      Format format,
      @DurationUnit(ChronoUnit.SECONDS) Duration lease,
      @DurationUnit(ChronoUnit.SECONDS) Duration maxWait,
      boolean nearCache,
      boolean shared) {
    public CacheSettings {
      requireValid(timeToLive, lease, maxWait);
    }
  }

  /**
   * TLS, which is on if there is a bundle.
   *
   * @param bundle Name of the SSL bundle with the nodes' CA, and with this service's certificate if it has one.
   * @param serverName Name in the nodes' certificates, if it is not the host in their addresses.
   */
  public record Tls(String bundle, String serverName) {}

  /**
   * The near cache, which has the namespaces with near_cache = true and the caches that ask for it.
   *
   * @param enabled Whether this service keeps any copies.
   * @param maxSize How much memory the copies may take. Without it, all clients in the process share 32MB.
   */
  public record NearCacheSettings(@DefaultValue("true") boolean enabled, DataSize maxSize) {
    public NearCacheSettings {
      if (maxSize != null && maxSize.toBytes() < 1) throw new IllegalArgumentException("near-cache.max-size must be above 0");
    }
  }

  /**
   * The observation of the application's DataSources.
   *
   * @param observe Whether to watch their statements. Without that, only read-only transactions share their loads at once.
   * @param readOnlyFunctions Further SQL functions that change no row, with their schema if the queries name it.
   */
  public record JdbcSettings(@DefaultValue("true") boolean observe, @DefaultValue List<String> readOnlyFunctions) {}

  NearCache nearCacheOption() {
    if (!nearCache.enabled()) return NearCache.OFF;
    NearCache option = NearCache.of(prefixesOf(CacheSettings::nearCache));
    return nearCache.maxSize() == null ? option : option.maxBytes(nearCache.maxSize().toBytes());
  }

  Tenants withSharedCaches(Tenants tenants) {
    return tenants.shared(prefixesOf(CacheSettings::shared));
  }

  private List<String> prefixesOf(Predicate<CacheSettings> isChosen) {
    return caches.keySet().stream().filter(name -> isChosen.test(caches.get(name))).map(name -> new KeySpelling(prefix, name).start()).toList();
  }

  /** Returns a cache's own setting, or else the common one, which may be null. */
  <T> T of(String cache, Function<CacheSettings, T> setting, T common) {
    return Optional.ofNullable(caches.get(cache)).map(setting).orElse(common);
  }

  private static void requireValid(Duration timeToLive, Duration lease, Duration maxWait) {
    Assert.isTrue(timeToLive == null || !timeToLive.isNegative(), "time-to-live must not be negative");
    Assert.isTrue(lease == null || lease.toMillis() >= 100 && lease.toSeconds() <= 3_600, "lease must be from 100ms to 1h");
    Assert.isTrue(maxWait == null || maxWait.isPositive(), "max-wait must be above 0");
  }

  /** Leaves out the token. */
  @Override
  public String toString() {
    return "CacheserviceProperties" + addresses;
  }
}
