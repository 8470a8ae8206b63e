package cacheservice.spring;

import cacheservice.CacheClient;
import cacheservice.Tenants;
import cacheservice.spring.CacheserviceProperties.CacheSettings;
import cacheservice.spring.CacheserviceProperties.Format;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import java.util.function.Supplier;
import org.springframework.boot.autoconfigure.AutoConfigurationPackages;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.context.ApplicationContext;
import org.springframework.context.Lifecycle;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;

/**
 * Spring's caches in a cacheservice cluster. A cache exists as soon as it is named. See docs/guides/spring.md.
 *
 * <p>The starter makes one unless the application has a CacheManager. Declare it yourself to use it beside another.
 *
 * <p>It keeps tenants apart if the client is a view with tenants, or else if there is a bean of the type {@link Tenants}.
 *
 * <p>A Flux emits its elements only when all have been loaded. Calls of {@code put} and {@code evict} block, also in
 * reactive code, and do not know of a reactive transaction. {@code putIfAbsent} never waits for a commit, and throws
 * whenever it fails. A transaction holds back at most 10,000 values, of 16 MiB in all.
 *
 * <p>Interface projections, protobuf messages, and entities that are enhanced for lazy loading are not cached. Nor is a
 * value that would come back changed, such as a set that is sorted by a lambda, or one with a transient field that a
 * copy would lack. A singleton or a constant comes back as the same instance.
 */
public final class CacheserviceCacheManager implements CacheManager, AutoCloseable {
  final Evictions evictions;
  final CacheClient client;
  private final CacheserviceProperties properties;
  private final ValueFormat format;
  private final Supplier<JsonFormat> json;
  private final Map<String, CacheserviceCache> caches = new ConcurrentHashMap<>();
  private final List<Consumer<CacheserviceCache>> listeners = new ArrayList<>();

  public CacheserviceCacheManager(CacheClient client, CacheserviceProperties properties, ApplicationContext context) {
    Tenants tenants = client.tenants().orElseGet(() -> context.getBeanProvider(Tenants.class).getIfAvailable());
    this.client = tenants == null ? client : client.withTenants(properties.withSharedCaches(tenants));
    this.properties = properties;
    var packages = new ArrayList<>(properties.allowedPackages());
    var beans = context.getAutowireCapableBeanFactory();
    if (AutoConfigurationPackages.has(beans)) packages.addAll(AutoConfigurationPackages.get(beans));
    boolean hasHibernate = ClassUtils.isPresent("org.hibernate.Hibernate", getClass().getClassLoader());
    format = new ValueFormat(packages, context.getClassLoader(), hasHibernate ? new HibernateValues(context) : null);
    json = SingletonSupplier.of(() -> new JsonFormat(context));
    if (properties.format() == Format.JSON) json.get(); // Without Jackson, the start fails.
    evictions = new Evictions(client.withoutTenants(), format, () -> !(context instanceof Lifecycle lifecycle) || lifecycle.isRunning());
    properties.caches().keySet().forEach(this::getCache);
  }

  @Override
  public Cache getCache(String name) {
    CacheserviceCache cache = caches.get(name);
    if (cache == null) cache = create(name);
    boolean needsPin = cache.hasTenants() && !LoadingCacheInterceptor.isResolving() && PinnedCache.isResolving();
    return needsPin ? PinnedCache.forOtherInterceptor(cache) : cache;
  }

  private synchronized CacheserviceCache create(String name) {
    if (!caches.containsKey(name)) {
      boolean isJson = properties.of(name, CacheSettings::format, properties.format()) == Format.JSON;
      var cache = new CacheserviceCache(name, properties, client, isJson ? json.get() : format, evictions);
      caches.put(name, cache);
      listeners.forEach(listener -> listener.accept(cache));
    }
    return caches.get(name);
  }

  /** Calls the listener for each present and future cache. */
  synchronized void forEachCache(Consumer<CacheserviceCache> listener) {
    listeners.add(listener);
    caches.values().forEach(listener);
  }

  @Override
  public Collection<String> getCacheNames() {
    return List.copyOf(caches.keySet());
  }

  /** Makes another attempt at the evictions that have failed. The client stays open, and goes on with them. */
  @Override
  public void close() {
    client.removals().flush();
  }
}
