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
 *
 * <p>A singleton is a Kotlin {@code object}, and a constant an object in a {@code static final} field of its own class
 * or of the allowed packages. If that holds other data in this process, the call is a miss. One without {@code equals},
 * which its class keeps only in a static collection or variable, is not cached. Every other object in a hit is a copy,
 * even one that a bean keeps in a field.
 *
 * <p>A transient field or a {@code by lazy} property is never stored, so a hit has what the constructor, the getter or
 * {@code hashCode} computes. The value is not cached if that differs from the result's, or if the constructor changes a
 * collection that it is given.
 *
 * <p>A collection that is sorted, case-insensitive, ordered by access or unmodifiable comes back as one that behaves in
 * the same way. It is not cached if it depends on a lambda, as with {@code withDefault}, compares by identity, or is a
 * map or set of another library, or a subclass of {@code HashMap} or the like. All such values count as
 * {@code unstorable}.
 *
 * <p>Spring itself calls {@code get} and {@code put} for methods with JCache's annotations, and for those without
 * {@code sync = true} under AspectJ weaving or the application's own {@code CacheInterceptor}. Behind a decorator, it
 * does so for those that return a future or a publisher, and for all if the decorator does not pass on
 * {@code getNativeCache} and {@code get(key, loader)}. These methods are not protected. Spring Boot still makes its
 * JCache manager, for example for Hibernate.
 *
 * <p>The application's {@code TaskDecorator} beans carry the caller's variables to the thread of a publisher's method
 * after {@code subscribeOn}, or if the key needs them.
 *
 * <p>A value that waits for the commit is dropped after a rollback (also to a savepoint) or a failed statement, if a
 * table that was written before the load is written again, and if the commit does not save the entities as the method
 * saw them. A changed collection must be flushed first. A session with more than 2,000 entities stores nothing.
 * MyBatis's local cache is cleared before the method runs. A transaction remembers about 100,000 evicted keys. If it
 * evicts more, its end clears the caches of the further ones.
 *
 * <p>A pool with a final class, final methods or its own type of connections is not watched. The starter then knows
 * neither of failed statements, nor of an isolation that a statement sets.
 *
 * <p>If the tenant comes from a function instead of a variable, nothing is cached where that names another tenant than
 * the caller's. Nor is the {@code Flow} of a suspending function, so leave out {@code suspend} there. Behind a
 * {@code TransactionAwareCacheManagerProxy} that is no bean, the starter hears of the application's own calls of a
 * {@code Cache} only at the commit, and evicts the key of the tenant that is current then, also for a {@code put}. With
 * several managers, a method with JCache's annotations must return with the tenant with which it began.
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
