package cacheservice.spring;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException;
import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.LoadFailed;
import cacheservice.CacheServiceException.Overloaded;
import cacheservice.ErrorClassifier;
import cacheservice.Removals;
import cacheservice.Tenants;
import cacheservice.Uncached;
import cacheservice.spring.CacheserviceProperties.JdbcSettings;
import cacheservice.spring.reads.Observation;
import io.micrometer.core.instrument.FunctionCounter;
import io.micrometer.core.instrument.Gauge;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Tags;
import io.micrometer.core.instrument.binder.MeterBinder;
import io.micrometer.core.instrument.binder.cache.CacheMeterBinder;
import io.opentelemetry.api.OpenTelemetry;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanFactoryPostProcessor;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.support.BeanDefinitionRegistryPostProcessor;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.autoconfigure.ssl.SslProperties;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.cache.CacheManager;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.context.ApplicationContext;
import org.springframework.context.annotation.*;
import org.springframework.core.annotation.Order;
import org.springframework.core.env.Environment;
import org.springframework.core.type.AnnotatedTypeMetadata;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.util.ClassUtils;
import org.springframework.web.bind.annotation.ControllerAdvice;
import org.springframework.web.bind.annotation.ExceptionHandler;

/**
 * Makes a client and a CacheManager if {@code cacheservice.addresses} is set. The manager takes the place of those that
 * Spring Boot finds on the class path, but gives way to the application's own, and to {@code spring.cache.type}.
 */
@AutoConfiguration(beforeName = {
  "org.springframework.boot.autoconfigure.cache.CacheAutoConfiguration", // Spring Boot 3
  "org.springframework.boot.cache.autoconfigure.CacheAutoConfiguration"})
@Conditional(CacheserviceAutoConfiguration.HasAddresses.class)
@EnableConfigurationProperties(CacheserviceProperties.class)
public final class CacheserviceAutoConfiguration {
  private static final String JCACHE = "javax.cache.Caching";

  @Bean
  @Lazy
  @ConditionalOnMissingBean
  CacheClient cacheserviceClient(
      CacheserviceProperties properties, ObjectProvider<SslBundles> bundles, ObjectProvider<SslProperties> files,
      ObjectProvider<ErrorClassifier> classifiers, ObjectProvider<Tenants> declared, ApplicationContext context) {
    Tenants tenants = declared.getIfAvailable();
    var builder =
        CacheClient.builder(properties.addresses())
            .timeout(properties.timeout())
            .maxLoadsInOutage(properties.maxLoadsInOutage())
            .nearCache(properties.nearCacheOption())
            .serverName(properties.ssl().serverName())
            .token(properties.token());
    if (ClassUtils.isPresent("io.opentelemetry.api.OpenTelemetry", context.getClassLoader())) Traces.addTo(builder, context);
    classifiers.orderedStream().forEach(builder::classifier);
    if (properties.ssl().bundle() != null) {
      builder.tls(RenewedTls.credentials(properties.ssl().bundle(), bundles.getObject(), files.getIfAvailable(), context));
    }
    CacheClient client = builder.classifier(new SpringErrors()).build();
    return tenants == null ? client : client.withTenants(properties.withSharedCaches(tenants));
  }

  @Bean
  @Conditional(HasNoCacheType.class)
  @ConditionalOnMissingBean(value = CacheManager.class, name = "cacheResolver")
  @ConditionalOnMissingClass(JCACHE)
  CacheserviceCacheManager cacheManager(CacheClient client, CacheserviceProperties properties, ApplicationContext context) {
    return new CacheserviceCacheManager(client, properties, context);
  }

  /**
   * Spring Boot makes JCache's manager, which Hibernate may need, only if it finds no CacheManager of Spring's. So ours
   * is registered afterwards, as the primary one.
   */
  @Bean
  @Conditional(HasNoCacheType.class)
  @ConditionalOnMissingBean(value = CacheManager.class, name = "cacheResolver")
  @ConditionalOnClass(name = JCACHE)
  static BeanDefinitionRegistryPostProcessor cacheserviceManagerBesideJCache() {
    return registry -> {
      var manager = new RootBeanDefinition(CacheserviceCacheManager.class);
      manager.setAutowireMode(RootBeanDefinition.AUTOWIRE_CONSTRUCTOR);
      manager.setPrimary(true);
      if (registry.containsBeanDefinition("cacheManager")) { // Annotations may name it, so the name must be ours.
        var replaced = registry.getBeanDefinition("cacheManager");
        registry.removeBeanDefinition("cacheManager");
        registry.registerBeanDefinition("detectedCacheManager", replaced);
      }
      registry.registerBeanDefinition("cacheManager", manager);
    };
  }

  /**
   * Replaces Spring's interceptor, but not an application's subclass of it. A BeanPostProcessor that is itself a bean
   * would come too late: making it has Spring look for advisors, which makes the interceptor.
   */
  @Bean
  static BeanFactoryPostProcessor cacheserviceInterceptorInstaller() {
    return beans ->
        beans.addBeanPostProcessor(
            new BeanPostProcessor() {
              @Override
              public Object postProcessAfterInitialization(Object bean, String name) {
                if (bean.getClass() != CacheInterceptor.class) return bean;
                return new LoadingCacheInterceptor((CacheInterceptor) bean, beans);
              }
            });
  }

  @Bean
  static BeanFactoryPostProcessor cacheserviceOtherInterceptorsInstaller() {
    return beans -> beans.addBeanPostProcessor(new OtherInterceptors());
  }

  /** For the same reason, these hooks are no beans: another post-processor may need a DataSource. */
  @Bean
  static BeanFactoryPostProcessor cacheserviceObservationInstaller(Environment environment) {
    JdbcSettings jdbc = Binder.get(environment).bindOrCreate("cacheservice.jdbc", JdbcSettings.class);
    return beans -> Observation.install(beans, jdbc.observe(), jdbc.readOnlyFunctions());
  }

  @Bean
  @ConditionalOnProperty(name = "management.health.cacheservice.enabled", matchIfMissing = true)
  static BeanFactoryPostProcessor cacheserviceHealthIndicatorInstaller() {
    return HealthIndicators::register;
  }

  /** A class of its own, because OpenTelemetry may be absent. */
  private static final class Traces {
    static void addTo(CacheClient.Builder builder, ApplicationContext context) {
      context.getBeanProvider(OpenTelemetry.class).ifUnique(builder::tracing);
    }
  }

  /** It serves both MVC and WebFlux, and comes before an application's handler for all exceptions. */
  @ControllerAdvice
  @ConditionalOnWebApplication
  @Order(0)
  static class Refusals {
    @ExceptionHandler({LoadFailed.class, DeadlineExceeded.class, Overloaded.class})
    ResponseEntity<Void> refuse(CacheServiceException error) {
      long seconds = error instanceof LoadFailed failed ? failed.retryAfter().plusMillis(999).toSeconds() : 1;
      return ResponseEntity.status(HttpStatus.SERVICE_UNAVAILABLE).header(HttpHeaders.RETRY_AFTER, "" + seconds).build();
    }
  }

  /** Spring Boot's own binding would leave out every cache that is first named after the start. */
  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass(MeterBinder.class)
  static class Metrics {
    @Bean
    MeterBinder cacheserviceMetrics(ListableBeanFactory beans) {
      return registry ->
          beans.getBeansOfType(CacheserviceCacheManager.class).forEach((name, manager) -> bind(registry, name, manager));
    }

    private static void bind(MeterRegistry registry, String name, CacheserviceCacheManager manager) {
      Tags tags = Tags.of("cache.manager", name.replaceFirst("(?i)(?<=.)cacheManager$", ""));
      Gauge.builder("cacheservice.evictions.pending", manager.client.removals(), Removals::pending).tags(tags).register(registry);
      FunctionCounter.builder("cacheservice.evictions.dropped", manager.client.removals(), Removals::dropped)
          .tags(tags)
          .register(registry);
      FunctionCounter.builder("cacheservice.client.near_cache.hits", manager.client, client -> client.nearCacheStats().hits())
          .tags(tags)
          .register(registry);
      Gauge.builder("cacheservice.client.near_cache.copies", manager.client, client -> client.nearCacheStats().copies())
          .tags(tags)
          .register(registry);
      Gauge.builder("cacheservice.client.near_cache.size", manager.client, client -> client.nearCacheStats().bytes())
          .baseUnit("bytes")
          .tags(tags)
          .register(registry);
      manager.client.observeUncached(count ->
          FunctionCounter.builder("cacheservice.client.uncached", count, Uncached.Count::calls)
              .tags("cacheservice.namespace", count.namespace(), "cacheservice.reason", count.reason().label())
              .register(registry));
      manager.forEachCache(cache -> new CacheMeters(cache, tags.and("name", cache.getName())).bindTo(registry));
    }
  }

  private static final class CacheMeters extends CacheMeterBinder<CacheserviceCache> {
    private static final String REMOVALS = "cache.removals";

    CacheMeters(CacheserviceCache cache, Tags tags) {
      super(cache, cache.getName(), tags);
    }

    @Override protected Long size() { return null; }
    @Override protected Long evictionCount() { return null; }
    @Override protected long hitCount() { return getCache().hits.sum(); }
    @Override protected Long missCount() { return getCache().misses.sum(); }
    @Override protected long putCount() { return getCache().puts.sum(); }

    /** Prometheus allows one type for a name. Redis's caches count their removals, but JCache's have a gauge. */
    @Override
    protected void bindImplementationSpecificMetrics(MeterRegistry registry) {
      if (registry.find(REMOVALS).gauge() != null) registry.gauge(REMOVALS, getTagsWithCacheName(), getCache().removals);
      else registry.more().counter(REMOVALS, getTagsWithCacheName(), getCache().removals);
    }
  }

  /** ConditionalOnProperty would not find a list in YAML. */
  static class HasAddresses implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      return Binder.get(context.getEnvironment()).bind("cacheservice.addresses", String[].class).isBound();
    }
  }

  static class HasNoCacheType implements Condition {
    @Override
    public boolean matches(ConditionContext context, AnnotatedTypeMetadata metadata) {
      return context.getEnvironment().getProperty("spring.cache.type", "").isEmpty();
    }
  }
}
