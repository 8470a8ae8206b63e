package cacheservice.spring;

import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Map;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.context.properties.bind.DefaultValue;
import org.springframework.boot.convert.DurationUnit;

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
    @DefaultValue Tls ssl) {

  public CacheserviceProperties {
    requireNotNegative(timeToLive);
  }

  /**
   * The settings of one cache.
   *
   * @param timeToLive How long an entry of this cache is fresh, in place of cacheservice.time-to-live.
   */
  public record CacheSettings(@DurationUnit(ChronoUnit.SECONDS) Duration timeToLive) {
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
