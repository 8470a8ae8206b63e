package cacheservice.spring;

import static java.nio.file.StandardCopyOption.REPLACE_EXISTING;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import cacheservice.CacheClient;
import cacheservice.CacheServiceException.DeadlineExceeded;
import cacheservice.CacheServiceException.PermissionDenied;
import cacheservice.KeyTemplate;
import cacheservice.ValueCodec;
import cacheservice.spring.shop.Shop;
import java.io.File;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.boot.autoconfigure.ssl.SslAutoConfiguration;
import org.springframework.boot.cache.autoconfigure.CacheAutoConfiguration;
import org.springframework.boot.health.actuate.endpoint.StatusAggregator;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.health.contributor.Status;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.cache.support.NoOpCacheManager;
import org.springframework.transaction.support.TransactionTemplate;

class AutoConfigurationTest {
  @EnableCaching
  static class Caching {}

  private final ApplicationContextRunner bare =
      new ApplicationContextRunner()
          .withUserConfiguration(Caching.class, Shop.class)
          .withConfiguration(
              AutoConfigurations.of(CacheAutoConfiguration.class, CacheserviceAutoConfiguration.class, SslAutoConfiguration.class));
  private final ApplicationContextRunner unreachable = bare.withPropertyValues("cacheservice.addresses[0]=127.0.0.1:1");

  private static void assertManager(ApplicationContextRunner runner, Class<?> type) {
    runner.run(context -> {
      assertThat(context.getBean(CacheManager.class)).isInstanceOf(type);
      assertThat(context.getBean(Shop.class).plain(1, () -> "tea")).isEqualTo("tea");
    });
  }

  @Test
  void theAddressesWinOverDetectionButNotOverAChoice() {
    assertManager(bare, ConcurrentMapCacheManager.class);
    assertManager(unreachable, CacheserviceCacheManager.class);
    assertManager(unreachable.withPropertyValues("spring.cache.type=none"), NoOpCacheManager.class);
    assertManager(unreachable.withBean(ConcurrentMapCacheManager.class, ConcurrentMapCacheManager::new), ConcurrentMapCacheManager.class);
  }

  @Test
  void wrongPropertiesFailTheStart() {
    for (String property : new String[] {"caches.a.time-to-live=-1s", "lease=10ms", "caches.a.max-wait=0", "format=xml", "token=secret", "ssl.bundle=missing"}) {
      unreachable.withPropertyValues("cacheservice." + property).run(context -> assertThat(context).hasFailed());
    }
  }

  @EnableCaching
  @ImportAutoConfiguration(CacheserviceAutoConfiguration.class)
  public static class Minimal {
    @Cacheable("minimal")
    public Long now(Object key) {
      if (key instanceof Integer) throw new IllegalStateException();
      return System.nanoTime();
    }

    @Cacheable("minimal")
    public CompletableFuture<Long> later() {
      return CompletableFuture.completedFuture(System.nanoTime());
    }

    public static void main(String[] arguments) {
      try (var context = SpringApplication.run(Minimal.class, arguments)) {
        Minimal bean = context.getBean(Minimal.class);
        assertThat(bean.now("a")).isEqualTo(bean.now("a"));
        assertThatThrownBy(() -> bean.now(1)).isInstanceOf(IllegalStateException.class);
        assertThatThrownBy(() -> bean.now(bean)).hasMessageContaining("no stable spelling");
        assertThat(bean.later().join()).isEqualTo(bean.later().join());
        Cache cache = context.getBean(CacheManager.class).getCache("minimal");
        var transactions = new TransactionTemplate(new TransactionTest.Opaque());
        assertThat(transactions.<Long>execute(status -> bean.now("b"))).isEqualTo(bean.now("b"));

        // This process is a script: it may end before it can repeat an eviction.
        assertThatThrownBy(() -> transactions.executeWithoutResult(status -> {
          cache.evict("a");
          context.getBean(CacheClient.class).close();
        })).hasMessageContaining("this process may end");
        assertThatThrownBy(() -> cache.evict("a")).hasMessageContaining("this process may end");
      }
    }
  }

  @Test
  void aScriptNeedsNoOptionalLibrariesAndLearnsOfFailedEvictions() throws Exception {
    String classPath =
        Stream.of(System.getProperty("java.class.path").split(File.pathSeparator))
            .filter(jar -> !Path.of(jar).getFileName().toString()
                .matches(".*(hibernate|persistence|react|micrometer-core|context-propagation|jdbc|r2dbc|spring-orm|data-|web|servlet|tomcat|jackson|opentelemetry|health).*"))
            .collect(Collectors.joining(File.pathSeparator));
    var process =
        new ProcessBuilder("java", "-XX:TieredStopAtLevel=1", "-cp", classPath, Minimal.class.getName(),
                "--cacheservice.addresses=" + Node.SHARED.address, "--cacheservice.timeout=30s")
            .redirectErrorStream(true)
            .start();
    String output = new String(process.getInputStream().readAllBytes());
    assertThat(process.waitFor()).as(output).isZero();
  }

  @Test
  void evictionsThrowOnlyWhenEvictionsHaveFilledTheQueue() {
    unreachable.withPropertyValues("cacheservice.timeout=100ms").run(context -> {
      Cache cache = context.getBean(CacheManager.class).getCache("products");
      await().until(() -> cache.get(0) == null && !context.getBean(CacheClient.class).isAvailable());
      CompletableFuture.runAsync(() -> {
        assertThatThrownBy(() -> {
          for (int key = 1; ; key++) {
            cache.put(-key, "tea");
            cache.evict(key);
          }
        }).hasMessageContaining("too many evictions already wait");
        cache.evict(1);
        assertThat(context.getBean(CacheClient.class).removals().pending()).isBetween(40_000, 50_000);
      }).join();
    });
  }

  @Test
  void anOutageIsReportedButLeavesTheApplicationInService() {
    bare.withPropertyValues("cacheservice.addresses=" + Node.SHARED.address, "cacheservice.timeout=30s").run(context ->
        assertThat(context.getBean(HealthIndicator.class).health().getStatus()).isEqualTo(Status.UP));
    unreachable.run(context -> {
      Status status = context.getBean(HealthIndicator.class).health(true).getStatus();
      assertThat(status.getCode()).isEqualTo("DEGRADED");
      assertThat(StatusAggregator.getDefault().getAggregateStatus(status, Status.UP)).isEqualTo(Status.UP);
    });
    unreachable.withPropertyValues("management.health.cacheservice.enabled=false").run(context ->
        assertThat(context).doesNotHaveBean(HealthIndicator.class));
  }

  @Test
  void theWaitAndTheLeaseAreProperties() {
    String[] properties = {"cacheservice.timeout=30s", "cacheservice.caches.impatient.max-wait=50ms", "cacheservice.caches.overdue.lease=100ms"};
    bare.withPropertyValues(properties).withPropertyValues("cacheservice.addresses=" + Node.SHARED.address).run(context -> {
      Cache impatient = context.getBean(CacheManager.class).getCache("impatient"), overdue = context.getBean(CacheManager.class).getCache("overdue");
      assertThatThrownBy(() -> impatient.get(1, () -> CompletableFuture.supplyAsync(() -> impatient.get(1, () -> "second")).join()))
          .hasRootCauseInstanceOf(DeadlineExceeded.class);
      assertThat(overdue.get(1, () -> CompletableFuture.supplyAsync(() -> overdue.get(1, () -> "second")).join())).isEqualTo("second");
    });
  }

  @Test
  void propertiesHaveDescriptionsForIdes() {
    assertThat(Path.of("target/classes/META-INF/spring-configuration-metadata.json"))
        .content().contains("cacheservice.ssl.bundle", "cacheservice.time-to-live", "Addresses of one or more nodes");
  }

  @Test
  void aRenewedBundleAndATokenReachASecuredNode(@TempDir Path folder) throws Exception {
    String openssl = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cacheservice -addext subjectAltName=DNS:cacheservice"
        + " -keyout tls.key -out tls.crt";
    Path own = Files.createDirectory(folder.resolve("own"));
    for (Path place : List.of(folder, own)) {
      assertThat(new ProcessBuilder(openssl.split(" ")).directory(place.toFile()).start().waitFor()).isZero();
    }
    Files.writeString(folder.resolve("access.toml"), """
        [nodes]
        certificates = ["cacheservice"]
        [applications.shop]
        tokens = ["sha256:%s"]
        read = ["products:"]
        write = ["products:"]
        """.formatted(KeyTemplate.digest("secret".getBytes())));
    var node = new Node("""
        {"access_file": "DIR/access.toml",
         "tls": {"ca": "DIR/tls.crt", "cert": "DIR/tls.crt", "key": "DIR/tls.key", "server_name": "cacheservice"}}"""
        .replace("DIR", folder.toString()));
    bare.withPropertyValues(
            "cacheservice.addresses=" + node.address, "cacheservice.timeout=30s", "cacheservice.token=secret",
            "cacheservice.ssl.bundle=cache", "cacheservice.ssl.server-name=cacheservice",
            "spring.ssl.bundle.pem.cache.truststore.certificate=file:" + own.resolve("tls.crt"),
            "spring.ssl.bundle.pem.cache.keystore.certificate=file:" + own.resolve("tls.crt"),
            "spring.ssl.bundle.pem.cache.keystore.private-key=file:" + own.resolve("tls.key"))
        .run(context -> {
          Shop shop = context.getBean(Shop.class);
          // The service has started with a certificate and a CA that the node does not know.
          for (String file : List.of("tls.key", "tls.crt")) Files.copy(folder.resolve(file), own.resolve(file), REPLACE_EXISTING);
          CacheClient client = context.getBean(CacheClient.class);
          await().atMost(Duration.ofSeconds(60)).ignoreExceptions().until(() -> client.lookup("products:1", ValueCodec.bytes()).isEmpty());
          shop.plain(1, () -> "tea");
          assertThat(shop.plain(1, CachingTest.NO_QUERY)).isEqualTo("tea");
          assertThat(shop.brief(1, () -> "without a right")).isEqualTo("without a right");
          assertThatThrownBy(() -> context.getBean(CacheManager.class).getCache("brief").evict(1)).isInstanceOf(PermissionDenied.class);
        });
  }
}
