package cacheservice.spring;

import cacheservice.NearCache;
import cacheservice.Tenants;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.boot.convert.DurationUnit;
import org.springframework.util.unit.DataSize;

/**
 * The starter's properties.
 *
 * @param addresses Addresses of one or more nodes, as host:port. The client finds the others.
 * @param prefix Put before the name of each cache, with a slash, so that two services' caches do not mix.
 * @param timeToLive How long an entry is fresh. If the namespace has no default, zero means for ever, and none means about a day for a method's result.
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
    @DefaultValue Map<String, CacheSettings> caches,
    @DefaultValue List<String> allowedPackages,
    @DefaultValue("2s") @DurationUnit(ChronoUnit.SECONDS) Duration timeout,
    @DefaultValue("16") int maxLoadsInOutage,
    String token,
    @DefaultValue Tls ssl,
    @DefaultValue NearCacheSettings nearCache,
    @DefaultValue JdbcSettings jdbc) {

  public CacheserviceProperties {
    requireNotNegative(timeToLive);
  }

  /**
   * The settings of one cache.
   *
   * @param timeToLive How long an entry of this cache is fresh, in place of cacheservice.time-to-live.
   * @param nearCache Whether to keep copies even if the namespace does not ask for it. They may be up to two seconds old.
   * @param shared Whether all tenants share the entries of this cache.
   */
  public record CacheSettings(@DurationUnit(ChronoUnit.SECONDS) Duration timeToLive, boolean nearCache, boolean shared) {
    public CacheSettings {
      requireNotNegative(timeToLive);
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

  /** Returns null if none is set. */
  Duration timeToLive(String cache) {
    CacheSettings own = caches.get(cache);
    return own == null || own.timeToLive() == null ? timeToLive : own.timeToLive();
  }

  private static void requireNotNegative(Duration time) {
    if (time != null && time.isNegative()) throw new IllegalArgumentException("time-to-live must not be negative");
  }

  /** Leaves out the token. */
  @Override
  public String toString() {
    return "CacheserviceProperties" + addresses;
  }
}
